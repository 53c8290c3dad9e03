ln -s unmounted/secret link
fails 1 'already exists' muster secret new link
muster secret new secret
muster-node --secret secret --http 127.0.0.1:0 --peer 127.0.0.1:0 >log 2>&1 &
eventually grep -q 'serves clients on' log
MUSTER_ENDPOINT=$(sed -n 's/.* serves clients on \([^ ]*\).*/\1/p' log | head -n 1)
export MUSTER_ENDPOINT
root() { muster --secret secret "$@"; }
eventually root put k v
root user add shop --save-profile shop
cp -r shop before
fails 1 'the profile of shop' root user profile root shop
diff -r shop before
root user profile shop shop

for name in ca.pem cert.pem key.pem; do
    mkdir own-$name; echo mine >own-$name/$name
    fails 1 'not part of a profile' root user profile shop own-$name
    fails 1 'a profile' root user add ci --save-profile own-$name
    has own-$name/$name mine
done
mkdir ci; muster secret ca secret >ci/ca.pem
root user add ci --save-profile ci
