#!/bin/bash
# Uploads target/dist as a draft GitHub release of the tag at HEAD. Needs GH_TOKEN or `gh auth login`.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

[ -e target/dist/SHA256SUMS.minisig ] || die "cannot publish: run make release first"
! cmp -s target/dist/novacron-release.pub "${THROW_AWAY_KEY%.key}.pub" ||
    die "cannot publish files that are signed with the throw-away key: set SIGNING_KEY"
git tag --points-at HEAD | grep -qxF "v$VERSION" || die "cannot publish: HEAD is not tagged v$VERSION"
git diff --quiet HEAD || die "cannot publish: the working tree has changes"

gh release create "v$VERSION" --draft --verify-tag --title "NovaCron $VERSION" \
    --notes "See docs/CHANGELOG.md for the changes, and docs/how-to/install/artifacts.md to verify the files." \
    target/dist/*
