hides() { # hides STATUS ARGUMENT...: runs muster, and expects no value in its output
    local status=0
    muster "${@:2}" >output 2>&1 || status=$?
    cat output >&2
    test $status = "$1"
    test -z "$(grep hunter2 output)"
}
echo '{{ keys.a | int }}' >number.j2
for format in table json; do
    hides 0 put app/a hunter2 -o $format
    hides 4 put app/a hunter2 --if-absent -o $format
    hides 0 wait key=app/a -o $format
    hides 0 render app/ conf-$format -o $format
    hides 1 render app/ number --template number.j2 -o $format
    hides 0 register app/b hunter2 -o $format -- true
    hides 0 del app/a -o $format
done
muster put app/a hunter2
hides 0 wait key=app/a=hunter2
hides 4 wait key=app/a=other --timeout 1s
grep 'another value' output
