# shellcheck shell=bash
# For scripts/test and .ci/run: runs the parts of a check, some side by side, and says how long each took. A part that fails
# does not end the others. When the script ends, all parts that still run are ended.

# So much of the output of a failed part is printed again at the end: a service for CI may keep only the end.
readonly REPEATED_LINES=40 LINES_PER_FAILURE=4 REPEATED_COLUMNS=300
# How long the rest of a part's output is awaited. It never ends if the part has left a process behind.
readonly OUTPUT_DEADLINE_S=10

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
  if [ $result = FAILED ]; then failed=1 && echo "$1" >>"$logs/failed"; fi
  rm "$logs/$1.pid"
  printf '%-28s %4d s  %s\n' "$1" "$(cat "$logs/$1.seconds")" $result >>"$logs/summary"
}

# part NAME COMMAND...: runs a part to its end.
part() {
  printf '\n==== %s\n' "$1"
  start "$@" > >(tee -i "$logs/$1.log"; touch "$logs/$1.copied" 2>/dev/null) 2>&1
  await "$1"
  local deadline=$((SECONDS + OUTPUT_DEADLINE_S))
  until [ -f "$logs/$1.copied" ] || [ $SECONDS -ge $deadline ]; do sleep 0.05; done
}

# beside NAME COMMAND...: begins a part that runs beside the next ones. `join NAME` waits for it, and prints its output.
beside() { start "$@" >"$logs/$1.log" 2>&1; }
join() {
  printf '\n==== %s\n' "$1"
  await "$1"
  cat "$logs/$1.log"
}

# show_failure NAME: the first lines of each failure of a part, or else the end of its output.
show_failure() {
  printf '\n==== why "%s" has failed\n' "$1"
  local log=$logs/$1.log
  { grep -aE -A $LINES_PER_FAILURE 'panicked at|^BROKEN|^error|^E  ' "$log" || tail -n $REPEATED_LINES "$log"; } |
    sed -n "1,${REPEATED_LINES}p" | cut -c "-$REPEATED_COLUMNS"
}

# Prints why parts have failed, and the time of each part. Ends the script: with 1 if a part has failed.
finish() {
  if [ $failed != 0 ]; then while read -r name; do show_failure "$name"; done <"$logs/failed"; fi
  printf '\n==== time; some parts ran side by side\n%s\n%-28s %4d s\n' "$(cat "$logs/summary")" all $SECONDS
  exit $failed
}
