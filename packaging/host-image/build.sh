#!/bin/bash
# Builds the host image into target/host-image/out. Needs root.
#
#   PACKAGES=DIR          takes NovaCron's packages from DIR instead of target/debian
#   MIRROR=URL            the Debian archive for the build and for the hosts' updates; by default this machine's
#   SECURITY_MIRROR=URL   the same for security updates
set -euo pipefail
[ "$(id -u)" = 0 ] || exec sudo --preserve-env=PACKAGES,MIRROR,SECURITY_MIRROR "$0" "$@"
cd "$(dirname "$0")/../.."
export PATH=$PATH:/usr/sbin PYTHONDONTWRITEBYTECODE=1
work=$PWD/target/host-image tools=$PWD/target/host-image/tools

# shellcheck disable=SC2016 # apt expands the field
archive() { apt-get indextargets --format '$(REPO_URI)' "Label: $1" | sed -n 1p; }
mirror=${MIRROR:-$(archive Debian)} security=${SECURITY_MIRROR:-$(archive Debian-Security)}
if [ -z "$mirror" ] || [ -z "$security" ]; then
    echo "cannot build the host image: apt knows no mirror; run apt-get update, or set MIRROR and SECURITY_MIRROR" >&2
    exit 1
fi

# Debian 12 has too old a mkosi and systemd, so the tools come from Debian 13 on every machine. Renewing them
# weekly also drops mkosi's cache, which would keep security updates out of the image.
if [ ! -e "$tools.stamp" ] || [ -n "$(find "$tools.stamp" -mtime +7)" ]; then
    echo "installing mkosi" >&2
    rm -rf --one-file-system "$work"
    mkdir -p "$work"
    mmdebstrap --variant=apt --aptopt='Acquire::Check-Valid-Until "false"' --include=mkosi,reprepro,ca-certificates \
        trixie "$tools" "$mirror" >"$tools.log" 2>&1 || { tail -n 20 "$tools.log" >&2; exit 1; }
    touch "$tools.stamp"
fi

packages=("${PACKAGES:-target/debian}"/novacron{,-agent,-controlplane,-updater}_*_amd64.deb)
inputs=$({ echo "$mirror $security"; find packaging/host-image "${packages[@]}" -type f -exec sha256sum {} + | sort; } | sha256sum)
if [ "$inputs" = "$(cat "$work/inputs" 2>/dev/null)" ] && [ -e "$work/out/novacron-host.img" ]; then
    find "$work/out" -type f | sort
    exit
fi

rm -rf "$work"/{inputs,packages}
mkdir -p "$work"/{packages,cache,out,python,apt/etc/apt/sources.list.d}
# This replaces mkosi's own list, which has source packages and debug symbols that few mirrors carry.
stanza() {
    printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: main non-free-firmware\nSigned-By: %s\n\n' "$@" \
        /usr/share/keyrings/debian-archive-keyring.gpg
}
{ stanza "$mirror" "trixie trixie-updates"; stanza "$security" trixie-security; } >"$work/apt/etc/apt/sources.list.d/mkosi.sources"
cp "${packages[@]}" "$work/packages"
# Only mkosi itself, because the other modules there are compiled for another Python.
ln -sfn "$tools/usr/lib/python3/dist-packages/mkosi" "$work/python/mkosi"
echo "building the host image; the log is $work/build.log" >&2
PYTHONPATH=$work/python /usr/bin/python3 -m mkosi --directory packaging/host-image --tools-tree "$tools" \
    --sandbox-tree "$work/apt" --extra-tree "$work/apt" \
    --volatile-package-directory "$work/packages" --cache-directory "$work/cache" --package-cache-dir "$work/cache" \
    --workspace-directory "$work/workspace" --output-directory "$work/out" --force build >"$work/build.log" 2>&1 ||
    { tail -n 30 "$work/build.log" >&2; exit 1; }
rm -rf "$work"/out/system*
echo "$inputs" >"$work/inputs"
find "$work/out" -type f | sort
