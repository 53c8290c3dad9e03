muster put muster-bench/00000000 mine
muster bench --keys 1 --connections 1 --duration 50ms --mix read
test "$(muster list muster-bench/ -o plain | xargs)" = 'muster-bench/00000000 mine'

# An interrupted run says how to delete its keys.
muster bench --keys 1 --connections 1 --duration 1h --mix read >log 2>&1 &
has_begun() { test "$(muster list muster-bench/ -o plain | wc -l)" = 2; }
eventually has_begun
kill $!; exits 143 $!
eval "$(grep -o 'muster del --prefix [a-z0-9/-]*' log)"
test "$(muster list muster-bench/ -o plain | xargs)" = 'muster-bench/00000000 mine'
