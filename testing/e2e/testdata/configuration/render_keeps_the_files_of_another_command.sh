muster put app/a 1; muster put app/b 1; muster put certs/a 2
echo text >one.j2; echo text >two.j2
muster render app/ conf
for other in 'certs/ conf' 'certs/ conf --only a' 'app/ conf --only a' 'app/ conf --template one.j2'; do
    # shellcheck disable=SC2086 # The words are separate arguments.
    fails 1 --replace muster render $other
done
has conf/a 1; has conf/b 1
muster render certs/ conf --replace
has conf/a 2; test ! -e conf/b
fails 1 --replace muster render app/ conf

muster render app/ site --template one.j2
fails 1 --replace muster render app/ site --template two.j2
fails 1 --replace muster render app/ site
muster render app/ site --template one.j2 --template two.j2

# A directory of release 6.0 adopts its next command, even if that has nothing to write.
for prefix in app/ certs/; do
    rm conf/..muster/origin
    muster render $prefix conf
    rm conf/..muster/origin
    muster render $prefix conf
    fails 1 --replace muster render other/ conf
done
