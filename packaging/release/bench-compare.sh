#!/bin/bash
# Runs benchmarks of the previous release and of the working tree in turn, and compares the results.
#
#   BASE=REVISION   the revision to compare with
#   BENCH=fleet     the benchmarks, as in `make bench NAME=fleet QUICK=1`
#   RUNS=3          runs of each revision
#   TOLERANCE=25    allowed regression, in percent
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

base=${BASE:-$(previous_release)}
if [ -z "$base" ]; then
    say "there is no earlier release tag, so there is nothing to compare"
    exit
fi
commit=$(git rev-parse --quiet --verify "$base^{commit}") || die "unknown revision $base"
[ -z "${CARGO_TARGET_DIR:-}" ] || die "cannot build two revisions in one directory: unset CARGO_TARGET_DIR"
install_node_modules

results=target/bench-compare/results
declare -A trees=([old]=target/bench-compare/$commit [new]=.)
rm -rf $results
mkdir -p $results/{old,new} "${trees[old]}"
git archive "$commit" | tar --extract --directory "${trees[old]}"

# Alternating spreads changes in the machine's speed over both revisions.
for run in $(seq "${RUNS:-3}"); do
    for bench in ${BENCH:-fleet}; do
        for side in old new; do
            file=${trees[$side]}/target/bench/$bench.jsonl
            rm -f "$file"
            make --no-print-directory --directory "${trees[$side]}" "bench-$bench" QUICK=1
            cp "$file" "$results/$side/$bench-$run.jsonl"
        done
    done
done
node packaging/release/tools/bench-compare.mjs $results/old $results/new "${TOLERANCE:-25}"
