as_user() { setpriv --reuid "$1" --regid "$1" --clear-groups "${@:2}"; }
attack() { as_user 4711 sh -ec "$1"; }
chmod 755 .
mkdir -m 700 victim; echo safe >victim/a
install -d -o 4711 home home/conf
muster put app/a 1

attack 'ln -s ../victim home/link'
for path in link link/ link/. link/conf; do fails 1 'cannot use' muster render app/ home/$path --only a; done
attack 'ln -s ../../victim home/conf/..muster'
fails 1 ..muster muster render app/ home/conf
attack 'cd -P home/conf; rm ..muster; mkdir ..muster; : >..muster/lock; ln -s ../../../victim/a ..muster/reloaded'
fails 1 'another user' muster render app/ home/conf --reload true
attack 'rm -r home/conf/..muster'

muster render app/ home/conf --watch --interval 1ms --reload true >log 2>&1 &
eventually test -e home/conf/..muster/reloaded
attack 'cd -P home/conf; version=$(readlink ..data); mv $version ..moved; ln -s ../../victim $version'
muster put app/a 2
eventually has home/conf/a 2
attack 'mv home/conf home/moved; ln -s ../victim home/conf'
muster put app/a 3
exits 1 $!
has victim/a safe; test "$(ls -A victim)" = a

# Another user's directory in a version blocks no update if it is empty, and never keeps an old file.
give='cd $MUSTER_RENDER_DIR; install -d -o 4711 temp'
fails 1 --validate muster render app/ given --validate "$give; false"
muster render app/ given --validate "$give; touch temp/theirs"
old=$(realpath given/..data)
muster put app/a 4; muster render app/ given
test "$(ls "$old")" = temp; test -e "$old/temp/theirs"

# Each of these lets one user read the files, and no other.
umask 077
muster put app/sub/a 1
muster render app/ owner --owner 4711
muster render app/ group --group 4711 --mode 640
install -d -g 4711 -m 2755 setgid; muster render app/ setgid/conf --mode 640
install -d -o 4713 -g 4711 -m 2755 outsider; install -m 755 "$(command -v muster)" .
chmod o+x ..
for mode in 600 640; do as_user 4713 ./muster render app/ outsider --mode $mode; done
for directory in owner group setgid/conf outsider; do
    as_user 4711 cat $directory/sub/a
    fails 1 denied as_user 4712 cat $directory/sub/a
done
