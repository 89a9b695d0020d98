# Paths and functions for the tests that test-install.sh runs in containers.

PACKAGES=/novacron-test/packages
GUEST=/novacron-test/guest
# Writable by all containers of a test.
SHARED=/novacron-test/shared
ADMIN=/var/lib/novacron/controlplane/admin.toml

step() { echo "step: $*"; }
die() {
    echo "FAILED: $*"
    systemctl --no-pager --full status 'novacron-*' 2>&1 | tail -60 || true
    journalctl --no-pager -n 60 -u 'novacron-*' || true
    exit 1
}
must() { "$@" || die "$*"; }
active() { [ "$(systemctl is-active "$1")" = active ] || die "$1 is $(systemctl is-active "$1")"; }
# The value of a unit's property.
of() { systemctl show --value -p "$2" "$1"; }
# Waits until a command succeeds.
eventually() {
    local output limit=$((SECONDS + $1))
    shift
    until output=$("$@" 2>&1); do
        [ $SECONDS -lt $limit ] || die "timed out: $*: $output"
        sleep 0.3
    done
}
nc() { novacron --config "$ADMIN" "$@"; }
