old=.conf.muster/7-9f3a07c2
mkdir -p $old; echo old >$old/a; : >.conf.muster/lock; ln -s $old conf
: >victim; printf 'a\0%s' "$PWD/victim" >$old.files
muster put app/a new
fails 1 --validate muster render app/ conf --validate false
has conf/a old
muster render app/ conf --validate 'grep new "$MUSTER_RENDER_DIR/a"' --reload 'grep new "$MUSTER_RENDER_DIR/a"'
has conf/a new
test ! -L conf
test "$(ls -A | xargs)" = 'conf output victim'
