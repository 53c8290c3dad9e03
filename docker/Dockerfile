# The images of Muster: a static binary and little else.
#
#   docker build -f docker/Dockerfile --target node -t muster/node .           from source; pulls the Rust image
#   docker/build                                                               from binaries already compiled; pulls nothing
#
# The stages below `builder` only copy from /out, where `docker/build` puts its own files. Nothing here needs BuildKit.

FROM rust:1-bookworm AS builder
WORKDIR /src
COPY . .
# The images are empty, so the C library has to be linked into the binaries. With --target, that flag spares the macros.
# The node is built first, so that its crates, which need the most memory, are not compiled beside the other programs.
RUN target=$(rustc --print host-tuple) \
    && for programs in --bin=muster-node --bins; do \
        RUSTFLAGS="-C target-feature=+crt-static" cargo build --release --locked --target "$target" \
            -p muster-node -p muster-registry -p muster-cli $programs || exit; \
    done \
    && docker/stage "target/$target/release" /out

# --- images ---

FROM scratch AS registry
# The name of the user, and the order of name resolution: the hosts file, then DNS.
COPY --from=builder /out/etc /etc
# The programs run as this user. A new volume takes over the owner.
COPY --from=builder --chown=65532:65532 /out/data /data
COPY --from=builder /out/bin/muster /out/bin/muster-registry /
# With this address, `docker exec REGISTRY /muster status` finds the nodes.
ENV PATH=/ MUSTER_DATA_DIR=/data/registry MUSTER_REGISTRY_ADDRESS=http://127.0.0.1:8080
USER 65532:65532
VOLUME /data
EXPOSE 8080
STOPSIGNAL SIGTERM
# The checks test liveness, because Swarm stops an unhealthy container, and keeps it out of DNS until it is healthy.
# MUSTER_CONFIG may name the server's file, which has flags that `muster` does not know.
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s --retries=3 \
    CMD ["/muster", "status", "live", "--config", "/dev/null", "--timeout", "2s", "http://127.0.0.1:8080"]
ENTRYPOINT ["/muster-registry"]

FROM scratch AS node
COPY --from=builder /out/etc /etc
COPY --from=builder --chown=65532:65532 /out/data /data
COPY --from=builder /out/bin/muster /out/bin/muster-node /
# `muster import -` needs a temporary file. MUSTER_HTTP would override a configuration file; MUSTER_LISTEN_ALL does not.
ENV PATH=/ MUSTER_DATA_DIR=/data/node MUSTER_LISTEN_ALL=true TMPDIR=/data
USER 65532:65532
VOLUME /data
# 8050 for clients, 8051 for other nodes: gossip on UDP, streams on TCP.
EXPOSE 8050 8051 8051/udp
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=5s --timeout=3s --start-period=10s --retries=3 \
    CMD ["/muster", "status", "live", "--config", "/dev/null", "--timeout", "2s", "http://127.0.0.1:8050"]
ENTRYPOINT ["/muster-node"]
