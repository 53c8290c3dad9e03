bom=$'\xef\xbb\xbf'
node=(muster-node --http 127.0.0.1:0 --peer 127.0.0.1:0)

# Quotes from an environment file start no empty cluster, but a directory that has files under such a name is used.
fails 2 'MUSTER_DATA_DIR: it begins or ends with a quote' env MUSTER_DATA_DIR='"data"' "${node[@]}"
test ! -e '"data"'
fails 1 'none was created' env MUSTER_CLUSTER='"prod"' "${node[@]}" --data-dir data
mv data '"data"'
MUSTER_DATA_DIR='"data"' MUSTER_HOLD_VERSION=0 "${node[@]}" >log 2>&1 &
eventually grep 'bootstrapping cluster' log
grep 'MUSTER_DATA_DIR looks wrong' log

printf '%s{"then": [{"put": {"key": "a", "text": "ä"}}]}\r\n' "$bom" >txn.json
muster txn <txn.json
iconv -f UTF-8 -t UTF-16LE txn.json | muster txn
test "$(muster get a)" = ä
curl -sSf --data-binary @txn.json "$MUSTER_ENDPOINT/txn"
curl -sSf --data-binary "$bom"'{"ttl": "1m30s"}' "$MUSTER_ENDPOINT/leases" | grep '"90s"'
curl -sSf --data-binary "$bom"'{"key": "Yg==", "value": "Nw=="}' "$MUSTER_ENDPOINT/v3/kv/put"
muster put b <txn.json
muster get b | cmp - txn.json
fails 1 'larger than 16MiB' muster put b </dev/zero
fails 2 'larger than 24MiB' muster txn </dev/zero
muster cluster config history-size '1.5 GiB'
test "$(muster cluster config history-size)" = 1536MiB

printf '%shunter2\r\n' "$bom" >password
muster user add root <password
eventually muster -u root:hunter2 get a
MUSTER_USER=root MUSTER_PASSWORD=$'hunter2\n' muster get a
muster -u root --password-file <(cat password) user login >token
MUSTER_TOKEN=$(cat token)$'\n' muster get a
muster --token-file <(cat token) get a
