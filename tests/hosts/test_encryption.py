"""Encrypted VMs on hosts with a TPM."""

import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

from fleet import Fleet
from machine import run, wait_for

MARKER = "confidential-7f3a9c"


@pytest.fixture(scope="module")
def fleet():
    with Fleet("encryption") as fleet, ThreadPoolExecutor() as threads:
        hosts = [fleet.boot("bookworm", tpm=True), fleet.boot("trixie", tpm=True)]
        fleet.start_member()
        fleet.cli("site create shop --encryption on")
        list(threads.map(lambda host: fleet.join(host, site="shop", can_encrypt=True), hosts))
        yield fleet


def test_encrypted_vms_need_the_tpm_of_their_host_but_no_uplink(fleet):
    first, second = fleet.hosts
    assert all(fleet.json(f"host show {host.name}")["has_sealed_keys"] for host in fleet.hosts)
    fleet.cli(f"repository create default {fleet.work}/backups --default")
    spec = f'cloud_init.user_data = "# {MARKER}"'
    # A guest migrates only to the newer QEMU.
    fleet.cli(f"host cordon {second.name}")
    for vm in ("db", "till"):
        fleet.create(vm, spec=spec + '\non_host_shutdown = "save"')
        fleet.guest(vm, f"echo {MARKER} >/disk/marker; sync")
    fleet.cli(f"host uncordon {second.name}")
    fleet.back_up("db")
    fleet.migrate("db")
    fleet.cli("vm snapshot create db one")
    data = {vm: fleet.write(vm) for vm in ("db", "till")}

    boot = fleet.boot_id("till")
    first.shut_down()
    first.power_on()
    assert fleet.boot_id("till") == boot, "the saved guest continues"

    for host in fleet.hosts:
        host.cut_power()
        found = run(f"tar -cSf - {host.file('raw')} 2>/dev/null | grep -caF {MARKER} || :")
        assert found == "0"
    run("nft 'table ip uplink { chain cut { type filter hook input priority 0; "
        "iifname lan meta l4proto { tcp, udp } th dport 7410 drop; }; }'")
    try:
        for host in fleet.hosts:
            host.power_on()
        for host, vm in ((first, "till"), (second, "db")):
            wait_for("the guest to start without the uplink", lambda: host.run(f"cat /run/libvirt/qemu/{vm}.pid"))
    finally:
        run("nft delete table ip uplink")
    assert {vm: fleet.read(vm) for vm in data} == data

    second.cut_power()
    shutil.rmtree(second.file("tpm"))
    second.power_on()
    wait_for("the refusal", lambda: second.run("journalctl -b -u novacron-agent | grep 'cannot unseal'"))
    second.run("! test -e /var/lib/novacron/agent/vms/*/disk.qcow2")
    token = fleet.cli(f"token create --role host --host {second.name}")
    second.run(f"systemctl stop novacron-agent; novacron-agent join --again {token}; "
               "systemctl reset-failed; systemctl start novacron-agent")
    assert fleet.read("db") == data["db"]
    assert all("novacron-agent" in problem and "Failed" in problem for problem in second.problems())
