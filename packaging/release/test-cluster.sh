#!/bin/bash
# Forms a cluster of three members and a simulated host, and runs a VM, in a new network namespace.
#
#   packaging/release/test-cluster.sh BIN_DIR [EMULATOR...]
set -euo pipefail

if [ -z "${IN_NAMESPACE:-}" ]; then
    # The processes end with their PID namespace.
    IN_NAMESPACE=1 exec unshare --map-root-user --net --pid --fork --kill-child --mount-proc "$0" "$@"
fi
# The daemons would take variables such as NOVACRON_BIN_DIR for their own settings.
unset "${!NOVACRON_@}"
bin=$1 emulator=("${@:2}")
TIMEOUT_S=${TIMEOUT_S:-180}
ip link set lo up
work=$(mktemp -d)
trap 'kill $(jobs -p) 2>/dev/null || true; wait; rm -rf "$work"' EXIT

# With `exec`, a daemon has the process id that the shell knows.
program() { exec "${emulator[@]}" "$bin/$1" "${@:2}"; }
member() { program novacron-controlplane --config "$work/m$1.toml" "${@:2}"; }
admin() (program novacron --config "$work/m1/admin.toml" "$@")
has_lines() { [ "$(admin "${@:3}" | grep -cwE "$2")" -eq "$1" ]; }
wait_for() {
    local deadline=$((SECONDS + TIMEOUT_S))
    until "$@" >"$work/last.log" 2>&1; do
        if [ $SECONDS -ge $deadline ]; then
            tail -n 15 "$work"/*.log >&2
            echo "test-cluster: still failing after $TIMEOUT_S s: $*" >&2
            exit 1
        fi
        sleep 1
    done
}

for number in 1 2 3; do
    cat >"$work/m$number.toml" <<EOF
name = "m$number"
data_dir = "$work/m$number"
listen = "127.0.0.1:${number}7410"
advertise = "127.0.0.1:${number}7410"
api_listen = "127.0.0.1:${number}7411"
api_advertise = "127.0.0.1:${number}7411"
# Emulated programs are too slow for the default election timeout.
raft.tick_ms = 100
EOF
    if [ $number = 1 ]; then
        (member 1 init) >/dev/null
    else
        token=$(admin token create --role member)
        (member $number join "$token") >/dev/null
    fi
    member $number run >"$work/m$number.log" 2>&1 &
    wait_for has_lines $number 'm[1-3] +voter' member list
done
wait_for admin member health

printf 'name = "h1"\ndata_dir = "%s"\nhypervisor = "sim://"\n' "$work/h1" >"$work/h1.toml"
token=$(admin token create --role host)
(program novacron-agent join --config "$work/h1.toml" "$token") >/dev/null
program novacron-agent run --config "$work/h1.toml" >"$work/h1.log" 2>&1 &
wait_for has_lines 1 connected host list

head -c 1M /dev/zero >"$work/kernel"
admin image import tiny --kernel "$work/kernel" >/dev/null
admin vm create web1 --image tiny --cpus 1 --memory 128MiB >/dev/null
wait_for has_lines 1 running vm list
admin member list
admin vm list
