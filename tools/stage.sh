#!/bin/sh
# Runs a command, prints how long it took, and exits with its status.
# If STAGE_TIMES names a file, the line is also appended there: .ci/run prints that file as its summary.
#
#   tools/stage.sh NAME COMMAND [ARGUMENT...]
set -u

[ $# -ge 2 ] || { echo 'usage: tools/stage.sh NAME COMMAND [ARGUMENT...]' >&2; exit 2; }
name=$1
shift

started=$(date +%s)
"$@"
status=$?
seconds=$(($(date +%s) - started))

[ "$status" -eq 0 ] || name="$name (FAILED with status $status)"
line=$(printf '%4dm %02ds  %s' $((seconds / 60)) $((seconds % 60)) "$name")
echo "stage $line"
[ -z "${STAGE_TIMES:-}" ] || echo "$line" >>"$STAGE_TIMES"
exit "$status"
