# Runs before each scenario of tests/clients/configuration.rs, in an empty directory.
set -eux
# On a busy machine, a debug build needs seconds to list large values.
export MUSTER_TIMEOUT=1m
trap 'set +e; kill $(jobs -p) 2>/dev/null; tail -n 20 log >&2' EXIT

fails() { # fails STATUS TEXT COMMAND...: expects this exit status, and this text in the output
    local status=0
    "${@:3}" >output 2>&1 || status=$?
    cat output >&2
    test $status = "$1" && grep -qF -- "$2" output
}

eventually() { # eventually COMMAND...
    local deadline=$((SECONDS + 25))
    until "$@"; do
        test $SECONDS -lt $deadline
        sleep 0.1
    done
}

has() { # has FILE CONTENT
    test "$(cat "$1")" = "$2"
}

exits() { # exits STATUS PID
    local status=0
    wait "$2" || status=$?
    test $status = "$1"
}

keys() { # keys NAME...: expects exactly these keys under app/
    test "$(muster list app/ -o plain | cut -f 1 | sed 's|^app/||' | xargs)" = "$*"
}
