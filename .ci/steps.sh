# Runs the steps of .ci/run, and keeps the time and the result of each in the folder $work.
# A step is a name and a command, which may be a function. It runs in a subshell, and ends at its first error.

background=()  # process groups

# Run a step and wait for it. After a failure the next steps still run, up to `stop_if_failed`.
step() {  # NAME COMMAND ...
  local began=$SECONDS status result=passed
  echo "== $1"
  set +e  # not `COMMAND || ...`: there bash would ignore errors within a function
  (set -e; "${@:2}")
  status=$?
  set -e
  if ((status)); then
    result=FAILED
    touch "$work/failed"
  fi
  printf '== %s in %4d s, at %4d s: %s\n' "$result" $((SECONDS - began)) "$SECONDS" "$1" | tee -a "$work/results"
}

# Begin a step beside the next ones. Its output appears in one piece when it ends.
beside() {  # NAME COMMAND ...
  local log
  log=$(mktemp "$work/step.XXXXXX")
  set -m  # a process group of its own, so that all of it can be ended
  {
    renice -n 5 "$BASHPID" >/dev/null  # no lower: Ray gives up a start that takes too long
    step "$@" >"$log" 2>&1
    echo
    cat "$log"
  } </dev/null &
  set +m
  background+=($!)
}

# Like `beside`, for a program that gets only about a tenth of a processor while others want it.
when_idle() {  # NAME PROGRAM ...
  beside "$1" with_low_priority "${@:2}"
}

# Linux may share the processors among sessions first (autogroup), and each Ray is a session. So `nice` is not enough:
# the program needs a session of its own, with a low priority.
with_low_priority() {  # PROGRAM ...
  trap 'kill -- "-$!"' TERM
  python3 -c '
import contextlib, os, sys
os.setsid()
os.nice(5)
with contextlib.suppress(OSError), open("/proc/self/autogroup", "w") as group:
    group.write("10")
os.execvp(sys.argv[1], sys.argv[1:])' "$@" &
  wait $!
}

wait_for_steps() {
  local group
  for group in "${background[@]}"; do wait "$group" || touch "$work/failed"; done
  background=()
}

stop_if_failed() {
  if [[ -e $work/failed ]]; then exit 1; fi
}

# End the steps that still run, and list the results.
end_steps() {
  local group
  for group in "${background[@]}"; do kill -- "-$group" 2>/dev/null || true; done
  wait
  printf '\n== all steps, %d min %d s\n' $((SECONDS / 60)) $((SECONDS % 60))
  if [[ -e $work/results ]]; then cat "$work/results"; fi
}
