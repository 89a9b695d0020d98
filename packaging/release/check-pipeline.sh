#!/bin/bash
# Lints the workflows and the release scripts, and tests the scripts in tools. Debian lacks actionlint,
# so it comes from conda-forge unless it is on PATH.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

PATH=$PATH:$CACHE/actionlint/bin
if ! command -v actionlint >/dev/null; then
    command -v micromamba >/dev/null || die "cannot install actionlint: put micromamba or actionlint on PATH"
    micromamba create --yes --quiet --prefix "$CACHE/actionlint" --override-channels -c conda-forge actionlint
fi
actionlint .github/workflows/*.yml
if grep -n 'run:' .github/workflows/*.yml | grep -vE 'run: make [^;&|]*$'; then
    die "a workflow may only run make, so that every step can be repeated locally"
fi
shellcheck --external-sources packaging/release/*.sh packaging/build-debs.sh
install_node_modules
node --test packaging/release/tools/*.test.mjs
