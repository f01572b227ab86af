# shellcheck shell=bash
# For bench-against-etcd and bench-against-seaweedfs: options, rounds, and the processes of the rival, which is the other system.
#
# The script defines these functions:
#   usage                   prints the help
#   quick                   sets what --quick means
#   set_option NAME VALUE   returns 1 for an unknown name. It may change `number`, the pattern that the value must match
#   SYSTEM_up, SYSTEM_down  start and end each of the systems
#   settle SYSTEM           waits until the system acknowledges writes
#   loads SYSTEM            measures one round

# shellcheck source=scripts/common.sh
. "$(dirname "${BASH_SOURCE[0]}")/common.sh"

rounds=3 seconds=5 rival_pids=()
# shellcheck disable=SC2034 # for `settle` of the script
readonly ANSWER_DEADLINE_S=60

read_options() { # WORDS OF THE COMMAND LINE
  while [ $# -gt 0 ]; do
    number='^[0-9]{1,8}$'
    case $1 in
    --rounds) rounds=${2:-} ;;
    --seconds) seconds=${2:-} ;;
    --quick)
      quick
      shift
      continue
      ;;
    help | -h | --help)
      usage
      exit
      ;;
    *)
      if ! set_option "$1" "${2:-}"; then
        usage >&2
        fail "there is no option \"$1\"."
      fi
      ;;
    esac
    if ! [[ ${2:-} =~ $number ]]; then fail "$1 needs a whole number."; fi
    shift 2
  done
}

# Fails unless there is a round to run, and the programs for it.
check_needs() { # PROGRAM-OF-THE-RIVAL HOW-TO-INSTALL
  if [ "$rounds" -lt 1 ] || [ "$seconds" -lt 1 ]; then fail "at least one round of one second."; fi
  for program in "$1" python3; do
    command -v "$program" >/dev/null || fail "there is no \"$program\" in the PATH ($2)."
  done
}

# In memory a sync costs nothing, so the figures would say nothing.
check_work_is_on_a_disk() {
  case $(stat -f -c %T "$work") in
  tmpfs | ramfs) fail "$work would be in memory. Name a folder on a disk: TMPDIR=/var/tmp $0" ;;
  esac
}

kill_rival() {
  if [ ${#rival_pids[@]} = 0 ]; then return 0; fi
  kill -9 "${rival_pids[@]}" 2>/dev/null || true
  wait "${rival_pids[@]}" 2>/dev/null || true
  rival_pids=()
}

# Starts each system in turn, calls the function MEASURE with its name, and ends it.
take_turns() { # TITLE MEASURE SYSTEM...
  local system
  for system in "${@:3}"; do
    echo "$1: $system" >&2
    "${system}_up"
    settle "$system"
    "$2" "$system"
    "${system}_down"
  done
}

run_rounds() { # ORDER-OF-ODD-ROUNDS ORDER-OF-EVEN-ROUNDS
  local round order
  for round in $(seq 1 "$rounds"); do
    order=$1
    if [ $((round % 2)) = 0 ]; then order=$2; fi
    # shellcheck disable=SC2086 # one word for each system
    take_turns "round $round of $rounds" loads $order
  done
}
