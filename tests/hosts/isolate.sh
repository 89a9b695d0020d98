#!/bin/bash
# Runs a command with a LAN for the hosts. Its namespaces keep all traffic on this machine, and end every
# process together with the command.
# shellcheck disable=SC2016 # the inner shell expands its arguments
exec unshare --net --pid --kill-child --mount-proc bash -euc '
    mount -t tmpfs run /run
    ip link set lo up
    ip link add lan address 52:54:00:00:01:fe up type bridge
    ip address add 192.0.2.254/24 dev lan
    "$@"
    exit' isolate "$@"
