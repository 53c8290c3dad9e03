mkdir etc; echo theirs >etc/other
muster put app/a 1; muster put app/other 1
fails 1 --only muster render app/ etc
test "$(ls -A etc)" = other
fails 1 'move it away' muster render app/ etc --only a --only other
fails 3 'no key "typo"' muster render app/ etc --only typo
test "$(ls etc)" = other
muster render app/ etc --only a
has etc/a 1; has etc/other theirs

# A second command does not delete the file of the first.
echo text >b.j2
fails 1 'would delete' muster render app/ etc --template b.j2
has etc/a 1; rm etc/a
for _ in 1 2; do muster render app/ etc --template b.j2; done

# A file that appears later stops new names, but not updates.
muster render app/ conf; : >conf/pid
muster put app/a 2; muster render app/ conf
muster put app/a 3
for name in new pid ..data ..muster/lock; do
    muster put app/$name 1
    fails 1 'did not publish' muster render app/ conf
    muster del app/$name
done
has conf/a 2

# Neither a deleted key nor the files of a validation stay behind.
muster del app/other
fails 1 --validate muster render app/ conf --validate 'mkdir "$MUSTER_RENDER_DIR/cache"; false'
test -z "$(find conf -name cache)"
muster render app/ conf
test -z "$(find conf -name other)"

# The hidden directories of a volume do not become keys.
rm conf/pid; muster apply conf app/ --prune --check
