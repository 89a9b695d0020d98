# shellcheck shell=bash disable=SC2034
# Definitions shared by the packaging scripts. Sourced from the root of the repository.

# The Debian packages, as PACKAGE:CRATE. Each contains the program PACKAGE, and is described by
# `[package.metadata.deb]` in its crate. Those in novacron.spec also become RPM packages.
PACKAGES=(
    novacron:novacron-cli
    novacron-agent:novacron-agent
    novacron-cloud-agent:novacron-cloud-agent
    novacron-controlplane:novacron-controlplane
    novacron-updater:novacron-updater
)

VERSION=$(sed -n '/^\[workspace.package\]/,/^$/s/^version = "\(.*\)"/\1/p' Cargo.toml)
# Debian and RPM sort a version with a tilde, such as 1.0.0~rc.1, before the release.
PACKAGE_VERSION=${VERSION/-/\~}
NATIVE=$(dpkg --print-architecture)
PROFILE=${PROFILE:-release}
# Downloads and tools that are kept between runs.
CACHE=$PWD/target/release-cache
THROW_AWAY_KEY=$CACHE/throw-away.key
export PATH="$PATH:${CARGO_HOME:-$HOME/.cargo}/bin"

say() { echo "$(basename "$0" .sh): $*" >&2; }
die() { say "$*"; exit 1; }

# Prints the CPU name that Rust, GCC, QEMU and RPM use for the Debian architecture $1.
cpu_of() {
    case $1 in
    amd64) echo x86_64 ;;
    arm64) echo aarch64 ;;
    *) die "unknown architecture '$1': use amd64 or arm64" ;;
    esac
}

# Prints the architectures to release: the native one first, because the others reuse its results.
architectures() {
    local arch
    echo "$NATIVE"
    for arch in ${ARCHES:-amd64 arm64}; do
        cpu_of "$arch" >/dev/null
        [ "$arch" = "$NATIVE" ] || echo "$arch"
    done
}

# Runs apt-get for architecture $1, with the system's sources, as if no package were installed.
# Keeps its state in the directory $2, and does not change the system.
private_apt() {
    mkdir -p "$2/lists/partial" "$2/archives/partial"
    : >"$2/status"
    apt-get -qq -o "APT::Architecture=$1" -o "APT::Architectures=$1" -o "Dir::State=$2" \
        -o "Dir::State::status=$2/status" -o "Dir::Cache=$2" -o Acquire::Retries=3 \
        -o Acquire::Languages=none -o "APT::Sandbox::User=$(id -un)" -o Debug::NoLocking=true "${@:3}"
}

# Downloads Debian packages for architecture $1, and all their dependencies, into the directory $2.
download_debs() {
    local state=$CACHE/apt-$1
    mkdir -p "$2/partial"
    private_apt "$1" "$state" update
    private_apt "$1" "$state" -o "Dir::Cache::archives=$2" install --download-only \
        --no-install-recommends "${@:3}" >&2
    rmdir "$2/partial"
}

# Unpacks Debian's libraries for architecture $1 into $CACHE/sysroot-$1, for linking and for QEMU.
make_sysroot() {
    local root=$CACHE/sysroot-$1 file
    [ ! -e "$root/complete" ] || return 0
    say "downloading Debian's $1 libraries"
    rm -rf "$root"
    download_debs "$1" "$root/debs" libvirt-dev libnbd-dev
    for file in "$root"/debs/*.deb; do dpkg-deb --extract "$file" "$root"; done
    rm -r "$root/debs"
    # An absolute link would lead to the build machine's files.
    find "$root" -type l -lname '/*' | while read -r file; do
        ln -sfnr "$root$(readlink "$file")" "$file"
    done
    touch "$root/complete"
}

# Installs the dependencies of the Node.js scripts in tools.
install_node_modules() {
    local dir=packaging/release/tools
    [ "$dir/node_modules/.package-lock.json" -nt "$dir/package-lock.json" ] ||
        npm --prefix "$dir" ci --ignore-scripts --no-audit --no-fund >&2
}

# Prints the latest release tag before the working tree. In a clone without tags, prints the commit
# that added the latest release to the changelog.
previous_release() {
    local exclude=(--exclude '*-*') tag
    [ "$(git rev-parse --is-shallow-repository)" = false ] ||
        die "cannot find the previous release in a shallow clone: run git fetch --unshallow --tags"
    # An unchanged checkout of a release is compared with the release before it.
    if git diff --quiet HEAD; then
        for tag in $(git tag --points-at HEAD); do exclude+=(--exclude "$tag"); done
    fi
    git describe --tags --abbrev=0 --match 'v[0-9]*' "${exclude[@]}" 2>/dev/null ||
        git log -1 --format=%h -G '^## [0-9]' HEAD -- docs/CHANGELOG.md
}
