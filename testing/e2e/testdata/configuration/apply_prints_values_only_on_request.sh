mkdir repo; echo new-secret >repo/a
muster put app/a old-secret; muster put app/only-here old-secret
for format in table plain json; do
    fails 4 app/only-here muster apply repo app/ --prune --check -o $format
    test -z "$(grep secret output)"
    fails 4 new-secret muster apply repo app/ --prune --check -o $format --diff
    test "$(grep -c old-secret output)" = 2
done
fails 4 '+ new-secret' script -qec 'muster apply repo app/ --check' /dev/null
fails 4 app/a script -qec 'muster apply repo app/ --check -o plain' /dev/null
test -z "$(grep secret output)"
fails 0 'delete app/only-here' muster apply repo app/ --prune
test -z "$(grep secret output)"

# So does the preview of a revert.
change=$(muster history app/a -o plain | head -n 1 | cut -f 1)
fails 0 'change app/a' muster revert app/ --change "$change" --dry-run
test -z "$(grep secret output)"
fails 0 '+ old-secret' script -qec "muster revert app/ --change $change --dry-run" /dev/null
