#!/bin/sh
# Fails if a program contains a switch of the Cargo features `mutations` or `failpoints`, which can disable safety rules.
#
#   tools/check-shipped.sh PROGRAM...
set -eu

: "${1:?a program}"
status=0
for program; do
    [ -f "$program" ] || { echo "error: there is no program $program" >&2; exit 1; }
    for switch in METASRV_WITHOUT fenced-write write-without-right POINT=ACTIONS; do
        if grep -qaF "$switch" "$program"; then
            echo "error: $program is a test build: it contains $switch. Build it with cargo build --release" >&2
            status=1
        fi
    done
done
exit "$status"
