#!/bin/bash
# Checks the golden encodings and the OpenAPI document against the previous release, or against BASE.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

base=${BASE:-$(previous_release)}
if [ -z "$base" ]; then
    say "there is no earlier release, so there is nothing to compare"
    exit
fi
git rev-parse --quiet --verify "$base^{commit}" >/dev/null || die "unknown revision $base"
install_node_modules
node packaging/release/tools/compatibility.mjs "$base"
