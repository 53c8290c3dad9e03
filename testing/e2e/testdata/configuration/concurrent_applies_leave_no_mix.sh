# Runs a command between the read and the write of an apply, which blocks on its long diff meanwhile.
race() {
    printf "%0300000d" $((++round)) >one/long
    muster apply one app/ --prune --diff | { read -r _; "$@" >&2; cat >/dev/null; }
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
fails 1 'left out the file of "app/instance"' race muster del app/instance
fails 1 'left out the file of "app/instance"' race muster put app/instance 1 --ttl 1h
test "$(muster get app/instance)" = 1
fails 4 'left out 1 changed file' muster apply one app/ --check
rm one/instance

# The node takes 16 operations. A full transaction still guards the prefix.
for name in {1..15}; do : >one/$name; done
fails 4 'nothing was changed' race muster put app/b 2
muster put app/b <one/b
race true

# With more files than conditions, a change of the last file is a conflict too, and so are a delete and a new file.
for change in 'echo 2 >two/z' 'rm two/z' 'echo 1 >two/zz'; do
    echo 1 >one/z; race true
    rm -r two; cp -r one two; eval "$change"
    fails 4 'nothing was changed' race muster apply two app/ --prune
    muster apply two app/ --prune --check
done

# A full transaction has room under the lock, and the undo and other readers do not see that key.
before=$(muster put other 1 -o plain)
for name in {1..14}; do echo new >one/$name; done
race true
muster history app/.muster-apply/ -o plain | grep -q put
fails 3 'not found' muster get app/.muster-apply/
change=$(muster history app/1 -o plain | head -n 1 | cut -f 1)
muster revert app/ --to $((change - 1)) --yes
test -z "$(muster revert app/ --to $before --dry-run | grep '^  ')"

# The lock of an apply that was killed blocks nobody.
muster put app/.muster-apply/ '' --ttl 1h
test -z "$(muster env app/ --all X_ -- env | grep X__MUSTER)"
muster apply one app/ --prune
fails 3 'not found' muster get app/.muster-apply/
