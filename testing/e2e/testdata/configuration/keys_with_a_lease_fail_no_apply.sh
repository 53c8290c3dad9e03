mkdir repo
for instance in 1 2 3 4; do
    (set +x; while muster put app/instance-$instance 1 --ttl 1s; do :; done) >/dev/null 2>&1 &
done
for change in {1..30}; do
    echo $change >repo/a
    muster apply repo app/ --prune
done
