"""What a host sets up on its network: bonds, VLANs and bridges on its management NIC, and NFS mounts."""

from contextlib import nullcontext

import pytest

from fleet import Fleet
from machine import OUTSIDE, CommandError, run, wait_for

#: The NIC that ifupdown configures, and a second one on the same switch.
FIRST, SECOND = "enp0s2", "enp0s9"
SNAPSHOT = f"ip -4 -brief address show {FIRST}; ip -4 route show dev {FIRST}; ip -brief link show {FIRST}"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"interfaces-{request.param}") as fleet:
        run("ip link show second || ip tuntap add second mode tap; ip link set second master lan up")
        host = fleet.boot(request.param, devices="""
            -netdev tap,id=second,ifname=second,script=no,downscript=no -device virtio-net-pci,netdev=second,addr=9""")
        fleet.start_member()
        fleet.join(host)
        wait_for("the NICs", lambda: SECOND in interfaces(fleet))
        yield fleet


def interfaces(fleet):
    return fleet.cli("host interface list h1")


def test_bridge_on_a_bond_survives_a_cable_failure_and_a_power_cut(fleet):
    [host] = fleet.hosts
    before = host.run(SNAPSHOT)
    # The member's address is in this subnet, but not on this VLAN.
    with pytest.raises(CommandError, match="rolled back"):
        fleet.cli(f"host interface configure h1 wrong --vlan 9 --on {FIRST} --address 192.0.2.253/30")
    fleet.cli("host interface delete h1 wrong")
    assert host.run(SNAPSHOT) == before

    fleet.cli(f"host interface configure h1 bond0 --bond {SECOND},{FIRST}")
    fleet.cli("host interface configure h1 br0 --bridge bond0")
    fleet.cli("host interface configure h1 transfer --vlan 20 --on bond0 --address 10.20.0.1/24")
    wait_for("the bridge", lambda: "br0" in fleet.json("host show h1")["networks"]["bridges"])
    fleet.create("web", spec='networks = [{ bridge = "br0" }]')

    def assert_connected():
        ping = f"ip address replace 192.0.2.77/24 dev eth0; ip link set eth0 up; ping -c1 -W5 {OUTSIDE}"
        wait_for("the guest's ping", lambda: fleet.guest("web", ping))
        assert "dev br0" in host.run("ip route show default")
        assert "10.20.0.1/24" in host.run("ip address show transfer")

    assert_connected()
    with pytest.raises(CommandError, match="cannot delete bridge br0"):
        fleet.cli("host interface delete h1 br0")
    with pytest.raises(CommandError, match="cannot delete bond0 of host h1: br0 is on it"):
        fleet.cli("host interface delete h1 bond0")
    for nic, cable in ((SECOND, "second"), (FIRST, "lan")):
        host.monitor(f"set_link {cable} off")
        wait_for("the fault", lambda nic=nic: f"degraded: {nic} of bond0 has no link" in interfaces(fleet))
        assert_connected()
        host.monitor(f"set_link {cable} on")
        wait_for("the link", lambda: "degraded" not in interfaces(fleet))

    # These replace the bond below the running guest. The switch does not speak LACP, which cuts off only Debian 13.
    with pytest.raises(CommandError, match="rolled back") if host.image.name == "trixie" else nullcontext():
        fleet.cli(f"host interface configure h1 bond0 --bond {FIRST},{SECOND} --mode lacp")
    assert_connected()
    fleet.cli(f"host interface configure h1 bond0 --bond {FIRST},{SECOND}")
    host.run("rm /var/lib/novacron/agent/network/config.json; systemctl restart novacron-network")
    assert_connected()
    host.cut_power()
    host.power_on()
    fleet.boot_id("web")
    assert_connected()

    fleet.cli("vm delete web")
    fleet.cli("network create lan --bridge br0")
    with pytest.raises(CommandError, match="cannot delete br0 of host h1: network lan uses it"):
        fleet.cli("host interface delete h1 br0")
    fleet.cli("network delete lan")
    for name in ("transfer", "br0", "bond0"):
        fleet.cli(f"host interface delete h1 {name}")
    assert host.run(SNAPSHOT) == before


def test_host_mounts_an_export_at_boot_and_unmounts_it_with_its_pool(fleet):
    [host], is_mounted = fleet.hosts, "findmnt -no SOURCE /var/lib/novacron/pools/nas || true"
    fleet.serve_nfs()
    fleet.cli(f"pool create nas --nfs {OUTSIDE}:/pool --nfs-version 4.1")
    fleet.create("db", "--pool nas")
    data = fleet.write("db")
    host.shut_down()
    host.power_on()
    assert fleet.read("db") == data
    fleet.cli("vm delete db --purge")
    wait_for("the deletion", lambda: fleet.cli("pool delete nas"))
    wait_for("the unmount", lambda: not host.run(is_mounted))

    with pytest.raises(CommandError, match="cannot mount .*:/typo: .*No such file"):
        fleet.cli(f"pool create nas --nfs {OUTSIDE}:/typo")
    fleet.cli("pool delete nas")
