#!/bin/sh
# Installs the missing Debian packages and Cargo tools that NovaCron needs.
#
#   packaging/setup.sh build      compiler, pkg-config, libvirt's headers
#   packaging/setup.sh lab        libvirt, QEMU and the tools that the demo and the tests drive
#   packaging/setup.sh test       test-only tools: Open vSwitch, fincore
#   packaging/setup.sh dashboard  nothing: checks the version of Node.js
#   packaging/setup.sh browser    Chromium, fonts, and tools that build the boot disk of the browser tests
#   packaging/setup.sh check      systemd-analyze, rustfmt, clippy, cargo-deny
#   packaging/setup.sh package    cargo-deb
#   packaging/setup.sh release    cross compilers, and tools that build and verify the release files
#   packaging/setup.sh publish    GitHub's CLI
#   packaging/setup.sh pipeline   ShellCheck
#   packaging/setup.sh coverage   cargo-llvm-cov
#   packaging/setup.sh fuzz       a C++ compiler, for the fuzzer's own library
#   packaging/setup.sh debian     tools that build a Debian guest image
#   packaging/setup.sh kubernetes tools that build, unpack and run the image for the Helm chart's test
#   packaging/setup.sh ansible    SSH and Python, for the Ansible role's test
#   packaging/setup.sh terraform  protoc, for building the Terraform provider
#   packaging/setup.sh automation tools for the tests with OpenTofu and Ansible's inventory
#   packaging/setup.sh hosts      tools that install and run stock hosts, and their storage servers
#   packaging/setup.sh host-image mmdebstrap, which installs mkosi from Debian 13
#   packaging/setup.sh versions   mmdebstrap, which installs other releases of libvirt and QEMU
#   packaging/setup.sh fio        fio, for the disk benchmark
#   packaging/setup.sh hbal       Ganeti's balancer, for the scheduler's benchmark
#   packaging/setup.sh backup-peers   restic and borg, for the backup benchmark
#   packaging/setup.sh integrations   pebble, and the installers of other third-party test programs
#
# Accepts several modes at once. Idempotent.
set -eu

BUILD="gcc libc6-dev make libnbd-dev libvirt-dev pkg-config"
LAB="libvirt-daemon libvirt-daemon-system libvirt-daemon-driver-qemu libvirt-clients
     qemu-system-x86 qemu-utils ovmf swtpm-tools virtinst dnsmasq-base nftables conntrack
     wireguard-tools wireguard-go busybox-static cpio gzip iproute2 util-linux procps
     libguestfs0"
TEST="curl e2fsprogs fdisk git gpg gpg-agent tpm2-tools mtools ntfs-3g python3-venv xfsprogs
      bzip2 xz-utils zip zstd openssh-client openvswitch-switch util-linux-extra age dpkg-repack libfaketime fakeroot minisign
      ipmitool nut-client nut-server openipmi openssl slapd ldap-utils squid-openssl
      openssh-server syslinux"
STORAGE_SERVERS="nfs-ganesha nfs-ganesha-vfs ceph-common ceph-mgr ceph-mon ceph-osd"
HOSTS="$STORAGE_SERVERS dpkg-dev ipxe minisign mmdebstrap mtools nbdkit nut-server openipmi openssh-client python3-pytest squid-openssl syslinux tgt"
INTEGRATIONS="$STORAGE_SERVERS qemu-block-extra fence-agents lvm2 pebble rsyslog samba-ad-dc samba-ad-provision
              golang-go golang-github-vmware-govmomi-dev virt-v2v mmdebstrap grub-pc-bin"
BROWSER_TESTS="fonts-dejavu-core mtools syslinux"
CHECK="systemd"
PACKAGE="dpkg-dev"
RELEASE="apt-utils iproute2 jq minisign openssl qemu-user-static rpm skopeo umoci"
FUZZ="g++"
DEBIAN="debootstrap e2fsprogs fdisk grub-pc-bin systemd-container"

say() { printf 'setup: %s\n' "$*" >&2; }
die() { say "$*"; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }

# Runs a command as root, through sudo if necessary.
as_root() {
    if [ "$(id -u)" -eq 0 ]; then
        "$@"
    elif have sudo; then
        sudo -- "$@"
    else
        die "needs root to install packages, and there is no sudo: run 'packaging/setup.sh $MODES' as root"
    fi
}

# apt-get, silent unless it fails.
apt() {
    log=$(mktemp)
    if as_root env DEBIAN_FRONTEND=noninteractive apt-get -q \
        -o Dpkg::Use-Pty=0 -o Acquire::Retries=3 "$@" >"$log" 2>&1; then
        rm -f "$log"
        return 0
    fi
    tail -n 20 "$log" >&2
    rm -f "$log"
    return 1
}

# Before QEMU 9.0, emulated guests lose writes during live migration. Installs a newer QEMU from
# backports if there is one, without changing the system's APT sources. The argument is a further
# package that must have QEMU's version.
install_newer_qemu() {
    offered=$(apt-cache policy "${1:-qemu-system-x86}" | awk '/Candidate:/ { print $2 }')
    if dpkg --compare-versions "$offered" ge 1:9.0; then return 0; fi
    release=$(. /etc/os-release && echo "${VERSION_CODENAME:-}")
    mirror=$(apt-get indextargets --format '$(REPO_URI)' "Created-By: Packages" \
        "Codename: $release" "Component: main" | head -n 1)
    sources=$(mktemp -d)
    chmod 755 "$sources"
    cp /etc/apt/sources.list.d/* "$sources" 2>/dev/null || true
    echo "deb $mirror $release-backports main" >"$sources/backports.list"
    {
        apt -o "Dir::Etc::SourceParts=$sources" update &&
            apt -o "Dir::Etc::SourceParts=$sources" install -y --no-install-recommends \
                -t "$release-backports" qemu-system-x86 qemu-utils "$@"
    } || say "no newer QEMU in $release-backports: emulated guests will be paused while they migrate"
    rm -rf "$sources"
}

is_installed() {
    [ "$(dpkg-query -W -f '${db:Status-Status}' "$1" 2>/dev/null || true)" = installed ]
}

# On systems without dpkg, only checks that the tools exist.
require_tools() {
    have cc || die "no C compiler: install gcc"
    have pkg-config || die "no pkg-config: install it"
    pkg-config --exists libvirt || die "libvirt's headers are missing: install libvirt-devel"
    pkg-config --exists libnbd || die "libnbd is missing: install libnbd-devel"
    case " $MODES " in
    *" lab "*)
        for tool in libvirtd virsh qemu-system-x86_64 qemu-img busybox cpio ip nsenter unshare; do
            have "$tool" || die "$tool is missing: install it with this system's package manager"
        done
        ;;
    esac
}

install_packages() {
    if ! have apt-get || ! have dpkg-query; then
        require_tools
        return
    fi
    # The second pass reinstalls packages that a backport removed because of a conflict.
    for _ in 1 2; do
        missing=
        for package in "$@"; do
            is_installed "$package" || missing="$missing $package"
        done
        [ -n "$missing" ] || return 0
        # shellcheck disable=SC2086
        say "installing" $missing
        apt update || say "could not refresh the package lists; using the cached lists"
        case "$missing" in
        *qemu-block-extra*) install_newer_qemu qemu-block-extra ;;
        *qemu*) install_newer_qemu ;;
        esac
        # shellcheck disable=SC2086 # a list of words on purpose
        apt install -y --no-install-recommends $missing || die "could not install:$missing"
    done
}

# Installs conda-forge's build of a cargo tool. Fails without micromamba.
install_from_conda() {
    cargo_home=${CARGO_HOME:-$HOME/.cargo}
    have micromamba &&
        micromamba create --yes --quiet --prefix "$cargo_home/conda/$1" --override-channels -c conda-forge "$1" >&2 &&
        mkdir -p "$cargo_home/bin" && ln -sf "$cargo_home/conda/$1/bin/$1" "$cargo_home/bin/$1"
}

# Installs a cargo tool without optimisation: built once, run for a second at a time.
install_cargo_tool() {
    have "$1" && return 0
    [ -x "${CARGO_HOME:-$HOME/.cargo}/bin/$1" ] && return 0
    [ "$1" = cargo-deny ] && install_from_conda "$1" && return 0
    say "building $1 (a few minutes)"
    CARGO_PROFILE_RELEASE_OPT_LEVEL=0 CARGO_PROFILE_RELEASE_LTO=false \
        cargo install --quiet --locked "$1" >&2
}

install_rust_components() {
    for component in rustfmt clippy; do
        tool=cargo-fmt
        [ "$component" = clippy ] && tool=cargo-clippy
        have "$tool" && continue
        have rustup || die "$component is missing and there is no rustup to install it with"
        rustup component add "$component" >&2
    done
}

require_rust() {
    have cargo || die "no Rust toolchain: install one from https://rustup.rs, then try again"
}

require_node() {
    have npm && node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)' ||
        die "needs Node.js 26 or later with npm, which is newer than Debian's: install it from https://nodejs.org, then try again"
}

MODES="${*:-build lab}"
packages=
for mode in $MODES; do
    case "$mode" in
    build) packages="$packages $BUILD" ;;
    lab) packages="$packages $LAB" ;;
    test) packages="$packages $TEST" ;;
    browser)
        packages="$packages $BROWSER_TESTS"
        have "${CHROMIUM:-/usr/bin/chromium-headless-shell}" || packages="$packages chromium-headless-shell"
        ;;
    check) packages="$packages $CHECK" ;;
    package) packages="$packages $PACKAGE" ;;
    release)
        case $(uname -m) in
        aarch64) packages="$packages $RELEASE gcc-x86-64-linux-gnu libc6-dev-amd64-cross" ;;
        *) packages="$packages $RELEASE gcc-aarch64-linux-gnu libc6-dev-arm64-cross" ;;
        esac
        ;;
    publish) packages="$packages gh" ;;
    pipeline) packages="$packages shellcheck" ;;
    fuzz) packages="$packages $FUZZ" ;;
    debian) packages="$packages $DEBIAN" ;;
    integrations) packages="$packages $INTEGRATIONS" ;;
    backup-peers) packages="$packages borgbackup e2fsprogs mtools restic syslinux" ;;
    kubernetes) packages="$packages curl iproute2 openssl procps python3 qemu-utils skopeo umoci" ;;
    ansible) packages="$packages iproute2 openssh-client procps python3-venv" ;;
    terraform) packages="$packages gcc libc6-dev libprotobuf-dev protobuf-compiler" ;;
    automation) packages="$packages $LAB openssl python3-venv" ;;
    hosts) packages="$packages $HOSTS" ;;
    host-image) packages="$packages mmdebstrap python3" ;;
    versions) packages="$packages jq mmdebstrap" ;;
    fio) packages="$packages fio" ;;
    hbal) packages="$packages ganeti-htools" ;;
    dashboard | tools | coverage) ;;
    *) die "unknown mode '$mode': the top of $0 lists them" ;;
    esac
done

# shellcheck disable=SC2086
install_packages $packages
for mode in $MODES; do
    case "$mode" in
    build | terraform) require_rust ;;
    dashboard | integrations) require_node ;;
    check | tools)
        require_rust
        install_rust_components
        install_cargo_tool cargo-deny
        ;;
    package)
        require_rust
        install_cargo_tool cargo-deb
        ;;
    coverage)
        require_rust
        install_cargo_tool cargo-llvm-cov
        [ -n "${LLVM_COV:-}" ] || rustup component add llvm-tools >&2 ||
            die "cannot install LLVM's tools: set LLVM_COV and LLVM_PROFDATA to those of rustc's LLVM version"
        ;;
    esac
done
