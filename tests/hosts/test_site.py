"""A site of two hosts with a BMC and a UPS, whose uplink fails."""

import json
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from fleet import LEASE_S, Fleet
from machine import OUTSIDE, run, wait_for

#: Holds NUT's sockets, whose paths must be short.
NUT = Path("/run/nut")


@pytest.fixture(scope="module")
def fleet():
    with Fleet("site") as fleet, ThreadPoolExecutor() as threads:
        hosts = [fleet.boot("trixie"), fleet.boot("trixie")]
        fleet.start_member()
        fleet.cli(f"site create shop --lease {LEASE_S}s")
        list(threads.map(lambda host: fleet.join(host, 'site_page = "0.0.0.0:7414"', site="shop"), hosts))
        yield fleet


def start_bmc(fleet):
    """Runs a BMC that always says "on"."""
    chassis, config, commands = (fleet.work / name for name in ("chassis", "lan.conf", "controller"))
    chassis.write_text("#!/bin/sh\necho power:1\n")
    chassis.chmod(0o755)
    config.write_text(f"""name "bmc"
        set_working_mc 0x20
        startlan 1
        addr {OUTSIDE} 623
        priv_limit admin
        guid a123456789abcdefa123456789abcdef
        endlan
        chassis_control "{chassis}"
        user 2 true "admin" "s3cret" admin 10\n""")
    commands.write_text("mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 0x23 9 8 0x9f 0x1291 0xf02\nmc_enable 0x20\n")
    fleet.serve("bmc", "ipmi_sim", "-n", "-c", config, "-f", commands, "-s", fleet.work)


def set_ups(status):
    (NUT / "ups.dev").write_text(f"ups.status: {status}\n")


def start_ups(fleet):
    NUT.mkdir(exist_ok=True)
    set_ups("OL")
    (NUT / "ups.conf").write_text("[ups]\ndriver = dummy-ups\nport = ups.dev\npollinterval = 1\n")
    (NUT / "upsd.conf").write_text(f"LISTEN {OUTSIDE}\n")
    (NUT / "upsd.users").touch()
    env = ["env", *(f"NUT_{name}PATH={NUT}" for name in ("CONF", "STATE", "ALTPID"))]
    fleet.serve("ups", *env, "/lib/nut/dummy-ups", "-F", "-u", "root", "-a", "ups")
    wait_for("the UPS's driver", (NUT / "dummy-ups-ups").exists)
    fleet.serve("upsd", *env, "/lib/nut/upsd", "-F", "-u", "root")


def test_site_runs_without_its_uplink_and_powers_off_on_a_low_battery(fleet):
    start_bmc(fleet)
    start_ups(fleet)
    secret = fleet.cli("site credential create manager --site shop")
    fleet.create("till", "--ha=recreate")
    fleet.await_standby("till")
    owner = fleet.host_of("till")
    [peer] = set(fleet.hosts) - {owner}

    # The agents run ipmitool and upsc, inside their units' sandbox.
    fleet.cli(f"host bmc {owner.name} --ipmi {OUTSIDE} --user admin --cipher-suite 3 < <(printf s3cret)")
    assert "is on" in wait_for("the BMC", lambda: fleet.cli(f"host power status {owner.name}"))
    fleet.cli(f"site edit shop --ups ups@{OUTSIDE} --ups-delay 12h")
    set_ups("OB")
    wait_for("both hosts to read the UPS", lambda: fleet.cli("event list").count("is on battery") >= 2)

    def guest_process():
        return owner.run("cat /run/libvirt/qemu/till.pid")

    process, data = guest_process(), fleet.write("till")
    run("nft 'table ip uplink { chain cut { type filter hook input priority 0; "
        "iifname lan meta l4proto { tcp, udp } th dport 7410 drop; }; }'")
    try:
        time.sleep(3 * LEASE_S)
        assert guest_process() == process
        page = f"curl --fail --silent --show-error --insecure https://{owner.address}:7414"
        assert "<script" in peer.run(f"{page}/")
        site = json.loads(peer.run(f"""{page}/api/request -H 'Authorization: Bearer {secret}' -d '"site"'"""))["site"]
        assert site["has_lease"] and [each["is_answering"] for each in site["peers"]] == [True]

        set_ups("OB LB")
        for host in fleet.hosts:
            wait_for(f"{host.name} to power off", lambda: host.qemu.poll() == 0)
            host.cut_power()
        set_ups("OL")
        for host in fleet.hosts:
            host.power_on()
        wait_for("the guest to start without the uplink", guest_process)
    finally:
        run("nft delete table ip uplink")
    assert (fleet.read("till"), fleet.host_of("till")) == (data, owner)
    fleet.guest("till", "test -s /disk/shutdown")
