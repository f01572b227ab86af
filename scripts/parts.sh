# shellcheck shell=bash
# For scripts/test and .ci/run: runs the parts of a check, some side by side, and says how long each took. A part that fails
# does not end the others. When the script ends, all parts that still run are ended.

logs=$(mktemp -d)
failed=0

# shellcheck disable=SC2317 # called by the trap
end_parts() {
  for file in "$logs"/*.pid; do
    if [ -f "$file" ] && kill -- "-$(cat "$file")" 2>/dev/null; then wait "$(cat "$file")" || true; fi
  done
  rm -rf -- "$logs"
}
trap end_parts EXIT
trap 'exit 130' INT TERM

# start NAME COMMAND...: gives the part a process group of its own, which can be ended as a whole.
start() {
  set -m
  (
    # shellcheck disable=SC2064 # the file and the start are meant as they are now
    trap "echo \$((SECONDS - $SECONDS)) >$(printf %q "$logs/$1.seconds")" EXIT
    "${@:2}"
  ) </dev/null &
  set +m
  echo $! >"$logs/$1.pid"
}

# await NAME: waits for the part, and writes down how it ended.
await() {
  local result=passed
  wait "$(cat "$logs/$1.pid")" || result=FAILED
  if [ $result = FAILED ]; then failed=1; fi
  rm "$logs/$1.pid"
  printf '%-28s %4d s  %s\n' "$1" "$(cat "$logs/$1.seconds")" $result >>"$logs/summary"
}

# part NAME COMMAND...: runs a part to its end.
part() {
  printf '\n==== %s\n' "$1"
  start "$@"
  await "$1"
}

# beside NAME COMMAND...: begins a part that runs beside the next ones. `join NAME` waits for it, and prints its output.
beside() { start "$@" >"$logs/$1.log" 2>&1; }
join() {
  printf '\n==== %s\n' "$1"
  await "$1"
  cat "$logs/$1.log"
}

# Prints the time of each part, and ends the script: with 1 if a part has failed.
finish() {
  printf '\n==== time; some parts ran side by side\n%s\n%-28s %4d s\n' "$(cat "$logs/summary")" all $SECONDS
  exit $failed
}
