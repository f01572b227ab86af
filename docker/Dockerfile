# One node: member, raft and a state machine (the key-value store, or the file store defish) under init.sh, and raft-client for people
# and for the health check.
# Built with the classic builder of old Docker engines as with BuildKit. docker/README.md has the operations.

FROM rust:1.100-slim-bookworm AS builder
# By these labels docker/build finds and removes what earlier builds have left behind.
LABEL leeky-raft.stage=builder
WORKDIR /source
COPY Cargo.toml Cargo.lock ./
COPY proto proto
COPY crates crates
# Options for the compiler that win over those in Cargo.toml.
ARG RUSTFLAGS=""
# The commit that the programs name in --version. They read it where git would have noted it.
ARG COMMIT=""
RUN [ -z "$COMMIT" ] || { mkdir -p .git/logs && touch .git/config && echo "0 $COMMIT" >.git/logs/HEAD; }
# Another path for cargo's folder. With that of your machine, cargo there can use what is compiled here: see docker/build.
ARG CRATES_FOLDER=$CARGO_HOME
RUN [ -e "$CRATES_FOLDER" ] || { mkdir -p "$(dirname "$CRATES_FOLDER")" && ln -s "$CARGO_HOME" "$CRATES_FOLDER"; }
# One step on purpose: building the dependencies beforehand would need made-up crates for cargo to accept the
# workspace, and a stale one is a wrong image. What only the tests use is not built.
RUN CARGO_HOME=$CRATES_FOLDER cargo build --release --locked \
      --bin member --bin raft --bin state-machine --bin raft-client --bin defish

FROM debian:bookworm-slim
LABEL leeky-raft.stage=runtime
# The folder belongs to the daemons before it becomes a volume: an empty volume takes over its owner.
RUN groupadd --system --gid 10001 leeky \
 && useradd --system --uid 10001 --gid leeky --home-dir /data --no-create-home --shell /usr/sbin/nologin leeky \
 && mkdir -m 700 /data \
 && chown leeky:leeky /data
COPY --from=builder \
     /source/target/release/member \
     /source/target/release/raft \
     /source/target/release/state-machine \
     /source/target/release/raft-client \
     /source/target/release/defish \
     /usr/local/bin/
COPY scripts/init.sh /usr/local/bin/
COPY config.json /etc/leeky-raft/
ENV CONFIG=/etc/leeky-raft/config.json
USER leeky
VOLUME /data
# 6000 gossip, 6001 member's metrics, 6002 member, 6003 raft's health and metrics,
# 6004 clients and peers, 6005 the state machine, 6006 S3 and the copies of files.
EXPOSE 6000/udp 6001 6002 6003 6004 6005 6006
# Healthy means that raft serves, not that it has a leader: a node must be able to wait for the others.
HEALTHCHECK --interval=10s --timeout=5s --start-period=30s --retries=3 CMD ["raft-client", "health"]
ENTRYPOINT ["init.sh"]
