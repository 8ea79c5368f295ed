#!/bin/sh
# Runs make targets one after the other, each as a stage (tools/stage.sh). A failure stops the later ones only if CI is set.
# The outermost call ends with a summary, whose last line is `N passed, N failed, N skipped`.
#
#   tools/run-parts.sh TARGET...
set -u
tools=$(dirname "$0")

is_outermost=
if [ -z "${TEST_RESULTS:-}" ]; then
    is_outermost=yes
    TEST_RESULTS=$(mktemp) || exit
    export TEST_RESULTS
    trap 'rm -f "$TEST_RESULTS"' EXIT
fi
trap 'exit 130' INT TERM HUP

started=$(date +%s)
status=0
for part; do
    sh "$tools/stage.sh" "$part" "${MAKE:-make}" --no-print-directory "$part" || status=1
    [ "$status" -eq 0 ] || [ -z "${CI:-}" ] || break
done
[ -n "$is_outermost" ] || exit "$status"

lines_of() { sed -n "s/^$1 /${2:-}/p" "$TEST_RESULTS"; }
if [ -n "${CI:-}" ] && [ -n "$(lines_of report)" ] && command -v python3 >/dev/null 2>&1; then
    echo
    lines_of report | tr '\n' '\0' | xargs -0 python3 "$tools/slowest-tests.py"
fi
seconds=$(($(date +%s) - started))
printf '\nTime of each stage:\n%s\n%4dm %02ds  total\n\n' "$(lines_of time)" $((seconds / 60)) $((seconds % 60))
lines_of note 'note: ' | sort -u
lines_of skipped 'skipped '
lines_of failed 'FAILED '
awk '$1 == "count" { passed += $2; failed += $3 } $1 == "skipped" { skipped++ }
    END { printf "%d passed, %d failed, %d skipped\n", passed, failed, skipped }' "$TEST_RESULTS"
exit "$status"
