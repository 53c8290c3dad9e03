muster secret new secret
muster-node --secret secret --http 127.0.0.1:0 --peer 127.0.0.1:0 >node.log 2>&1 &
eventually grep -q 'serves clients on' node.log
export MUSTER_ENDPOINT=$(sed -n 's/.* serves clients on \([^ ]*\).*/\1/p' node.log | head -n 1)
root() { muster --secret secret "$@"; }
log_in() {
    root user profile app profile
    echo "token = '$(muster --ca profile/ca.pem --user app:hunter2 user login)'" >token.toml
}
eventually root put app/a 1
echo hunter2 | root user add app --write app/ --read app/
mkdir tls; echo mine >tls/key.pem
fails 1 'not part of a profile' root user profile app tls
has tls/key.pem mine
log_in
muster --profile profile render app/ one --watch --refusal-timeout 10s >log 2>&1 &
render=$!
muster --ca profile/ca.pem --config token.toml render app/ two --watch >token.log 2>&1 &
eventually has one/a 1; eventually has two/a 1

root user logout app
eventually grep 'the files stay' log; eventually grep 'the files stay' token.log
log_in
mkdir repo; echo 2 >repo/a
muster --ca profile/ca.pem --user app:hunter2 apply repo app/ | grep -e '/profile/ca.pem --user app ' | grep -v hunter2
eventually has one/a 2; eventually has two/a 2

root user logout app
exits 1 $render
grep 'still refused' log; has one/a 2
