mkdir repo
printf '\344%05000d\ndeny all\n' 0 >repo/a
muster apply repo app/
printf '\344%05000d\nallow all\n' 0 >repo/a
fails 4 '+ allow all' muster apply repo app/ --check --diff
printf '\344%070000d' 0 >repo/a
fails 4 'this diff is incomplete' muster apply repo app/ --check --diff
ln -s missing repo/$'\e[2J\nforged'
fails 1 '\u{1b}[2J\nforged' muster apply repo app/
fails 2 negated muster apply repo app/ --exclude '!a'
fails 2 empty muster apply repo app/ --exclude ''
fails 2 --validate muster render app/ conf --validate ''
