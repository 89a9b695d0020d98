#!/bin/bash
# Runs a suite of tests/suites.mk, or all of them. A full run of a suite writes one line to
# target/suites/NAME: the commit, `pass` or `fail`, and the seconds.
set -euo pipefail
cd "$(dirname "$0")/../.."

known=$(sed -n 's/^suite-\([a-z-]*\):.*/\1/p' tests/suites.mk)
if [ "$1" = all ]; then
    # The default and long suites include the dashboard's tests.
    suites=$(grep -vx dashboard <<<"$known")
elif ! suites=$(grep -xF -- "$1" <<<"$known"); then
    echo "unknown suite '$1': use all, ${known//$'\n'/, }" >&2
    exit 2
fi

# These settings run a part of a suite, or test something other than this checkout. Make exports
# only those that the user gave.
partial=$(printenv FILTER RELEASES ARCHES SEED SEEDS CLIENTS FAULTS FEDERATION BUG ROUNDS MINUTES REVISION \
    PACKAGES PROFILE PREBUILT NOVACRON_BIN_DIR || true)
commit=$(git describe --always --dirty --abbrev=40 --exclude '*' 2>/dev/null || echo unknown)
mkdir -p target/suites
status=0 summary=
for suite in $suites; do
    start=$EPOCHSECONDS result=pass
    # An interrupted run must not leave an earlier result behind.
    [ -n "$partial" ] || rm -f "target/suites/$suite"
    make --no-print-directory "suite-$suite" || result=fail status=1
    seconds=$((EPOCHSECONDS - start))
    [ -n "$partial" ] || echo "$commit $result $seconds" >"target/suites/$suite"
    summary+=$(printf '%-14s %s %6d s' "$suite" $result $seconds)$'\n'
done
[ "$1" != all ] || printf '%s' "$summary"
exit $status
