#!/bin/busybox sh
# shellcheck shell=dash
# Sends IPv4 and IPv6 packets through the rules of the network service. $1 is iproute2's `ip`.
#
# Guest N is a network namespace. Guests 1 to 4 are on a NAT network, where 3 belongs to another
# project and 4 has no port. Guests 5 and 6 are on an overlay without subnets. 9 is outside the host.
set -eu
ip=$1
[ -z "$($ip link show up)" ] || { echo "needs an unused network namespace" >&2 && exit 1; }
mount -t tmpfs run /run
mkdir -p /run/network
echo "data_dir = '/run'" >/run/agent.toml

on() { local n="$1" && shift && nsenter "-n/run/netns/$n" busybox sh -ec "$*" >/run/last 2>&1; }
trap '[ $? = 0 ] || cat /run/last >&2' EXIT
fail() { echo "FAILED: $*" >&2 && nft list ruleset | grep 'packets [1-9]' >&2 && exit 1; }
eventually() {
    for _ in $(seq 30); do "$@" && return || sleep 0.5; done
    fail "$*"
}
allowed() { eventually on "$@"; }
blocked() { ! on "$@" || fail "not blocked: $*"; }
pings_at() { nsenter "-n/run/netns/$1" nft list table inet test; }
# Checks that guest $1 receives no ping, which a missing reply would not prove.
silent() {
    local target="$1" before
    before=$(pings_at "$target") && shift
    blocked "$@"
    [ "$before" = "$(pings_at "$target")" ] || fail "a ping arrived: $*"
}
ping='ping -c 1 -W 1'
tcp() { echo "echo hi | nc -w 1 $1 $2 | grep hi"; }

id() { echo "\"00000000-0000-4000-8000-00000000000$1\""; }
# Arguments: guest, project, network, addresses.
port() {
    cat <<END
{ "vm": $(id "$1"), "name": "vm$1", "project": "$2", "allow_spoofing": false,
  "port": { "slot": 0, "network": $(id "$3"), "network_name": "net", "number": $3, "mtu": 1450,
            "mac": "52:00:00:00:00:0$1", "addresses": [$4] } }
END
}
addresses() { echo "\"10.1.0.1$1\", \"fd01::1$1\""; }
common='"mtu": 1450, "dhcp": false, "dns_servers": [], "domain": "internal"'
cat >/run/network/config.json <<END
{ "networks": [
    { "id": $(id 1), "number": 1, "name": "nat", "link": { "type": "nat" }, $common,
      "subnets": [{ "cidr": "10.1.0.0/24", "gateway": "10.1.0.1", "server": "10.1.0.1" },
                  { "cidr": "fd01::/64", "gateway": "fd01::1", "server": "fd01::1" }],
      "forwards": [{ "protocol": "tcp", "host_port": 107, "address": "10.1.0.12", "port": 7 },
                   { "protocol": "tcp", "host_port": 108, "address": "10.1.0.12", "port": 8 }] },
    { "id": $(id 2), "number": 2, "name": "overlay", "link": { "type": "vxlan" }, $common,
      "subnets": [], "peers": ["192.0.2.9"] }],
  "ports": [$(port 1 red 1 "$(addresses 1)"), $(port 2 red 1 "$(addresses 2)"),
            $(port 3 blue 1 "$(addresses 3)"), $(port 5 red 2 ''), $(port 6 red 2 '')],
  "firewall": {
    "restricted_ingress": [$(id 2), $(id 6)], "restricted_egress": [$(id 2), $(id 6)],
    "groups": [{ "id": $(id 1), "name": "db", "vms": [$(id 2), $(id 6)], "peers": [[$(addresses 1)]],
      "spec": { "selector": {}, "egress": [{ "protocol": "icmp" }],
        "ingress": [{ "protocol": "tcp", "port": 6, "end_port": 7, "selector": {} },
                    { "protocol": "tcp", "port": 8, "cidr": "192.0.2.0/24" }] } }] } }
END

$ip link set lo up
for n in 1 2 3 4 5 6 9; do
    tap=nct52000000000$n v4=10.1.0.1$n router=10.1.0.1
    case $n in
    5 | 6) v4=10.5.0.$n router=10.5.0.1 ;;
    9) tap=uplink v4=192.0.2.9 router=192.0.2.1 ;;
    esac
    $ip netns add $n
    $ip link add $tap up mtu 1450 type veth peer name eth0 address 52:00:00:00:00:0$n netns $n
    on $n "ip link set lo up; ip link set eth0 mtu 1450 up; ip address add $v4/24 dev eth0
        $ip address add fd01::1$n/64 dev eth0 nodad; ip route add default via $router
        nft 'table inet test { chain input { type filter hook input priority 0
            icmp type echo-request counter; icmpv6 type echo-request counter
        }; }'
        nc -ll -p 7 -e cat & nc -ll -p 8 -e cat &"
done
$ip address add 192.0.2.1/24 dev uplink
$ip link set uplink mtu 1500
nc -ll -p 7 -e cat &
novacron-agent network --config /run/agent.toml >&2 &

echo security groups
for net in 10.1.0. fd01::; do
    allowed 1 "$(tcp ${net}12 7)"
    blocked 1 "$(tcp ${net}12 8)"
    silent 2 1 "$ping ${net}12"
    allowed 2 "$ping -s 4000 ${net}11"
    blocked 2 "$(tcp ${net}11 7)"
done
allowed 2 "$ping 192.0.2.9"
allowed 1 "$(tcp 192.0.2.9 7)"
blocked 2 "$(tcp 192.0.2.9 7)"
allowed 9 "$(tcp 192.0.2.1 108)"
blocked 9 "$(tcp 192.0.2.1 107)"
allowed 6 "$ping 10.5.0.5"
silent 6 5 "$ping 10.5.0.6"

echo isolation
for net in 10.1.0. fd01::; do
    allowed 3 "$ping ${net}1"
    blocked 3 "$(tcp ${net}1 7)"
    on 3 "$ip neighbour replace ${net}11 lladdr 52:00:00:00:00:01 dev eth0"
    silent 1 3 "$ping ${net}11"
    on 3 "$ip route add ${net}11 via ${net}1"
    silent 1 3 "$ping ${net}11"
done
allowed 9 "$(tcp 192.0.2.1 7)"
blocked 1 "$(tcp 192.0.2.1 7)"
silent 1 9 "$ping 10.1.0.11"
$ip link set nct520000000004 master ncb1
on 4 "arp -s 10.1.0.11 52:00:00:00:00:01"
silent 1 4 "$ping 10.1.0.11"

echo VXLAN
tunnel() {
    on 9 "$ip link add vx up type vxlan id 2 dstport 4789 local $1 remote 192.0.2.1
        ip address add 10.5.0.9/24 dev vx; arp -s 10.5.0.5 52:00:00:00:00:05"
}
tunnel 192.0.2.9
allowed 9 "$ping 10.5.0.5"
allowed 6 "$ping 10.5.0.9"
# After NAT, this guest's packets would have the address of a real endpoint.
on 1 "$ip link add vx up type vxlan id 2 dstport 4789 remote 192.0.2.9
    ip address add 10.5.0.1/24 dev vx"
on 9 "ip link set vx address 52:00:00:00:00:99"
on 1 "arp -s 10.5.0.9 52:00:00:00:00:99"
silent 9 1 "$ping 10.5.0.9"
on 9 "ip link delete vx; ip address add 192.0.2.10/24 dev eth0"
tunnel 192.0.2.10
silent 5 9 "$ping 10.5.0.5"

echo spoofing
for net in 10.1.0. fd01::; do
    on 2 "$ip address add ${net}99 dev eth0 nodad preferred_lft 0
        $ip neighbour replace ${net}11 lladdr 52:00:00:00:00:01 dev eth0"
    silent 1 2 "$ping -I ${net}99 ${net}11"
    blocked 1 "$ping ${net}99 || $ip neighbour show ${net}99 | grep lladdr"
done
allowed 2 "$ping 10.1.0.11"
on 2 "ip link set eth0 address 52:00:00:00:00:77; arp -s 10.1.0.11 52:00:00:00:00:01"
silent 1 2 "$ping 10.1.0.11"

echo DHCP servers and router advertisements
on 5 "dnsmasq --conf-file= --port=0 --pid-file= --leasefile-ro --log-facility=/run/rogue.log \
    --no-ping --dhcp-range=10.5.0.50,10.5.0.60 --dhcp-range=fd01::,ra-only"
on 6 "ip link set eth0 down; ip link set eth0 up"
blocked 6 "udhcpc -f -q -n -t 3 -T 1 -s /bin/true"
eventually grep -q DHCPOFFER /run/rogue.log
eventually grep -q RTR-ADVERT /run/rogue.log
blocked 6 "$ip -6 route | grep default"
