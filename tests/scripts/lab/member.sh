#!/bin/bash
# Kills or starts a member of a lab that up.sh created. Needs root.
#
#   member.sh kill|start LAB MEMBER
set -euo pipefail
action=$1 lab=$2 member=$3
dir=/var/tmp/novacron-lab/$lab
config=$dir/$member/controlplane.toml

if [ "$action" = start ]; then
    # An empty environment keeps the tests' NOVACRON_* variables from configuring the member.
    exec env -i PATH="$PATH" setsid --fork nsenter --net="/run/netns/nc-$lab" \
        "$dir/bin/novacron-controlplane" run --config "$config" \
        </dev/null >>"$dir/$member/member.log" 2>&1
fi

for pid in $(ip netns pids "nc-$lab"); do
    grep -qszxF "$config" "/proc/$pid/cmdline" || continue
    kill -KILL "$pid"
    # The member's ports and file locks are free once all of its threads have exited.
    while ps -L -o stat= -p "$pid" | grep -qv Z; do sleep 0.05; done
    exit 0
done
echo "cannot kill member $member of lab $lab: it is not running" >&2
exit 1
