git() { command git -C repo -c user.name=CI -c user.email=ci@example.com "$@"; }
applies_as() { # applies_as MESSAGE [FLAG...]
    muster put app/a stale
    muster apply repo app/ --exclude '*.md' --exclude '.git*' "${@:2}" 2>log
    muster history app/a -o json | head -n 1 >event
    if [[ $1 ]]; then grep -F "\"message\":\"$1" event; else test -z "$(grep message event)"; fi
}
muster cluster keep-versions app/ 5
mkdir repo; echo 1 >repo/a; echo 1 >repo/b; echo 1 >repo/notes.md
applies_as ''
git init -q
applies_as ''; grep 'no message from Git' log
git add .; git commit -qm 'Raise the limit'; id=$(git rev-parse --short=12 HEAD)
applies_as "$id Raise the limit\""
applies_as 'by hand"' -m 'by hand'

# Only the files to apply count as uncommitted.
echo 2 >repo/notes.md; echo 1 >repo/new.md
applies_as "$id Raise"
for change in 'echo 2 >repo/b' 'rm repo/b' 'echo 1 >repo/c' 'git rm -q b'; do
    eval "$change"
    applies_as "$id (with uncommitted changes) Raise"
    git reset -q --hard; rm -f repo/c
done

git commit -q --allow-empty -m "$(printf 'ä%.0s' {1..300})"
applies_as "$(git rev-parse --short=12 HEAD) äää"

# The settings of a checkout start no program, and a missing Git stops nothing.
echo '* filter=own' >repo/.git/info/attributes
git config filter.own.clean "touch '$PWD/started'; cat"; git config filter.own.required true
touch -t 200101010000 repo/a
applies_as "$(git rev-parse --short=12 HEAD) äää"; test ! -e started
muster put app/a stale
fails 0 'no message from Git' env PATH= "$(command -v muster)" apply repo app/ --include-ignored
