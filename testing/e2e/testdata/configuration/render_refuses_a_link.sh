mkdir real; echo theirs >real/a; ln -s real conf
muster put app/a 1
fails 1 'symbolic link' muster render app/ conf
test -L conf; test "$(ls -A real)" = a
has conf/a theirs
