#!/bin/sh
# Runs the programs of a released commit to write its lists/ and stored/.
#
#   tests/compat/write.sh DIRECTORY [INTO]
#
# DIRECTORY is what `tools/build-base.sh COMMIT DIRECTORY` made. INTO is the release's directory, from the top of the
# repository: tests/compat for 2e0ff25, which is the default. It takes a few minutes, and needs etcd and PostgreSQL.
set -eu

directory=${1:?the directory of tools/build-base.sh}
cd "$(dirname "$0")/../.."
cargo programs --bin upgrade
"${CARGO_TARGET_DIR:-target}/debug/upgrade" --old "$directory/debug" --sources "$directory/source" --keep "${2:-tests/compat}"
