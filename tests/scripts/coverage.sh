#!/bin/bash
# Runs the Rust tests of `make test` with coverage instrumentation, which includes the daemons that
# they start. Writes lcov.info and html/ to target/coverage. The argument selects tests by name.
set -euo pipefail
cd "$(dirname "$0")/../.."

out=$PWD/target/coverage
# A separate directory keeps the instrumented programs out of other builds.
export CARGO_TARGET_DIR=$out/build
environment=$(cargo llvm-cov show-env --sh)
eval "$environment"
cargo llvm-cov clean --workspace

# Any argument, even an empty one, leaves out the dashboard's tests.
tests/scripts/test.sh "${1:-}"

cargo llvm-cov report --lcov --output-path "$out/lcov.info"
cargo llvm-cov report --html --output-dir "$out"
cargo llvm-cov report | tail -n 1
