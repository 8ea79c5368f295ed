#!/bin/sh
# Runs cluster tests in which every second process is of another version, in both orders: this version first, and the other first.
# The last line counts the tests that were skipped because they need newer behaviour (tests/src/upgrade/newer.rs). The script fails
# if a test fails, or if no test of a group ran.
#
#   tools/test-mixed.sh DIRECTORY GROUP...
#
# DIRECTORY is what tools/build-base.sh made. A group is a file of tests/tests/ or tests/linked/tests/.
# MIXED_JOBS sets the number of concurrent tests.
set -eu

directory=$(cd "${1:?the directory of tools/build-base.sh}" && pwd)
shift
[ $# -gt 0 ] || { echo 'error: no group is named: MIXED="election failover"' >&2; exit 2; }

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
"${CARGO:-cargo}" test --workspace --test system --test system_linked --no-run --message-format=json-render-diagnostics >"$work/built"
for program in system system_linked; do
    ln -s "$(sed -n 's/.*"name":"'$program'".*"executable":"\([^"]*\)".*/\1/p' "$work/built")" "$work/$program"
done
export METASRV_OTHER_BIN_DIR="$directory/debug" METASRV_OTHER_SOURCE="$directory/source" work
orders='this-first other-first'
# Cargo runs the tests in this directory too.
cd tests

# Runs the test $2 of the program $3 in the order $1, and appends "OUTCOME ORDER TEST SECONDS" to the results.
# shellcheck disable=SC2016 # the inner shell expands the variables
run_one='
    if [ "$1" = other-first ]; then export METASRV_OTHER_FIRST=1; else unset METASRV_OTHER_FIRST; fi
    export TEST_NEEDS_NEWER="$work/$1-$2.skipped"
    log=$work/$1-$2.log started=$(date +%s) outcome=passed
    if ! timeout --foreground 300 "$work/$3" --exact "$2" >"$log" 2>&1 || ! grep -q "^test result: ok. 1 passed" "$log"; then
        outcome=FAILED
        cat "$log"
    elif [ -s "$TEST_NEEDS_NEWER" ]; then
        outcome=skipped
    fi
    echo "$outcome $1 $2 $(($(date +%s) - started))s" | tee -a "$work/results"'

: >"$work/results"
for program in system system_linked; do
    "$work/$program" --list --format terse | sed -n "s/: test\$/ $program/p"
done >"$work/tests"
# The tests mostly wait for leases and elections, so six of them fit on two cores.
for group; do
    for order in $orders; do sed -n "s/^$group::/$order &/p" "$work/tests"; done
done | xargs -r -n 3 -P "${MIXED_JOBS:-6}" sh -c "$run_one" sh

wrong=$(
    grep '^FAILED' "$work/results" || true
    for group; do
        for order in $orders; do
            grep -Eq "^(passed|FAILED) $order $group::" "$work/results" || echo "$group ($order): no test ran"
        done
    done
)
find "$work" -name '*.skipped' -exec cat {} + | sort -u
[ -z "$wrong" ] || printf 'error:\n%s\n' "$wrong" >&2
echo "tests beside the other version: $(grep -vc '^skipped' "$work/results") run," \
    "$(grep -c '^skipped' "$work/results") skipped because they need newer behaviour"
[ -z "$wrong" ]
