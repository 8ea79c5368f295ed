#!/bin/sh
# Runs a command as one stage of a test run, prints how long it took, and exits with its status.
#
#   tools/stage.sh NAME COMMAND [ARGUMENT...]
#
# If TEST_RESULTS names a file, the stage appends its results there, for the summary of tools/run-parts.sh. Each is one line:
#
#   count PASSED FAILED     skipped NAME: REASON     failed NAME     time TEXT     note TEXT     report JUNIT_FILE
#
# The command gets its own TEST_RESULTS and TEST_SKIPPED, so stages can be nested. A command that reports no count is one check.
# If NAME contains `build` or `install`, the stage only prepares checks, and counts only if it fails.
set -u

[ $# -ge 2 ] || { echo 'usage: tools/stage.sh NAME COMMAND [ARGUMENT...]' >&2; exit 2; }
name=$1
shift

own=$(mktemp -d) || exit
trap 'rm -rf "$own"' EXIT
trap 'exit 130' INT TERM HUP
touch "$own/results" "$own/skipped"

started=$(date +%s)
TEST_RESULTS=$own/results TEST_SKIPPED=$own/skipped "$@"
status=$?
seconds=$(($(date +%s) - started))

label=$name
[ "$status" -eq 0 ] || label="$name (FAILED with status $status)"
line=$(printf '%4dm %02ds  %s' $((seconds / 60)) $((seconds % 60)) "$label")
echo "stage $line"

[ -z "${TEST_RESULTS:-}" ] || NAME=$name LINE=$line awk -v status="$status" '
    # A test may record several missing tools. The test runner saw it pass.
    FILENAME ~ /skipped$/ { split($0, parts, ": "); if (!seen[parts[1]]++) { skipped++; print "skipped " $0 }; next }
    $1 == "count" { has_count = 1; passed += $2; failed += $3; next }
    $1 == "time" { sub(/s  /, "s    ") }
    { lines = lines $0 "\n" }
    END {
        name = ENVIRON["NAME"]
        printf "time %s\n%s", ENVIRON["LINE"], lines
        if (status != 0 && !failed) { failed = 1; print "failed " name }
        if (status == 0 && !has_count && name !~ /build|install/) passed = 1
        if (passed || failed || has_count) print "count", (passed > skipped ? passed - skipped : 0), failed + 0
    }' "$own/results" "$own/skipped" >>"$TEST_RESULTS"
exit "$status"
