#!/bin/sh
# Runs a selection of tests with nextest, or with `cargo test` if nextest is missing, and reports the count to tools/stage.sh.
#
#   tools/run-tests.sh SELECTION CARGO_ARGUMENT...
#   tools/run-tests.sh --targets      prints the arguments with which Cargo builds the tests of `quick` and no others
#
# SELECTION is one of:
#
#   a profile of .config/nextest.toml   the tests of its default-filter
#   plain                               whatever the arguments select, always with `cargo test`: for doc tests
#
# NEXTEST=no uses `cargo test` although nextest is installed.
set -u
cargo=${CARGO:-cargo}
cores=$(nproc)

# Appends its input to the results, if there is a file for them.
record() { cat >>"${TEST_RESULTS:-/dev/null}"; }

# Runs a command that prints the output of Rust's test harness, and records its counts and failures.
run_counted() {
    output=$(mktemp -d) || exit
    trap 'rm -rf "$output"' EXIT
    { "$@"; echo $? >"$output/status"; } | tee "$output/log"
    awk '/^test result: / { print "count", $4, $6 } /^test .* \.\.\. FAILED$/ { sub(/^test/, "failed"); sub(/ \.\.\. FAILED$/, ""); print }' \
        "$output/log" | record
    exit "$(cat "$output/status")"
}

# `cargo test` calls this script as the runner of each test program, to apply nextest's filter.
if [ "${1:-}" = --runner ]; then
    program=$2
    binary=$(basename "$program" | sed 's/-[0-9a-f]*$//')
    [ "$binary" = "$(echo "$CARGO_PKG_NAME" | tr - _)" ] && is_lib=1 || is_lib=0
    condition=$(printf '%s\n' "$TEST_FILTER" | sed -E 's#(package|binary|test)\((/[^/]*/)\)#(\1 ~ \2)#g; s/kind\(lib\)/is_lib/g; s/ and / \&\& /g; s/ or / || /g; s/not /!/g')
    listed=$("$program" --list --format terse) || exit
    names=$(printf '%s\n' "$listed" |
        awk -v package="$CARGO_PKG_NAME" -v binary="$binary" -v is_lib="$is_lib" "sub(/: test\$/, \"\") { test = \$0; if ($condition) print }") || exit
    [ -n "$names" ] || exit 0
    # The harness knows no weights, so every test gets a core.
    # shellcheck disable=SC2086 # one argument for each name
    run_counted "$program" --test-threads "${RUST_TEST_THREADS:-$cores}" --exact $names
fi

selection=${1:?usage: tools/run-tests.sh SELECTION CARGO_ARGUMENT...}
shift
[ "$selection" != plain ] || run_counted "$cargo" test --no-fail-fast "$@"

top=$(cd "$(dirname "$0")/.." && pwd)
# Prints the default-filter of a profile on one line.
filter_of() {
    awk -v header="[profile.$1]" '/^\[/ { is_profile = $0 == header } /^\047\047\047$/ { is_filter = 0 } is_filter { printf " %s", $0; found = 1 }
        is_profile && /^default-filter = / { is_filter = 1 } END { exit !found }' "$top/.config/nextest.toml" ||
        { echo "error: .config/nextest.toml has no profile $1 with a default-filter" >&2; exit 2; }
}
if [ "$selection" = --targets ]; then
    list_of() { filter_of quick | grep -o "$1(/^([^)]*" | head -n1 | sed "s/.*(/|/; s/|/ $2 /g"; }
    echo "--workspace$(list_of package --exclude) --lib$(list_of binary --test) --test system_quick --test system_linked"
    exit
fi
filter=$(filter_of "$selection") || exit

if [ "${NEXTEST:-}" = no ] || ! "$cargo" nextest --version >/dev/null 2>&1; then
    echo 'note the tests ran without cargo-nextest, which runs more of them at a time' | record
    TEST_FILTER=$filter exec "$cargo" test --no-fail-fast \
        --config "target.'cfg(all())'.runner = ['sh', '$top/tools/run-tests.sh', '--runner']" "$@"
fi

# nextest keeps its reports in the checkout, whatever CARGO_TARGET_DIR says.
report=$top/target/nextest/$selection/junit.xml
rm -f "$report"
# Three slots for each core: see .config/nextest.toml.
"$cargo" nextest run --profile "$selection" -E "$filter" --test-threads "${NEXTEST_TEST_THREADS:-$((3 * (cores < 16 ? cores : 16)))}" "$@"
status=$?
[ ! -f "$report" ] || {
    echo "report $report"
    awk -F'"' '/<testcase / { tests++; name = $2 } /<(failure|error)[ >\/]/ { failed++; print "failed", name }
        END { print "count", tests - failed, failed + 0 }' "$report"
} | record
exit "$status"
