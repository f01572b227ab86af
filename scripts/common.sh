# shellcheck shell=bash
# For the scripts that start a cluster to measure it, to show it or to harm it: folders, messages, waiting and clean-up.
# shellcheck disable=SC2034 # the variables are for the scripts that read this file

unset CDPATH # it makes cd print the folder
scripts=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
root=$(dirname "$scripts")
bin_dir=${BIN_DIR:-${CARGO_TARGET_DIR:-$root/target}/release}

say() { printf '%s\n' "$*"; }
fail() {
  printf '%s: %s\n' "${0##*/}" "$*" >&2
  exit 1
}

now_us() { echo "${EPOCHREALTIME/[.,]/}"; }
machine() { say "$(nproc) cores, load before the start: $(cut -d' ' -f1-3 /proc/loadavg)"; }

# Builds the programs of a node and raft-client. If there are options, a second build follows with them.
build_programs() { # [OPTIONS OF cargo build]
  (cd "$root" && cargo build --release --locked --bin member --bin raft --bin state-machine --bin raft-client &&
    if [ $# -gt 0 ]; then cargo build --release --locked "$@"; fi) || fail "the build failed; its reason is above."
}

# Runs the command again and again until it succeeds. Returns 1 if it has not succeeded after so many seconds.
poll() { # PAUSE SECONDS COMMAND...
  local deadline=$((SECONDS + $2))
  until "${@:3}"; do
    if [ $SECONDS -ge $deadline ]; then return 1; fi
    sleep "$1"
  done
}

# Makes the folder $work. When the script ends, STOP is called, other jobs and the cluster are ended, and the folder is removed.
make_work_folder() { # NAME STOP
  work=$(mktemp -d "${TMPDIR:-/tmp}/$1.XXXXXX")
  # shellcheck disable=SC2064 # the function is meant as it is named now
  trap "remove_work_folder $2" EXIT
  trap 'exit 130' INT TERM
}

remove_work_folder() { # STOP
  local code=$? running
  trap - EXIT
  "$1" || true
  running=$(jobs -rp)
  # shellcheck disable=SC2086 # one word for each pid
  if [ -n "$running" ]; then kill $running 2>/dev/null || true; fi
  # Only a cluster in this folder: until the script has named it, CLUSTER_DIR may be that of the user's own cluster.
  if [[ ${CLUSTER_DIR:-} == "$work"/* ]]; then "$scripts/cluster" down >/dev/null 2>&1 || true; fi
  rm -rf -- "$work"
  exit $code
}
