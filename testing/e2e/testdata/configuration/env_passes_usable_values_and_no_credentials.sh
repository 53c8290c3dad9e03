mkdir repo; echo 80 >repo/port; printf 'a\nb\n' >repo/pem; printf '\0' >repo/binary
muster apply repo app/
muster put app/PORT 81
export MUSTER_PASSWORD=secret
show=(-- sh -c 'echo "$APP_PORT,$APP_PEM,$MUSTER_PASSWORD"')
test "$(muster env app/ --all APP_ "${show[@]}")" = $'80,a\nb\n,'
test "$(muster env app/ APP_PORT=port --keep-newline --pass-credentials "${show[@]}")" = $'80\n,,secret'
fails 1 NUL muster env app/ binary -- true
test "$(X_BINARY=inherited muster env app/ --all X_ -- sh -c 'echo "${X_BINARY-unset}"')" = unset
