#!/bin/bash
# Tests the provider with OpenTofu, or `novacron inventory` with Ansible, against a member and a
# host. Needs root or sudo, and for OpenTofu micromamba, unless `tofu` is installed.
#
#   clients/terraform/test/run.sh opentofu PROVIDER
#   clients/terraform/test/run.sh ansible
set -euo pipefail
cd "$(dirname "$0")/../../.."

programs=$(realpath "${NOVACRON_BIN_DIR:-target/debug}")
tofu=$PWD/target/integrations/opentofu ansible=$PWD/target/ansible/python
PATH=$programs:$ansible/bin:$PATH:$tofu/bin:/usr/sbin
if [ "$1" = opentofu ] && ! command -v tofu >/dev/null; then
    command -v micromamba >/dev/null || { echo "put micromamba or tofu on PATH" >&2 && exit 1; }
    micromamba create --yes --quiet --prefix "$tofu" --override-channels -c conda-forge opentofu=1.11
elif [ "$1" = ansible ] && [ ! -x "$ansible/bin/ansible-inventory" ]; then
    python3 -m venv "$ansible"
    "$ansible/bin/pip" install --quiet 'ansible-core==2.19.*'
fi

as_root=()
[ "$(id -u)" -eq 0 ] || as_root=(sudo --)
# The namespaces end every process and remove every interface and mount when the test exits. Their first
# process is a shell, which reaps the QEMU processes.
exec "${as_root[@]}" env PATH="$PATH" unshare --net --pid --mount-proc --kill-child \
    bash -c '"$@"; exit' - python3 -B "clients/terraform/test/test_$1.py" "${@:2}"
