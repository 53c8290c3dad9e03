muster ring put k v
muster backup file --without-ring; muster backup file --without-ring; muster backup file
cp file complete
fails 1 'lacks the ring' muster backup file --without-ring
cmp file complete
