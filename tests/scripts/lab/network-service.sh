#!/bin/bash
# Starts the network service of a host in a lab that up.sh created. It ends with the lab. Needs root.
#
#   network-service.sh LAB HOST
set -euo pipefail
dir=/var/tmp/novacron-lab/$1
config=$dir/$2/agent.toml
agent=$(pgrep --newest --full "novacron-agent run --config $config")
exec env -i PATH="$PATH:/usr/sbin" setsid --fork nsenter --target="$agent" --mount --net \
    "$dir/bin/novacron-agent" network --config "$config" </dev/null >>"$dir/$2/network.log" 2>&1
