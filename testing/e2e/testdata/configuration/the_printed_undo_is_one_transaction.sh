change() { # change VALUE: rewrites two large files, and sets $undo
    printf "%0550000d" "$1" | tee repo/a >repo/b
    undo=$(muster apply repo app/ --prune -o plain | sed -n 's/.*to undo it: //p')
    test -n "$undo"
}
mkdir repo; : >repo/old
change 1
cp -r repo before; mv repo/old repo/new
change 2
muster put app/later 1
fails 1 'is not cluster' ${undo% *} 00000000-0000-0000-0000-000000000001 --yes
MUSTER_ENDPOINT=127.0.0.1:1 $undo --yes
keys a b later old
muster apply before app/ --check
test "$(for key in a b old; do muster history app/$key -o plain | head -n 1 | cut -f 1; done | uniq | wc -l)" -eq 1

change 3
muster put app/new edited
fails 4 'nothing was changed' $undo --dry-run
fails 4 'nothing was changed' $undo --yes
keys a b new

# Deleting these keys fits into a transaction, but bringing them back does not.
muster put app/c <repo/a; muster put app/d <repo/a
change 4
fails 1 'one transaction' $undo --dry-run
fails 1 'one transaction' $undo --yes
keys a b new

# A prefix that looks like a flag.
undo=$(muster apply -o plain -- repo -app/ | sed -n 's/.*to undo it: //p')
eval "${undo/revert/revert --yes}"
test -z "$(muster list -o plain -- -app/)"

# A prefix that is a key too.
muster put web/ ''
undo=$(muster apply repo web/ | sed -n 's/.*to undo it: //p')
$undo --yes
