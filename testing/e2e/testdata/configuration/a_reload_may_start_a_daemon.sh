muster put app/a 1
reload='test -e daemon || { (setsid sleep 50 & echo $! >daemon); sleep 50 & echo $! >slow; wait; }'
env --default-signal=HUP muster render app/ conf --watch --command-timeout 2s --reload "$reload" >log 2>&1 &
eventually test -e conf/..muster/reloaded
grep 'took longer' log
test ! -e /proc/"$(cat slow)"
kill "$(cat daemon)"
eventually test ! -e /proc/"$(cat daemon)"
kill -HUP $!
exits 129 $!
