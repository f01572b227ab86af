#!/usr/bin/env bash
# Starts one node and ends when it ends: PID 1 of the container, and what scripts/cluster runs.
#
#   member, state-machine and raft are started together; each waits by itself for what it needs of the others.
#   state-machine dies      started again after 0.2 s, doubling to 5 s: raft goes on voting and replicating meanwhile
#   raft or member dies     the node ends with that exit code: a node without either is none
#   exit code 75            the node was retired and must take a new identity, or a folder that was missing is back: all
#                           three are started again, and each moves its retired folder aside first
#   exit code 76            a person took the node out of its cluster: all three are started again, and raft says so
#                           until the node is wanted back
#   SIGTERM, INT or HUP     raft first and alone, for it may hand over its leadership or leave the cluster, then the
#                           other two; the node ends with raft's exit code
#
#   BIN_DIR        folder of the three programs; by default this script's own, or /usr/local/bin
#   NODE_PID_DIR   if set, a file init, member, state-machine, raft in it for each process that runs:
#                  its pid, and its start time in clock ticks since boot, which tells it from a later owner of the pid
#
# Where a signal can come, this script uses backquotes, not a dollar sign with parentheses. Bash 5.2 parses the second form again
# each time, and cannot run a trap meanwhile: it loses the signal, or leaves the loop that it is in.
# shellcheck disable=SC2006
set -u
unset CDPATH # it makes cd print the folder

readonly START_AGAIN=75
readonly TAKEN_OUT=76
# How long raft may take to hand over or leave. docker-compose.yml's stop_grace_period must be longer.
readonly RAFT_GRACE_S=25
readonly OTHERS_GRACE_S=3
readonly BACK_OFF_MIN_MS=200
readonly BACK_OFF_MAX_MS=5000
# How long the end of the script waits for whoever reads its last lines.
readonly LAST_LINES_S=1
# How much may wait until somebody reads the lines before it.
readonly UNSAID_CHARACTERS_MAX=65536
# Who has run for as long starts again with the smallest back-off.
readonly STEADY_S=30
# How often the children are looked at when nothing wakes the script. Bash 3.2 (macOS) has no `wait -n`: there it is
# how long a death may go unseen.
if [ $((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1])) -ge 403 ]; then
  readonly HAS_WAIT_FOR_ANY=yes TICK_S=5
else
  readonly HAS_WAIT_FOR_ANY=no TICK_S=0.5
fi

if [ -z "${BIN_DIR:-}" ]; then
  BIN_DIR=$(cd "$(dirname "$0")" && pwd)
  [ -x "$BIN_DIR/raft" ] || BIN_DIR=/usr/local/bin
fi

# Whoever writes to a pipe that is full stands still, and whoever writes to one without a reader is killed. So this shell
# writes nothing: a child does, the speaker, while more lines wait in `unsaid`. Bash itself writes to standard error when a
# child was killed, so that is for the children alone.
exec 9>&2 2>/dev/null

# A write beyond `ulimit -f` would kill a child without a word. With this, it fails as on a full disk.
trap '' XFSZ

# Pids of the children, empty while they do not run. The three timers are children too: `sleep`.
member='' state_machine='' raft='' back_off='' deadline='' tick='' speaker=''
unsaid='' missing=0
terminated=no announced=no
started_at=0 state_machine_started_at=0
state_machine_back_off_ms=$BACK_OFF_MIN_MS restart_back_off_ms=$BACK_OFF_MIN_MS

say() { # TEXT [LEVEL]
  local line level=${2:-INFO}
  if [ "${BASH_VERSINFO[0]}" -ge 5 ]; then
    TZ=UTC printf -v line '%(%Y-%m-%dT%H:%M:%SZ)T  %s init: %s\n' -1 "$level" "$1"
  else
    printf -v line '%s init: %s\n' "$level" "$1"
  fi
  if [ ${#unsaid} -lt $UNSAID_CHARACTERS_MAX ]; then unsaid+=$line; else missing=$((missing + 1)); fi
  speak
}

speak() {
  if [ -n "$speaker" ] || [ -z "$unsaid" ]; then return; fi
  if [ $missing -gt 0 ]; then unsaid+="WARN init: $missing lines are missing here: for a while, nobody read them"$'\n'; fi
  printf '%s' "$unsaid" &
  speaker=$! unsaid='' missing=0
}

record() { # NAME PID
  local stat
  if [ -z "${NODE_PID_DIR:-}" ]; then return; fi
  if read -r stat <"/proc/$2/stat"; then
    # The second field is the program's name in parentheses and may hold spaces; the start time is the 22nd.
    stat=${stat##*) }
    # shellcheck disable=SC2086
    set -- "$1" "$2" $stat
    echo "$2 ${22}" >"$NODE_PID_DIR/$1"
  else
    echo "$2 `ps -o lstart= -p "$2" | tr -s ' ' _`" >"$NODE_PID_DIR/$1"
  fi
}

forget() { if [ -n "${NODE_PID_DIR:-}" ]; then rm -f "$NODE_PID_DIR/$1"; fi; }

send() { # SIGNAL PID
  if [ -n "$2" ]; then kill -s "$1" "$2" 2>/dev/null || true; fi
}

end_timer() { # PID
  if [ -n "$1" ] && kill -s KILL "$1" 2>/dev/null; then wait "$1" 2>/dev/null; fi
}

# Starts the timer `back_off` for as many milliseconds as the variable says, and doubles the variable.
begin_back_off() { # VARIABLE TEXT
  local ms=${!1} seconds
  printf -v seconds '%d.%03d' $((ms / 1000)) $((ms % 1000))
  say "$2 in $seconds s"
  sleep "$seconds" &
  back_off=$!
  printf -v "$1" %d $((ms * 2 < BACK_OFF_MAX_MS ? ms * 2 : BACK_OFF_MAX_MS))
}

start_state_machine() {
  # The user's own program gets this environment, and might show it to others. StateMachineCommand may name `state-machine`
  # itself, for a program that reads lines: it is found even if no PATH of this machine has it.
  env -u LEEKY_JOIN_TOKEN PATH="$PATH:$BIN_DIR" "$BIN_DIR/state-machine" 2>&9 9>&- &
  state_machine=$!
  state_machine_started_at=$SECONDS
  record state-machine "$state_machine"
}

start_node() {
  started_at=$SECONDS
  "$BIN_DIR/member" 2>&9 9>&- &
  member=$!
  record member "$member"
  start_state_machine
  "$BIN_DIR/raft" 2>&9 9>&- &
  raft=$!
  record raft "$raft"
}

# Waits until a child has ended: sets `ended` to its pid and `code` to its exit code. Returns with `ended`
# empty when a signal came instead.
#
# `wait -n` alone is not enough: bash forgets a child that was killed as soon as it has printed so, which may
# be just before `wait -n` begins. So the children are looked at each time, and the tick bounds that one gap.
#
# If a signal interrupts `wait` just as a child ends, bash can lose that end: it lists the child as running for ever, and `wait` for it
# would hang. So the system is asked, too. The exit code of such a child is not known, and counts as 1: then `is_code_lost` is set.
await_child() {
  local pid running gone
  ended='' code=0 is_code_lost=no
  while :; do
    if [ $terminated != $announced ]; then
      announced=yes
      say "asked to stop: raft first, it has $RAFT_GRACE_S s to hand over"
    fi
    gone=' '
    for pid in $member $state_machine $raft $back_off $deadline $speaker; do kill -0 "$pid" || gone+="$pid "; done
    # No pipe here: at a limit of processes it could fail without a word, and then all children would seem to have ended.
    running=`jobs -rp`
    running=" ${running//$'\n'/ } "
    for pid in $member $state_machine $raft $back_off $deadline $speaker; do
      case $running in
      *" $pid "*)
        if [[ $gone == *" $pid "* ]]; then
          ended=$pid code=1 is_code_lost=yes
          return
        fi
        ;;
      *)
        ended=$pid
        wait "$pid"
        code=$?
        return
        ;;
      esac
    done
    if [ -z "$tick" ] || ! kill -0 "$tick"; then
      sleep $TICK_S &
      tick=$!
    fi
    if [ $HAS_WAIT_FOR_ANY = yes ]; then wait -n; else wait "$tick"; fi
    if [ $terminated = yes ] && [ -z "$deadline" ]; then return; fi
  done
}

# Forgets an ended child and says so. `name` is empty if it was a timer.
note_end() { # [LEVEL]
  name=''
  case $ended in
  "$raft") name=raft raft='' ;;
  "$member") name=member member='' ;;
  "$state_machine") name=state-machine state_machine='' ;;
  "$back_off") back_off='' ;;
  "$deadline") deadline='' ;;
  "$speaker")
    speaker=''
    speak
    ;;
  esac
  if [ -n "$name" ]; then
    forget "$name"
    if [ $is_code_lost = yes ]; then
      say "$name has ended, and its exit code is not known" "${1:-}"
    elif [ "$code" = 137 ] && [ "${1:-}" = WARN ]; then
      say "$name was killed by signal 9, perhaps for lack of memory" WARN
    elif [ "$code" -gt 128 ]; then
      say "$name was killed by signal $((code - 128))" "${1:-}"
    else
      say "$name ended with exit code $code" "${1:-}"
    fi
  fi
}

# Starts no child: the script might be about to read the pid of another one from $!.
# shellcheck disable=SC2317 # called by the trap
on_termination() {
  if [ "$terminated" = no ]; then
    terminated=yes
    send TERM "$raft"
  fi
}
trap on_termination TERM INT HUP

# Bash ends by itself if the system has allowed it no further process for some seconds. The daemons must not go on without it.
# shellcheck disable=SC2317 # called by the trap
on_exit() {
  # No `if`: after that failure, bash 5.2 gets the exit code of the next command wrong. A child that gets a signal just after its
  # start runs this trap, too, and must do nothing. Bash 3.2 has no BASHPID, so there a child cannot tell that it is one.
  case ${BASHPID:-$$}:$raft$state_machine$member in
  "$$":?*)
    # shellcheck disable=SC2086 # some may be empty
    kill -s TERM $raft $state_machine $member
    echo "WARN init: the node ends, probably because it may start no further process. Check the limit (TasksMax, --pids-limit, ulimit -u)" >&9
    ;;
  esac
}
trap on_exit EXIT

# Runs until raft or member has ended; sets `first_code` to its exit code. The state machine is kept alive meanwhile.
supervise() {
  while :; do
    if [ $terminated = yes ] && [ -z "$deadline" ]; then
      sleep $RAFT_GRACE_S &
      deadline=$!
    fi
    await_child
    if [ -z "$ended" ]; then continue; fi
    if [ "$ended" = "$deadline" ]; then
      say "raft did not end within $RAFT_GRACE_S s: killed" WARN
      send KILL "$raft"
    elif [ "$ended" = "$back_off" ]; then
      back_off=''
      start_state_machine
      say "state-machine started again, pid $state_machine"
      continue
    fi
    if [ $terminated = yes ]; then note_end; else note_end WARN; fi
    case $name in
    raft | member)
      first_code=$code
      return
      ;;
    state-machine)
      if [ $((SECONDS - state_machine_started_at)) -ge $STEADY_S ]; then state_machine_back_off_ms=$BACK_OFF_MIN_MS; fi
      begin_back_off state_machine_back_off_ms "state-machine starts again"
      ;;
    esac
  done
}

# Waits for raft alone (argument "raft") or for all three, then kills who is late.
await_end() {
  local late=$2
  if [ -z "$deadline" ]; then
    sleep "$late" &
    deadline=$!
  fi
  while [ -n "$raft" ] || { [ "$1" = all ] && [ -n "$member$state_machine" ]; }; do
    await_child
    if [ -z "$ended" ]; then continue; fi
    if [ "$ended" = "$deadline" ]; then
      say "not ended within $late s: killed" WARN
      send KILL "$raft"
      if [ "$1" = all ]; then
        send KILL "$member"
        send KILL "$state_machine"
      fi
    fi
    if [ "$ended" = "$raft" ]; then raft_code=$code; fi
    note_end
  done
  end_timer "$deadline"
  deadline=''
}

# Ends what is left of the node, raft first. `raft_code` is set if raft was among it.
stop_node() {
  end_timer "$back_off"
  back_off=''
  if [ -n "$raft" ]; then
    send TERM "$raft"
    await_end raft $RAFT_GRACE_S
  else
    end_timer "$deadline"
    deadline=''
  fi
  send TERM "$state_machine"
  send TERM "$member"
  await_end all $OTHERS_GRACE_S
}

# Ends the script, and gives its last lines a moment to be read.
end_with() { # CODE
  end_timer "$deadline"
  sleep $LAST_LINES_S &
  deadline=$!
  while [ -n "$speaker" ]; do
    await_child
    if [ -z "$ended" ]; then continue; fi
    if [ "$ended" = "$deadline" ]; then
      unsaid=''
      send KILL "$speaker"
    fi
    note_end
  done
  end_timer "$deadline"
  end_timer "$tick"
  exit "$1"
}

for program in member state-machine raft; do
  if [ ! -x "$BIN_DIR/$program" ]; then
    echo "init: there is no program $BIN_DIR/$program. Build it (cargo build --release --bins) and name its folder: BIN_DIR=target/release $0" >&9 &
    speaker=$!
    end_with 1
  fi
done

# scripts/cluster has recorded it already.
if [ -n "${NODE_PID_DIR:-}" ] && [ ! -s "$NODE_PID_DIR/init" ]; then record init $$; fi
while :; do
  first_code=0 raft_code=''
  start_node
  if [ $terminated = yes ]; then send TERM "$raft"; fi
  supervise
  if [ "$name" = raft ]; then raft_code=$first_code; fi
  stop_node
  if [ $terminated = yes ]; then
    code=${raft_code:-$first_code}
    break
  fi
  case " $first_code $raft_code " in
  *" $START_AGAIN "* | *" $TAKEN_OUT "*) ;;
  *)
    code=$first_code
    break
    ;;
  esac
  if [ $((SECONDS - started_at)) -ge $STEADY_S ]; then restart_back_off_ms=$BACK_OFF_MIN_MS; fi
  begin_back_off restart_back_off_ms "raft has said why the whole node must start again: it does so"
  wait "$back_off" || end_timer "$back_off" # a signal may interrupt the wait
  back_off=''
  if [ $terminated = yes ]; then
    code=$START_AGAIN
    break
  fi
done
forget init
say "the node ends with exit code $code"
end_with "$code"
