#!/bin/bash
# Builds the workspace and runs its tests, except those in modules named `long` or `integrations`.
# Arguments go to the test harness; without any, the dashboard's tests run too.
# The last line of output is the total count.
#
# Uses `cargo test` because end-to-end tests share fleets within one process.
set -euo pipefail
cd "$(dirname "$0")/../.."

CARGO=${CARGO:-cargo}
export NOVACRON_BIN_DIR=${CARGO_TARGET_DIR:-$PWD/target}/debug
# Many tests mostly wait for timers or other processes.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-$(($(nproc) * 2))}
# A fixed seed makes property tests reproducible. `make test SUITE=long` uses random seeds.
export PROPTEST_RNG_SEED=${PROPTEST_RNG_SEED:-1}

"$CARGO" build --locked --workspace --bins --tests

log=$(mktemp)
trap 'rm -f "$log"' EXIT
status=0
"$CARGO" test --config "target.'cfg(unix)'.runner = ['$PWD/tests/scripts/runner.sh']" \
    --locked --workspace --tests --no-fail-fast -- --skip long:: --skip integrations:: "$@" 2>&1 |
    tee "$log" || status=$?
if [ $# -eq 0 ]; then
    NO_COLOR=1 make --no-print-directory suite-dashboard 2>&1 | tee -a "$log" || status=$?
fi
# Vitest prints "Tests  1 failed | 12 passed", and Playwright one line for each of the two counts.
# Each test binary prints one line such as "test result: ok. 12 passed; 0 failed; ...".
awk -v status="$status" '
    /^test result:/ { passed += $4; failed += $6 }
    /^ +(Tests +)?[0-9]+ (passed|failed)/ {
        for (i = 2; i <= NF; i++) {
            if ($i == "passed") passed += $(i - 1)
            if ($i == "failed") failed += $(i - 1)
        }
    }
    END {
        if (status != 0 && failed == 0) print "a test binary exited before reporting its results"
        printf "%d passed, %d failed\n", passed, failed
    }' "$log"
exit "$status"
