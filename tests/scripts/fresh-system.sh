#!/bin/bash
# Runs `make demo ONCE=1` and `make test` in a Debian container that has only git, curl, a C
# compiler, a Rust toolchain and Node.js.
#
#   tests/scripts/fresh-system.sh bookworm|trixie [REVISION]
#
# REVISION is HEAD by default; uncommitted changes are not included.
# Needs root, debootstrap and systemd-nspawn. The system shares this machine's network, and gets
# CAP_NET_ADMIN for the lab's network namespaces. Rust and Node.js are this machine's, read only.
# The base system and the log are kept in target/fresh. Fails when the demo
# takes longer than DEMO_SECONDS after the build.
set -euo pipefail
cd "$(dirname "$0")/../.."

REVISION=$(git rev-parse --verify "${2:-HEAD}^{commit}")
DEMO_SECONDS=${DEMO_SECONDS:-180}
DIR=$PWD/target/fresh/$1
BASE=$DIR/base
PACKAGES=git,curl,ca-certificates,build-essential

say() { echo "fresh: $*"; }
die() { say "$*" >&2; exit 1; }

[ "$(id -u)" -eq 0 ] || die "needs root"
for tool in debootstrap systemd-nspawn; do
    command -v $tool >/dev/null || die "$tool is missing (Debian: debootstrap, systemd-container)"
done

mkdir -p "$DIR"
if [ ! -d "$BASE" ]; then
    say "making the base system (two minutes, once)"
    rm -rf "$BASE.new"
    debootstrap --variant=minbase --include="$PACKAGES" "$1" "$BASE.new" >"$DIR/base.log" 2>&1 ||
        { tail -20 "$DIR/base.log" >&2; die "no base system"; }
    mv "$BASE.new" "$BASE"
fi

root=$(mktemp -d "$DIR/run.XXXXXX")
trap 'rm -rf --one-file-system "$root"' EXIT
cp -a --reflink=auto "$BASE/." "$root"
git clone --quiet --no-hardlinks --no-checkout . "$root/novacron"
git -C "$root/novacron" checkout --quiet --detach "$REVISION"

# Copy the host's registry configuration and CA certificates.
mkdir -p "$root/opt/rust" "$root/opt/node" "$root/root/.cargo"
cargo_config=${CARGO_HOME:-$HOME/.cargo}/config.toml
[ ! -e "$cargo_config" ] || cp "$cargo_config" "$root/root/.cargo/"
echo "registry=$(npm config get registry)" >"$root/root/.npmrc"
cp -r /usr/local/share/ca-certificates/. "$root/usr/local/share/ca-certificates/" 2>/dev/null || true

cat >"$root/steps.sh" <<'STEPS'
set -euo pipefail
update-ca-certificates >/dev/null 2>&1
cd /novacron
export CARGO_INCREMENTAL=0 NODE_EXTRA_CA_CERTS=/etc/ssl/certs/ca-certificates.crt
echo "step: make demo ONCE=1"
make demo ONCE=1
echo "step: make test"
make test
echo "step: the end"
STEPS

# Prefixes each line with the elapsed seconds.
stamp() { while IFS= read -r line; do printf '%5d  %s\n' $SECONDS "$line"; done; }
say "testing $REVISION; log: $DIR/log"
SECONDS=0
status=0
# Links between network namespaces are set up in /proc/sys/net. Image import needs Landlock, whose
# system calls are not on the allowlist of systemd-nspawn 252.
SYSTEMD_NSPAWN_API_VFS_WRITABLE=network systemd-nspawn --quiet --directory="$root" --as-pid2 --register=no --keep-unit --pipe \
    --capability=CAP_NET_ADMIN --bind=/dev/fuse --resolv-conf=copy-host --bind-ro="$(rustc --print sysroot):/opt/rust" \
    --bind-ro="$(node --print 'path.resolve(process.execPath, "../..")'):/opt/node" \
    --system-call-filter='landlock_create_ruleset landlock_add_rule landlock_restrict_self' \
    --setenv=HOME=/root --setenv=PATH=/opt/rust/bin:/usr/sbin:/usr/bin:/sbin:/bin:/opt/node/bin \
    /bin/bash /steps.sh </dev/null 2>&1 | stamp >"$DIR/log" || status=$?

# Time the demo from the end of the build to the start of the tests.
demo_seconds=$(awk '
    /step: make test/ { end = $1 }
    /Finished/ && !end && !start { start = $1 }
    END { if (end) print end - start }' "$DIR/log")
[ -n "$demo_seconds" ] || { tail -40 "$DIR/log" >&2; die "the demo FAILED"; }
say "the demo passed, $demo_seconds s after the build"
if [ "$status" -ne 0 ]; then
    grep -aE '^ *[0-9]+  (test .*FAILED|---- |error)' "$DIR/log" >&2 || tail -40 "$DIR/log" >&2
    die "the tests FAILED"
fi
grep -aE '^ *[0-9]+ +[0-9]+ passed, ' "$DIR/log" | tail -1 | sed 's/^ *[0-9]*  /fresh: /'
[ "$demo_seconds" -le "$DEMO_SECONDS" ] || die "the demo is too slow: $demo_seconds s, limit $DEMO_SECONDS s"
say "passed in $SECONDS s"
