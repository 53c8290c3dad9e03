# The validation commands expand their own variables.
# shellcheck disable=SC2016
for key in same deep/er/same changed edited opened deleted; do muster put "app/$key" 1; done
muster render app/ conf
# These links keep the file system from reusing the inodes.
mkdir old
cp -Rl conf/..data/. old

muster put app/changed 2
muster del app/deleted
printf 2 >conf/edited
chmod 644 conf/opened
fails 1 'did not publish' muster render app/ conf --validate 'echo 3 >"$MUSTER_RENDER_DIR/same"; false'
has conf/changed 1
has conf/same 1
muster render app/ conf
for file in same deep/er/same; do [ "conf/$file" -ef "old/$file" ]; done
for file in changed edited opened; do [ ! "conf/$file" -ef "old/$file" ]; done
has conf/changed 2
has conf/edited 1
has old/changed 1
[ ! -e conf/deleted ]

muster put app/changed 3
muster render app/ conf --validate 'echo 3 >"$MUSTER_RENDER_DIR/deep/er/same"'
[ conf/same -ef old/same ]
has conf/changed 3
has conf/deep/er/same 3
has old/deep/er/same 1

# New permissions must not reach the files of the published version.
muster render app/ conf --mode 640
[ ! conf/same -ef old/same ]
[ "$(find old/same -perm 600)" ]
