mkdir -p repo/flags; echo 1 | tee repo/schema >repo/flags/on
muster cluster keep-versions app/flags/ 5
muster apply repo app/
echo 2 | tee repo/schema >repo/flags/on; muster apply repo app/
change=$(muster history app/schema -o plain | head -n 1 | cut -f 1)
muster put later 1; muster cluster compact --all --yes
fails 1 'or the prefix "app/flags/"' muster revert app/ --change "$change" --yes
test "$(muster get app/flags/on)" = 2
muster revert app/flags/ --change "$change" --yes
test "$(muster get app/flags/on)" = 1
