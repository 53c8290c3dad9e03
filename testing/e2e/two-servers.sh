# shellcheck shell=bash
# Starts a node and a registry for the script that sources this file, and stops them when that script ends.
# It sets $node_url and $registry_url, $servers to their process ids, and $dir to a temporary directory with their logs.
bin=${MUSTER_BIN_DIR:-target/debug}
dir=$(mktemp -d)
# The system picks three free ports.
read -r node_port peer_port registry_port < <(python3 -c '
import socket
sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
ports = [each.getsockname()[1] for each in sockets]
for each in sockets:
    each.close()
print(*ports)')
node_url=http://127.0.0.1:$node_port
registry_url=http://127.0.0.1:$registry_port

"$bin/muster-registry" --http "127.0.0.1:$registry_port" --data-dir "$dir/registry" >"$dir/registry.log" 2>&1 &
servers=("$!")
"$bin/muster-node" --http "127.0.0.1:$node_port" --peer "127.0.0.1:$peer_port" --data-dir "$dir/node" \
    >"$dir/node.log" 2>&1 &
servers+=("$!")
trap 'kill "${servers[@]}" 2>/dev/null || true; wait; rm -rf "$dir"' EXIT
for url in "$node_url" "$registry_url"; do
    if ! curl -sf --retry 60 --retry-delay 1 --retry-connrefused "$url/readyz" >/dev/null; then
        cat "$dir"/*.log
        echo "the server at $url did not become ready" >&2
        exit 1
    fi
done
