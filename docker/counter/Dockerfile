# A node that replicates a program of your own. `docker-compose build` in the top folder makes the image leeky-raft.
FROM leeky-raft
# If your program needs packages: USER root, RUN apt-get ..., and USER leeky again.
COPY proto/examples/counter.sh /app/
# `state-machine run --` is for a program that reads lines. One that uses the library for Python or Rust stands here alone.
ENV LEEKY_STATE_MACHINE_COMMAND="state-machine run -- /app/counter.sh"
