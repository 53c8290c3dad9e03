# What .ci/run and .ci/release share. A step is a function named `step_NAME`. Its exit status 77 means that this machine
# cannot run it.
# shellcheck shell=bash

# Nothing is compiled twice, so incremental builds would only cost time and space.
export CARGO_TERM_COLOR=never CARGO_INCREMENTAL=0 RUST_BACKTRACE=1
# The steps look for programs in ./target.
unset CARGO_TARGET_DIR

skip() { # skip REASON: ends the step
    echo "skipped: $1"
    exit 77
}

need() { # need COMMAND PACKAGE...: installs the Debian packages if the command is missing
    command -v "$1" >/dev/null && return
    ((EUID == 0)) || skip "$1 is missing, and only root can install it"
    apt-get update -qq
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq "${@:2}" >/dev/null
}

need_crate() { # need_crate COMMAND: installs a program from crates.io if it is missing
    command -v "$1" >/dev/null || cargo install --locked --quiet "$1"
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

run_tests() { # run_tests FILTER: runs the tests that match nextest's filter, also the ignored ones
    need_crate cargo-nextest
    cargo nextest run --workspace --locked --run-ignored all --no-fail-fast -E "$1"
}

# run_steps NAME...: runs all steps, also after a failure, and prints a summary. It sets `failed` and `skipped` to the
# numbers of such steps.
run_steps() {
    local name began status verdict summary=()
    for name; do
        declare -F "step_$name" >/dev/null && continue
        echo "unknown step \"$name\": the steps are $(compgen -A function step_ | cut -d _ -f 2- | xargs)" >&2
        exit 2
    done
    failed=0
    skipped=0
    for name; do
        printf '\n== %s\n' "$name"
        began=$SECONDS
        # In a condition such as `step || ...`, bash would ignore failed commands inside the step.
        set +e
        (
            set -e
            "step_$name"
        )
        status=$?
        set -e
        case $status in
            0) verdict=passed ;;
            77) verdict=SKIPPED skipped=$((skipped + 1)) ;;
            *) verdict=FAILED failed=$((failed + 1)) ;;
        esac
        summary+=("$(printf '%-8s %5s s  %s' "$verdict" "$((SECONDS - began))" "$name")")
    done
    printf '\n== %s s in all\n' "$SECONDS"
    printf '%s\n' "${summary[@]}"
}
