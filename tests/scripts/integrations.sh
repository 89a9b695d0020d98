#!/bin/bash
# Installs the third-party programs that Debian lacks into target/integrations, then runs its
# arguments with those programs on PATH. Needs micromamba, unless `vault` is already installed.
set -euo pipefail
cd "$(dirname "$0")/../.."

export NOVACRON_INTEGRATIONS=${NOVACRON_INTEGRATIONS:-$PWD/target/integrations}
dir=$NOVACRON_INTEGRATIONS
export PATH=$dir/python/bin:$PATH:$dir/vault/bin:/usr/sbin
mkdir -p "$dir"

if ! command -v vault >/dev/null; then
    if ! command -v micromamba >/dev/null; then
        echo "cannot install Vault: put micromamba or vault on PATH" >&2
        exit 1
    fi
    micromamba create --yes --quiet --prefix "$dir/vault" --override-channels -c conda-forge vault=2.0
fi
if [ ! -d "$dir/node_modules/oidc-provider" ]; then
    npm install --prefix "$dir" --ignore-scripts --no-audit --no-fund oidc-provider@8.8.1
fi
if [ ! -x "$dir/python/bin/schemathesis" ] || [ ! -x "$dir/python/bin/openapi-python-client" ]; then
    python3 -m venv "$dir/python"
    "$dir/python/bin/pip" install --quiet 'schemathesis==4.32.*' 'openapi-python-client==0.29.*'
fi
exec tests/scripts/monitoring.sh "$@"
