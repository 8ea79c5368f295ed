#!/bin/sh
# Handles a step that lacks a tool, by the rule of tests/src/skip.rs: fails in CI, and records the skip elsewhere.
#
#   tools/skip.sh STEP REASON
set -eu

line="${1:?a step}: ${2:?a reason}"
if [ -n "${CI:-}" ]; then
    echo "error: a step may not be skipped in CI: $line" >&2
    exit 1
fi
echo "skipped $line" >&2
[ -z "${TEST_SKIPPED:-}" ] || echo "$line" >>"$TEST_SKIPPED"
