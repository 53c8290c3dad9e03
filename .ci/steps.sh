# What .ci/run and .ci/release share. A step is a function named `step_NAME`. Its exit status 77 means that this machine
# cannot run it.
# shellcheck shell=bash disable=SC2034

export CARGO_TERM_COLOR=never RUST_BACKTRACE=1
# In a fresh checkout, incremental builds would only cost time and space. In any other, they reuse a developer's build.
compgen -G 'target/debug/incremental/*' >/dev/null || export CARGO_INCREMENTAL=0
# The steps look for programs in ./target.
unset CARGO_TARGET_DIR

# The ignored tests that the gate runs.
differential_tests='test(etcd::differential::)'
roles_tests='test(each_call_allows_exactly_the_callers)'
torture_tests='test(/^faults::torture::no_write_is_lost_(when_processes|in_network|when_power)/)'

skip() { # skip REASON: ends the step
    echo "skipped: $1"
    exit 77
}

build() { # build COMMAND...: compiles or installs something. The summary lists this time apart from that of the checks.
    local began=$SECONDS
    "$@"
    echo "$((SECONDS - began))" >>"$build_times"
}

need() { # need COMMAND PACKAGE...: installs the Debian packages if the command is missing
    command -v "$1" >/dev/null && return
    ((EUID == 0)) || skip "$1 is missing, and only root can install it"
    build apt-get update -qq
    DEBIAN_FRONTEND=noninteractive build apt-get install -y -qq "${@:2}" >/dev/null
}

need_crate() { # need_crate COMMAND: installs a program from crates.io if it is missing
    command -v "$1" >/dev/null || build cargo install --locked --quiet "$1"
}

need_python() { # Debian's python3 cannot create virtual environments without a second package.
    python3 -c 'import ensurepip' 2>/dev/null || need python3-venv python3 python3-venv
}

need_faults() { # Faults of networks and disks need root and a kernel that offers these devices.
    need ip iproute2
    need nft nftables
    { ip netns add "muster-ci-$$" && ip netns del "muster-ci-$$"; } 2>/dev/null || skip 'no network namespaces'
    [[ -c /dev/fuse ]] || skip 'no /dev/fuse'
}

need_programs() { # need_programs [PART...]: installs other people's programs
    build testing/e2e/programs/install "$@"
}

need_test_build() { # The only debug build. It has the tests, the three programs, and the tools of the tests.
    build cargo test --workspace --locked --no-run --quiet
}

run_tests() { # run_tests FILTER [FLAG...]: runs the tests that match nextest's filter, and that `cargo test` ignores
    need_crate cargo-nextest
    need_test_build
    cargo nextest run --workspace --locked --run-ignored only --no-fail-fast -E "$@"
}

# run_steps NAME...: runs all steps, also after a failure, and prints a summary. It sets `failed` and `skipped` to the
# numbers of such steps. If `results` names a directory, each step leaves its output and its line of the summary there, and
# a step that has such a line as passed does not run again.
run_steps() {
    local name line summary=()
    for name; do
        declare -F "step_$name" >/dev/null && continue
        echo "unknown step \"$name\": the steps are $(compgen -A function step_ | cut -d _ -f 2- | xargs)" >&2
        exit 2
    done
    for name; do
        if [[ -z ${results:-} ]]; then
            run_step "$name"
        elif ! line=$(grep -s ^passed "$results/$name"); then
            run_step "$name" > >(tee -a "$results/$name.log") 2>&1
            echo "$line" >"$results/$name"
        fi
        echo "$line"
        summary+=("$line")
    done
    printf '\n%-8s %8s %8s  %-16s %s\n' '' checks builds step commit
    printf '%s\n' "${summary[@]}" | awk '
        { print; checks += $2; builds += $4 }
        END { printf "%-8s %6d s %6d s\n", "in all", checks, builds }'
    failed=$(printf '%s\n' "${summary[@]}" | grep -c ^FAILED) || true
    skipped=$(printf '%s\n' "${summary[@]}" | grep -c ^SKIPPED) || true
}

run_step() { # run_step NAME: sets `line` to the step's line of the summary
    local began=$SECONDS commit verdict builds build_times
    commit=$(git describe --always --dirty --exclude='*' 2>/dev/null) || true
    build_times=$(mktemp)
    printf '\n== %s\n' "$1"
    # In a condition such as `step || ...`, bash would ignore failed commands inside the step.
    set +e
    (
        set -e
        "step_$1"
    )
    case $? in
        0) verdict=passed ;;
        77) verdict=SKIPPED ;;
        *) verdict=FAILED ;;
    esac
    set -e
    builds=$(awk '{ sum += $1 } END { print sum + 0 }' "$build_times")
    rm "$build_times"
    printf -v line '%-8s %6d s %6d s  %-16s %s' "$verdict" "$((SECONDS - began - builds))" "$builds" "$1" "$commit"
}
