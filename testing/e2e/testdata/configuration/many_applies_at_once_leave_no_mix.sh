# Each directory differs from the base in one way, so that the applies write different keys.
for instance in 1 2; do
    (set +x; n=0; while muster put app/instance-$instance-$((++n)) 1 --ttl 1s; do :; done) >/dev/null 2>&1 &
done
for files in ${FILES:-3 40}; do
    rm -rf base; mkdir base
    for name in $(seq $files); do echo base >base/$name; done
    # Reach the size in steps that fit into a transaction.
    for step in $(seq 0 ${STEP:-15} $files); do
        rm -rf part; mkdir part; (cd base; cp $(ls | head -n $((step + ${STEP:-15}))) ../part)
        muster apply part app/ >/dev/null
    done
    for way in first last delete create; do rm -rf $way; cp -r base $way; done
    echo new >first/1; echo new >last/$files; rm delete/2; echo new >create/new
    for round in $(seq ${ROUNDS:-8}); do
        muster apply base app/ --prune >/dev/null
        applies=()
        for way in first last delete create; do
            (muster apply $way app/ --prune -o json >$way.out && echo 0 || echo $?) >$way.status &
            applies+=($!)
        done
        wait "${applies[@]}"
        grep -qx 0 *.status
        for way in first last delete create; do
            if has $way.status 4; then continue; fi
            has $way.status 0
            revision=$(sed -n 's/.*"revision":\([0-9]*\).*/\1/p' $way.out)
            muster list app/ --revision $revision -o plain | grep -v -e ^app/instance -e ^app/.muster-apply/ | sort >found
            (cd $way; grep . *) | sed 's|^|app/|; s|:|\t|; s|$|\\n|' | sort | diff - found
        done
    done
done
