# A cluster that replicates proto/examples/counter.sh. ../../docker-compose.yml explains the keys, and ../README.md has the commands.
services:
  introducer:
    image: leeky-raft-counter
    build: {context: ../.., dockerfile: docker/counter/Dockerfile}
    environment: {INTRODUCER: "1", LEEKY_INSECURE: "true"}
    ports: ["127.0.0.1:${RAFT_PORT:-6004}:6004"]
    stop_grace_period: 30s
    restart: unless-stopped

  worker:
    image: leeky-raft-counter
    environment: {LEEKY_INSECURE: "true"}
    depends_on: [introducer]
    stop_grace_period: 30s
    restart: unless-stopped

  client:
    image: leeky-raft
    profiles: [client]
    entrypoint: [raft-client]
    environment: {RAFT_ENDPOINTS: "introducer,worker"}
    healthcheck: {disable: true}
