first=$(muster put k old -o plain); muster put k new
fails 1 'history of all keys' script -qec 'muster cluster compact --all' /dev/null <<<no
muster get k --revision "$first"
fails 0 'the history begins' script -qec 'muster cluster compact --all' /dev/null <<<yes
fails 1 unknown muster get k --revision "$first"
fails 0 'the history begins' script -qec 'muster cluster compact --all --yes' /dev/null </dev/null
fails 0 'the history begins' muster cluster compact --all </dev/null
