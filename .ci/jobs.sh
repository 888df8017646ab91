# shellcheck shell=bash
# Runs the parts of .ci/run in the foreground or the background, and cleans up
# after them. The script that sources this file must set `-e`.

scratch=$(mktemp -d)
in_memory=
part=start
declare -a background=() logs=()
finish() {
  code=$?
  for group in ${background[@]+"${background[@]}"}; do
    kill -- "-$group" 2> /dev/null || true
  done
  rm -rf "$scratch" ${in_memory:+"$in_memory"}
  if [ "$code" -ne 0 ]; then
    echo "=== FAILED in part '$part' (exit $code), after ${SECONDS} s in all"
  fi
}
trap finish EXIT

# run PART COMMAND...: runs it and prints its time; a failure ends the script.
run() {
  part=$1
  shift
  local begin=$SECONDS title=$part # A nested call changes `part`.
  echo "=== $part"
  "$@"
  echo "=== $title: $((SECONDS - begin)) s"
}

# start FUNCTION: runs it in the background at the lowest priority, so that it
# uses the cores that are idle. Real time must not affect its result.
#
# Process IDs wrap around during the tests. If a finished job's ID were reused,
# Bash could forget its exit code, and `finish` could signal another process. So
# the job stays alive until its lock file is removed or the script has ended.
start() {
  local log=$scratch/$1.log
  touch "$log.lock"
  set -m # It gets a process group, which `finish` can end.
  (
    set +m # Its commands stay in that group.
    lock=$log.lock
    trap 'while [ -e "$lock" ] && kill -0 $$; do sleep 1; done' EXIT
    renice -n 19 -p "$BASHPID" > /dev/null
    "$1"
  ) < /dev/null > "$log" 2>&1 &
  background+=("$!")
  logs+=("$log")
  set +m
}

# Prints the output of everything that was started, and fails if any of it did.
wait_for_background() {
  local code=0 index
  for index in "${!background[@]}"; do
    rm "${logs[index]}.lock"
    wait "${background[index]}" || code=$?
    unset 'background[index]'
  done
  cat "${logs[@]}"
  logs=()
  return "$code"
}
