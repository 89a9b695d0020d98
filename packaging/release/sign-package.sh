#!/bin/bash
# Signs a Debian package with minisign, and writes FILE.minisig.
#
#   packaging/release/sign-package.sh KEY FILE [UPGRADES_FROM]
#
# The signature's trusted comment lets a node check the package before it unpacks it:
#
#   package=novacron-agent version=0.3.0 arch=amd64 upgrades-from=0.2.0
set -euo pipefail

# The oldest version that may upgrade to this one: the first release of the previous minor version.
DEFAULT_UPGRADES_FROM=0.2.0

die() { echo "sign-package: $*" >&2; exit 1; }

[ $# -eq 2 ] || [ $# -eq 3 ] || die "usage: $0 KEY FILE [UPGRADES_FROM]"
key=$1 file=$2 from=${3:-$DEFAULT_UPGRADES_FROM}
[[ $from =~ ^[0-9]+\.[0-9]+\.[0-9]+$ ]] || die "UPGRADES_FROM must be a version such as 0.2.0, not '$from'"
[ -r "$key" ] || die "cannot read the key $key"

package=$(dpkg-deb --field "$file" Package)
arch=$(dpkg-deb --field "$file" Architecture)
version=$(dpkg-deb --field "$file" Version)
# A Debian version is [EPOCH:]UPSTREAM[-REVISION].
version=${version#*:}
version=${version%-*}

minisign -S -s "$key" -m "$file" -t "package=$package version=$version arch=$arch upgrades-from=$from"
