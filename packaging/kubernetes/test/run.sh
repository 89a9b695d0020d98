#!/bin/bash
# Tests the Helm chart with a real Kubernetes control plane and the OCI image, but without a kubelet.
# Needs root, umoci and micromamba.
#
#   packaging/kubernetes/test/run.sh [IMAGE.tar]     by default, builds the image from target/debian
set -euo pipefail
cd "$(dirname "$0")/../../.."
. packaging/release/common.sh

[ "$(id -u)" -eq 0 ] || die "cannot test the chart without root"
tools=$PWD/target/kubernetes/tools
if [ ! -x "$tools/bin/helm" ]; then
    command -v micromamba >/dev/null || die "cannot install Helm and Kubernetes: put micromamba on PATH"
    micromamba create --yes --quiet --prefix "$tools" --override-channels -c conda-forge \
        kubernetes-helm=4 kubernetes-server=1.34 kubernetes-client=1.34 etcd
fi

work=$(mktemp -d -p "$PWD/target/kubernetes" run.XXXXXX)
trap 'rm -rf "$work"' EXIT
debs=${DEBS:-target/debian} image=${1:-$work/image.tar}
[ $# -gt 0 ] || packaging/release/build-image.sh "$NATIVE" "$debs" "$image"
mkdir "$work/layout"
tar --extract --file "$image" --directory "$work/layout"
umoci unpack --image "$work/layout:$(umoci list --layout "$work/layout")" "$work/image"
dpkg-deb --extract "$debs"/novacron-agent_*_"$NATIVE".deb "$work/agent"

# The agent would take variables such as NOVACRON_BIN_DIR for its own settings.
unset "${!NOVACRON_@}"
# The namespaces end every process and remove every interface and mount when the test exits.
PATH=$tools/bin:$work/image/rootfs/usr/bin:$work/agent/usr/bin:$PATH \
    unshare --net --pid --mount-proc --kill-child python3 -B packaging/kubernetes/test/scenario.py "$work"
