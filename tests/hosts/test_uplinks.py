"""An encrypted overlay, a mandatory proxy and a second uplink, inside the sandboxes of the shipped units."""

import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from fleet import LEASE_S, Fleet
from machine import OUTSIDE, ROOT, run, wait_for

MARKER = "card-4111-marker"
#: Writes each frame that h2 sends or receives to the standard output.
CAPTURE = """import os, socket
frames = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
frames.bind(("tap2", 0))
while True: os.write(1, frames.recv(65535))"""


@pytest.fixture(scope="module")
def fleet():
    with Fleet("uplinks") as fleet, ThreadPoolExecutor() as threads:
        hosts = [fleet.boot("trixie"), fleet.boot("bookworm")]
        fleet.start_member()
        fleet.cli(f"site create default --lease {LEASE_S}s")
        list(threads.map(fleet.join, hosts))
        yield fleet


@contextmanager
def dropping(packets):
    """Drops the `packets`, an nftables match, that hosts send to this machine."""
    run(f"nft 'table ip uplink {{ chain cut {{ type filter hook input priority 0; iifname lan {packets} drop; }}; }}'")
    try:
        yield
    finally:
        run("nft delete table ip uplink")


def configure(host, config):
    host.run("cat >/etc/novacron/agent.d/test.toml; systemctl restart novacron-agent", stdin=config.encode())


def test_kernel_wireguard_carries_an_overlay(fleet):
    fleet.serve("frames", "python3", "-c", CAPTURE)
    fleet.cli("network create overlay --vxlan --encrypted --subnet 10.20.0.0/24")
    for vm, host in (("web", "h1"), ("db", "h2")):
        fleet.create(vm, f"--network overlay --host-label name={host}")
    fleet.address("web")
    address = fleet.address("db")
    wait_for("a full-sized reply", lambda: fleet.guest("web", f"ping -c1 -W5 -s1342 {address}"))
    assert fleet.guest("web", f"echo {MARKER} | nc -w 20 {address} 7") == MARKER

    frames = (fleet.directory / "frames.log").read_bytes()
    assert (51820).to_bytes(2, "big") * 2 in frames and MARKER.encode() not in frames
    for host in fleet.hosts:
        assert host.run("ip -brief link show type wireguard")
        host.run("systemctl restart novacron-network")
    wait_for("a reply", lambda: fleet.guest("web", f"ping -c1 -W5 {address}"))


def test_host_works_through_an_inspecting_proxy(fleet):
    host = fleet.hosts[0]
    with tempfile.TemporaryDirectory() as directory, dropping("meta l4proto { tcp, udp } th dport { 443, 7410 }"):
        fleet.serve("squid", ROOT / "tests/scripts/lab/squid.sh", directory, OUTSIDE)
        try:
            configure(host, f'proxy = "http://shop:p%40ss@{OUTSIDE}:3129"')
            wait_for("the proxy", lambda: f"through {OUTSIDE}:3129" in host.run("novacron-agent check || true"))
            fleet.create("web", "--host-label name=h1")
        finally:
            # After any other signal, squid waits for its clients.
            run(f"kill -INT {fleet.servers[-1].pid}")
    configure(host, "")


def test_session_moves_to_the_second_uplink_and_back(fleet):
    host = fleet.hosts[0]
    # A member on the host's own subnet would not be behind an uplink.
    host.run(f"""ip route replace default via {OUTSIDE} dev enp0s2 onlink; ip route delete 192.0.2.0/24
        ip route add {fleet.hosts[1].address} dev enp0s2
        ip link add lte link enp0s2 up type macvlan; ip address add 192.0.2.11/32 dev lte
        sysctl net.ipv4.conf.all.arp_ignore=1; ip route add default via {OUTSIDE} dev lte metric 700 onlink""")
    configure(host, 'uplinks = [{ interface = "enp0s2" }, { interface = "lte", metered = true }]')

    def await_active(interface):
        wait_for(interface, lambda: f"{interface}: active" in fleet.cli("site uplink default"))

    await_active("enp0s2")
    fleet.create("web", "--host-label name=h1")
    with dropping(f"ip saddr {host.address} meta l4proto {{ tcp, udp }} th dport {{ 443, 7410 }}"):
        await_active("lte")
        fleet.boot_id("web")
        findings = host.run("novacron-agent check")
        assert "enp0s2: no member answers" in findings and "lte works" in findings
    await_active("enp0s2")
