muster put app/a 1
muster render app/ conf --watch --interval 1ms --splay 1000d >>log 2>&1 &
eventually grep published log
for damage in 'echo 2 >conf/a' 'echo 2 >new; mv new conf/a' 'rm conf/a' 'rm -rf conf'; do
    : >log
    eval "$damage"
    eventually grep published log
    has conf/a 1
done
fails 1 'another `muster render`' muster render app/ conf
