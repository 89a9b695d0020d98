#!/bin/bash
# Builds and signs all files of a release into target/dist. docs/releasing.md lists them.
#
#   SIGNING_KEY=FILE       the minisign secret key; SIGNING_KEY_TEXT may hold its content instead
#   ARCHES=amd64           the architectures; the native one is always included
#   NOVACRON_BIN_DIR=DIR   takes the programs from DIR/ARCHITECTURE, as build-programs.sh writes them
#   PROFILE=dev            makes debug builds, and compresses less
#   UPGRADES_FROM=VERSION  see sign-package.sh
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh
umask 022

# The build machine decides which glibc and libvirt the programs need.
grep -qx VERSION_CODENAME=bookworm /etc/os-release || die "cannot build a release here: use Debian 12"
arches=$(architectures)
mkdir -p "$CACHE"
work=$(mktemp -d -p "$PWD/target" release.XXXXXX)
trap 'rm -rf "$work"' EXIT
out=$work/dist
mkdir "$out"

select_key() {
    key=${SIGNING_KEY:-}
    if [ -n "${SIGNING_KEY_TEXT:-}" ]; then
        key=$work/signing.key
        echo "$SIGNING_KEY_TEXT" >"$key"
        unset SIGNING_KEY_TEXT
    elif [ -z "$key" ]; then
        key=$THROW_AWAY_KEY
        [ -e "$key" ] || minisign -G -W -f -s "$key" -p "${key%.key}.pub" >/dev/null
    fi
    minisign -R -s "$key" -p "$out/novacron-release.pub" || die "cannot use the signing key $key"
}

build_rpms() {
    rpmbuild -bb --quiet --target "$cpu-linux" --define "_topdir $work/rpm" --define "_rpmdir $out" \
        --define "_dbpath $work/rpm/db" --define '_buildhost localhost' \
        --define '_build_name_fmt %%{NAME}-%%{VERSION}-%%{RELEASE}.%%{ARCH}.rpm' \
        --define "release_version $PACKAGE_VERSION" --define "debs $out" --define "debian_arch $arch" \
        packaging/release/novacron.spec
}

# Packs the directory $1 of $work into the file $2, whose suffix selects the compression.
pack() { tar --create --auto-compress --sort=name --owner=0 --group=0 --file "$2" --directory "$work" "$1"; }

build_static_cli() {
    local name=novacron-$VERSION-linux-$arch
    mkdir "$work/$name"
    "$cpu-linux-gnu-strip" -o "$work/$name/novacron" "$programs/$arch/novacron-static"
    cp -r target/manual/novacron/* LICENSES/* "$work/$name"
    pack "$name" "$out/$name.tar.gz"
}

# A chart archive is a tar file of a directory with the chart's name, so this needs no Helm.
build_chart() {
    cp -r packaging/kubernetes/chart "$work/novacron"
    pack novacron "$out/novacron-$VERSION.tgz"
}

build_ansible() {
    local name=novacron-$VERSION-ansible
    mkdir "$work/$name"
    cp -r packaging/ansible/{inventory.example.yml,roles,site.yml} "$work/$name"
    pack "$name" "$out/$name.tar.gz"
}

# The bundle has this architecture's files, the documentation, and an APT repository with every
# Debian package that a member or host needs.
build_bundle() {
    local name=novacron-$VERSION-offline-$arch qemu=(qemu-system-x86 ovmf)
    local dir=$work/$name
    [ "$arch" != arm64 ] || qemu=(qemu-system-arm qemu-efi-aarch64)
    download_debs "$arch" "$dir/apt" "$out"/*_"$arch".deb "${qemu[@]}" ca-certificates dbus \
        libvirt-daemon-system minisign openssh-client swtpm-tools systemd-sysv
    # APT writes the colon of an epoch as %3a, which it would then decode when reading the repository.
    for file in "$dir"/apt/*%3a*; do mv "$file" "${file/_+([0-9])%3a/_}"; done
    cp "$out"/*_"$arch".deb{,.minisig} "$dir/apt"
    (cd "$dir/apt" && apt-ftparchive packages . >Packages)
    cp "$out"/*."$cpu".rpm "$out"/*-"$arch".{tar.gz,oci.tar,cdx.json} "$out/novacron-release.pub" "$dir"
    cp "$out/novacron-$VERSION"{.tgz,-ansible.tar.gz} "$dir"
    cp -r docs "$dir"
    pack "$name" "$out/$name.tar"
    rm -r "$dir"
}

shopt -s extglob
select_key
programs=${NOVACRON_BIN_DIR:-}
if [ -z "$programs" ]; then
    packaging/release/build-programs.sh
    programs=target/programs
fi
for arch in $arches; do
    for program in "${PACKAGES[@]%:*}" novacron-static; do
        [ -x "$programs/$arch/$program" ] || die "cannot release for $arch: $programs/$arch/$program is missing"
    done
done
install_node_modules
build_chart
build_ansible

for arch in $arches; do
    cpu=$(cpu_of "$arch")
    say "$arch: packages"
    ARCH=$arch OUT=$out NOVACRON_BIN_DIR=$programs/$arch SMALL=1 packaging/build-debs.sh >/dev/null
    for deb in "$out"/*_"$arch".deb; do
        packaging/release/sign-package.sh "$key" "$deb" "${UPGRADES_FROM:-}"
    done
    build_rpms
    say "$arch: static CLI, image and SBOMs"
    build_static_cli
    packaging/release/build-image.sh "$arch" "$out" "$out/novacron-controlplane-$VERSION-$arch.oci.tar"
    for entry in "${PACKAGES[@]}"; do
        node packaging/release/tools/sbom.mjs "${entry#*:}" "$cpu-unknown-linux-gnu" \
            >"$out/${entry%:*}-$VERSION-$arch.cdx.json"
    done
    say "$arch: offline bundle"
    build_bundle
done

(cd "$out" && sha256sum -- * >"$work/SHA256SUMS")
mv "$work/SHA256SUMS" "$out"
minisign -S -s "$key" -m "$out/SHA256SUMS" -t "release=novacron version=$VERSION"
rm -rf target/dist
mv "$out" target/dist
ls -lh target/dist
if [ "$key" = "$THROW_AWAY_KEY" ]; then
    say "SIGNED WITH A THROW-AWAY KEY, $key. Do not publish these files. Set SIGNING_KEY for a real release."
fi
