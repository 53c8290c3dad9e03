mkdir repo
printf '\xef\xbb\xbf8080\r\n' >repo/PORT
muster apply repo app/
muster render app/ raw
cmp repo/PORT raw/PORT
test "$(muster env app/ PORT -- printenv PORT)" = 8080
printf '\xef\xbb\xbflisten {{ keys.PORT | int }};' >site.j2
muster render app/ conf --template site.j2
has conf/site 'listen 8080;'
fails 1 'larger than 16MiB' muster render app/ conf --template /dev/zero
