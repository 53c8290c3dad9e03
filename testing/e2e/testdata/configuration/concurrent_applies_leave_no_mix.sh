# Runs a command between the read and the write of an apply, which blocks on its long diff meanwhile.
race() {
    printf "%0300000d" $((++round)) >one/long
    muster apply one app/ --prune | { read -r _; "$@" >&2; cat >/dev/null; }
    return "${PIPESTATUS[0]}"
}
round=0
mkdir one; echo 1 >one/a; echo 1 >one/b
race true
cp -r one two; echo 2 >two/b
fails 4 'nothing was changed' race muster apply two app/ --prune
muster apply two app/ --prune --check
race true
fails 4 'nothing was changed' race muster del app/b
fails 4 'nothing was changed' race muster put app/new 1
race muster put app/instance 1 --ttl 1h
keys a b instance long

# The file of a key with a lease is left out, also if the lease comes or goes meanwhile.
echo 2 >one/instance
fails 0 'left out the file of "app/instance"' race muster del app/instance
fails 0 'left out the file of "app/instance"' race muster put app/instance 1 --ttl 1h
test "$(muster get app/instance)" = 1

# A full transaction still guards the prefix.
for name in {1..127}; do : >one/$name; done
fails 4 'nothing was changed' race muster put app/b 2
muster put app/b <one/b
race true

# With more files than conditions, only the check after the transaction finds a delete.
fails 1 'does not match the directory' race muster del app/b
