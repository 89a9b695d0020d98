#!/bin/bash
# Checks the release in target/dist, which `make release` built with the same ARCHES. Needs root.
set -euo pipefail
cd "$(dirname "$0")/../.."
. packaging/release/common.sh

[ "$(id -u)" -eq 0 ] || die "needs root"
dist=$PWD/target/dist
[ -e "$dist/SHA256SUMS" ] || die "run make release first"
arches=$(architectures)
work=$(mktemp -d -p "$PWD/target" release-test.XXXXXX)
trap 'rm -rf "$work"' EXIT
set -E
trap 'say "FAILED at line $LINENO: $BASH_COMMAND"' ERR

expect() { [ "$1" = "$2" ] || die "FAILED at line ${BASH_LINENO[0]}: expected '$2', found '$1'"; }
has() { grep -qE -- "$2" <<<"$1" || die "FAILED at line ${BASH_LINENO[0]}: no '$2' in: $(head -20 <<<"$1")"; }
# Verifies the signature of the file $1, and prints its trusted comment.
verify() { minisign -V -H -Q -p "$dist/novacron-release.pub" -m "$1"; }
# Checks that the file list $1 has the program $2 with its man page and completions.
has_manual() {
    for path in "bin/$2" "man1/$2.1.gz" "bash-completion/completions/$2" "zsh/.*/_$2" "fish/.*/$2.fish"; do
        has "$1" "/$path\$"
    done
}

check_checksums() {
    expect "$(verify "$dist/SHA256SUMS")" "release=novacron version=$VERSION"
    (cd "$dist" && sha256sum --check --quiet --strict SHA256SUMS)
    expect "$(cut -c67- "$dist/SHA256SUMS" | sort)" "$(find "$dist" -type f ! -name 'SHA256SUMS*' -printf '%P\n' | sort)"
}

check_chart() {
    local chart
    chart=$(tar --extract --to-stdout --file "$dist/novacron-$VERSION.tgz" novacron/Chart.yaml)
    has "$chart" "^version: $VERSION\$"
    has "$chart" "^appVersion: $VERSION\$"
}

check_debs() {
    local package deb
    for package in "${PACKAGES[@]%:*}"; do
        deb=$dist/${package}_$PACKAGE_VERSION-1_$arch.deb
        has "$(verify "$deb")" "^package=$package version=$PACKAGE_VERSION arch=$arch upgrades-from=[0-9.]+\$"
        has "$(dpkg-deb --field "$deb" Depends)" 'libc6 \(>='
        dpkg-deb --extract "$deb" "$dir/debs"
        has "$(readelf --file-header "$dir/debs/usr/bin/$package")" "Machine:.*$machine"
    done
    has "$(dpkg-deb --field "$dist/novacron-agent_"*"_$arch.deb" Depends)" libvirt0
    for package in novacron novacron-agent novacron-controlplane; do
        has_manual "$(dpkg-deb --contents "$dist/${package}_"*"_$arch.deb")" $package
    done
}

check_rpms() {
    local package file rpm=(rpm --root "$dir/rpms" --dbpath /var/lib/rpm)
    "${rpm[@]}" --install --nodeps --noscripts --ignorearch "$dist"/*."$cpu".rpm
    for package in novacron novacron-agent novacron-controlplane; do
        expect "$("${rpm[@]}" --query --queryformat '%{VERSION} %{ARCH}' $package)" "$PACKAGE_VERSION $cpu"
        has_manual "$("${rpm[@]}" --query --list $package)" $package
        cmp {"$dir/rpms","$dir/debs"}/usr/bin/$package
    done
    has "$("${rpm[@]}" --query --requires novacron-agent)" '^libvirt\.so\.0'
    for package in agent controlplane; do
        expect "$("${rpm[@]}" --query --configfiles novacron-$package)" /etc/novacron/$package.toml
        for file in POSTIN PREUN; do
            "${rpm[@]}" --query --queryformat "%{$file}" novacron-$package >"$dir/scriptlet"
            sh -n "$dir/scriptlet"
            has "$(<"$dir/scriptlet")" "systemctl .*novacron-$package.service"
        done
    done
}

check_static_cli() {
    local program=$dir/novacron-$VERSION-linux-$arch/novacron
    tar --extract --directory "$dir" --file "$dist/novacron-$VERSION-linux-$arch.tar.gz"
    has "$(readelf --file-header "$program")" "Machine:.*$machine"
    expect "$(readelf --program-headers --dynamic "$program" | grep -E 'INTERP|NEEDED' || true)" ""
    expect "$("${emulator[@]}" "$program" --version)" "novacron $VERSION"
}

check_image() {
    local image=oci-archive:$dist/novacron-controlplane-$VERSION-$arch.oci.tar:novacron-controlplane:$VERSION
    local root=$dir/image/rootfs program
    expect "$(skopeo inspect --config "$image" | jq -c '[.os, .architecture, .config.User, .config.Entrypoint]')" \
        "[\"linux\",\"$arch\",\"65532:65532\",[\"/usr/bin/novacron-controlplane\"]]"
    skopeo --insecure-policy copy --quiet "$image" "oci:$dir/layout:test"
    umoci unpack --image "$dir/layout:test" "$dir/image"
    expect "$(cd "$root" && find . -path '*bin/*' | sort | xargs)" "./usr/bin/novacron ./usr/bin/novacron-controlplane"
    expect "$(stat -c %u:%g "$root/var/lib/novacron/controlplane")" 65532:65532
    has "$(openssl storeutl -noout -certs "$root/etc/ssl/certs/ca-certificates.crt")" 'Total found: [0-9]{3}'
    # In the image's own root, the programs can load only the image's libraries.
    [ "$arch" = "$NATIVE" ] || cp "$(command -v "qemu-$cpu-static")" "$root/qemu"
    for program in novacron novacron-controlplane; do
        expect "$(chroot --userspec=65532:65532 "$root" ${emulator:+/qemu} /usr/bin/$program --version)" "$program $VERSION"
    done
}

check_sboms() {
    local package
    for package in "${PACKAGES[@]%:*}"; do
        node packaging/release/tools/sbom.mjs --validate "$dist/$package-$VERSION-$arch.cdx.json"
    done
    purls() { jq -r '.components[].purl' "$dist/$1-$VERSION-$arch.cdx.json"; }
    has "$(purls novacron)" ^pkg:cargo/rustls@
    has "$(purls novacron-agent)" ^pkg:cargo/virt@
    has "$(purls novacron-controlplane)" ^pkg:npm/react@
}

# With the bundle as its only source, APT must find every file for an empty system.
check_bundle() {
    local bundle=$dir/novacron-$VERSION-offline-$arch deb
    local sources=(-o "Dir::Etc::SourceList=$dir/bundle.list" -o Dir::Etc::SourceParts=-)
    tar --extract --directory "$dir" --file "$dist/${bundle##*/}.tar"
    for deb in "$dist"/*_"$arch".deb; do verify "$bundle/apt/${deb##*/}" >/dev/null; done
    echo "deb [trusted=yes] copy:$bundle/apt ./" >"$dir/bundle.list"
    private_apt "$arch" "$dir/apt" "${sources[@]}" update
    private_apt "$arch" "$dir/apt" "${sources[@]}" install --download-only --no-install-recommends \
        "${PACKAGES[@]%:*}" libvirt-daemon-system
    rm -r "$bundle" "$dir/apt"
}

check_cluster() {
    [ "$arch" = "$NATIVE" ] || make_sysroot "$arch"
    packaging/release/test-cluster.sh "$dir/debs/usr/bin" "${emulator[@]}"
}

install_node_modules
check_checksums
say "signature and checksums: ok"
check_chart
say "chart: ok"
for arch in $arches; do
    cpu=$(cpu_of "$arch") dir=$work/$arch emulator=() machine=X86-64
    [ "$arch" != arm64 ] || machine=AArch64
    [ "$arch" = "$NATIVE" ] || emulator=("qemu-$cpu-static" -L "$CACHE/sysroot-$arch")
    mkdir "$dir"
    for check in debs rpms static_cli image sboms bundle cluster; do
        "check_$check"
        say "$arch $check: ok"
    done
done
