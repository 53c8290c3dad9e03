git() { command git -c user.name=CI -c user.email=ci@example.com -c protocol.file.allow=always "$@"; }
git init -q library; echo 1 >library/shared; echo '*.key' >library/.gitignore
git -C library add .; git -C library commit -qm one
git init -q repo; git -C repo submodule -q add "$PWD/library" library
mkdir repo/{web,build}
printf '%s\n' '*.env' /build '.#*' >repo/.gitignore
for name in a README.md tracked.env web/{a,.env} library/tls.key build/{out,out.env}; do echo 1 >repo/$name; done
git -C repo add . && git -C repo add -f tracked.env; git -C repo commit -qm one
ln -s missing 'repo/.#a'; ln -s web/.env repo/leak
flags=(app/ --prune --exclude '.git*' --exclude '*.md')

GIT_DIR=elsewhere muster apply repo "${flags[@]}" 2>log
grep web/.env log; grep library/tls.key log
keys a library/shared tracked.env web/a

# Keys of files that are left out stay, but their deleted neighbors go.
muster put app/web/.env 1; muster put app/docs/gone.md 1; git -C repo rm -q web/a
muster apply repo "${flags[@]}"
keys a docs/gone.md library/shared tracked.env web/.env

git clone -q repo clone
muster apply clone "${flags[@]}"
keys a docs/gone.md library/shared tracked.env web/a
muster apply clone "${flags[@]}" --prune-empty
keys a docs/gone.md tracked.env web/a

git -C clone sparse-checkout set docs; test ! -e clone/web
muster apply clone "${flags[@]}"
keys a docs/gone.md tracked.env web/a

muster apply repo/build app/ --prune
keys out out.env
fails 1 --include-ignored muster apply repo/web app/
fails 1 'failed to start git' env PATH= "$(command -v muster)" apply repo app/
muster apply repo/web app/ --prune --include-ignored
keys .env

# An ignored directory is not entered, unless it has a tracked file.
mkfifo repo/build/pipe
muster apply repo "${flags[@]}" 2>log
grep 'left out "build",' log
rm repo/build/pipe; git -C repo add -f build/out
muster apply repo "${flags[@]}"
keys a build/out library/shared tracked.env
