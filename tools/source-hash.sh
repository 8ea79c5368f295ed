#!/bin/sh
# Prints a number that changes with every change to the Rust sources. Sampled tests and .ci/run use it to pick their seeds,
# cases and deep suite, so that a local run predicts the run in CI.
set -eu
cd "$(dirname "$0")/.."

find . \( -name target -o -name '.?*' \) -prune -o -type f \( -name '*.rs' -o -name '*.proto' -o -name Cargo.lock \) -print |
    LC_ALL=C sort | tr '\n' '\0' | xargs -0 cat | cksum | cut -d' ' -f1
