# Each directory differs from the base in one way, so that the applies write different keys.
ways=(first last delete create)
for instance in 1 2; do
    (set +x; n=0; while muster put "app/instance-$instance-$((++n))" 1 --ttl 1s; do :; done) >/dev/null 2>&1 &
done
mkdir base
# The largest directory has more files than a transaction has conditions.
for files in 3 4000 4200; do
    (set +x; for name in $(seq "$files"); do echo base >"base/$name"; done)
    for way in "${ways[@]}"; do rm -rf "$way"; cp -r base "$way"; done
    echo new >first/1; echo new >last/"$files"; rm delete/2; echo new >create/new
    for _ in 1 2 3; do
        muster apply base app/ --prune >/dev/null
        applies=()
        for way in "${ways[@]}"; do
            (status=0; muster apply "$way" app/ --prune -o json >"$way.out" || status=$?; echo "$status" >"$way.status") &
            applies+=($!)
        done
        wait "${applies[@]}"
        grep -qx 0 ./*.status
        # An apply has either written nothing, or the prefix was exactly its directory afterwards.
        for way in "${ways[@]}"; do
            if has "$way.status" 4; then continue; fi
            has "$way.status" 0
            revision=$(sed -n 's/.*"revision":\([0-9]*\).*/\1/p' "$way.out")
            muster list app/ --revision "$revision" -o plain | grep -v -e ^app/instance -e ^app/.muster-apply/ | sort >found
            grep -r . "$way" | sed 's|^[a-z]*/|app/|; s|:|\t|; s|$|\\n|' | sort | diff - found
        done
    done
done
