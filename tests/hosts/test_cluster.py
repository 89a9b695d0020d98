"""Networks, shared storage, migration and failover between hosts."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from archive import KernelArchive
from fleet import DATA_DISK, LEASE_S, Fleet
from machine import OUTSIDE, ROOT, run, wait_for
from model import DiskModel


@pytest.fixture(scope="module")
def fleet():
    with Fleet("cluster") as fleet, ThreadPoolExecutor() as threads:
        hosts = [fleet.boot("trixie"), fleet.boot("trixie")]
        fleet.start_member()
        fleet.cli(f"site create default --lease {LEASE_S}s")
        list(threads.map(lambda host: fleet.join(host, 'watchdog = "/dev/watchdog0"', can_encrypt=True), hosts))
        fleet.cli(f"repository create default {fleet.work}/backups --default")
        yield fleet


def test_vxlan_and_vlan_connect_guests_and_security_groups_filter_them(fleet):
    fleet.cli("network create overlay --vxlan --subnet 10.20.0.0/24")
    fleet.cli("network create tagged --vlan 12 --uplink enp0s2 --subnet 10.30.0.0/24")
    for vm, host in (("web", "h1"), ("db", "h2")):
        fleet.create(vm, f"--network overlay --network tagged --host-label name={host} --label tier={vm}")
        fleet.address(vm)
        fleet.guest(vm, "network eth1")
    addresses = [port["addresses"][0] for port in fleet.json("vm show db")["ports"]]
    assert len(addresses) == 2
    for address in addresses:
        wait_for("a reply", lambda: fleet.guest("web", f"ping -c1 -W5 {address}"))
    fleet.cli("security-group create db --selector tier=db --ingress tcp:7@tier=web")
    for address in addresses:
        wait_for("the filter", lambda: fleet.guest("web", f"ping -c3 -W5 {address} >/dev/null || echo blocked"))
        assert fleet.guest("web", f"echo hello | nc -w 20 {address} 7") == "hello"


def test_random_operations_keep_the_data_in_a_directory(fleet):
    for host in fleet.hosts:
        host.run("mkdir /srv/local")
    fleet.cli("pool create local --dir /srv/local")
    wait_for("the pool", lambda: fleet.json("pool show local")["hosts_encrypting"] == len(fleet.hosts))
    DiskModel(fleet, "local", can_encrypt=True).run()


@pytest.fixture(scope="module")
def nfs_mount(fleet):
    fleet.serve_nfs()
    # Not version 4.2: see findings/ganesha-read-plus.sh.
    for host in fleet.hosts:
        host.run(f"echo '{OUTSIDE}:/pool /nas nfs vers=4.1,hard,_netdev,nofail 0 0' >>/etc/fstab; mkdir /nas; mount /nas")
    return "/nas"


@pytest.fixture(scope="module")
def ceph_key(fleet):
    key = fleet.work / "ceph/key"
    fleet.serve("ceph", ROOT / "tests/scripts/lab/ceph.sh", key.parent, OUTSIDE)
    wait_for("Ceph", key.exists)
    return key


@pytest.fixture(params=["plain", "encrypted"])
def encryption(request):
    return request.param


def run_model_in_shared_pool(fleet, location, encryption):
    is_encrypted = encryption == "encrypted"
    fleet.cli(f"pool create shared {location} {fleet.passphrase_option() * is_encrypted}")
    wait_for("the pool", lambda: fleet.json("pool show shared")["state"] == "ready")
    try:
        DiskModel(fleet, "shared", can_encrypt=is_encrypted).run()
    finally:
        fleet.reset()
        # Checking the pool would slow down the emulated hosts in the remaining tests.
        wait_for("the pool's removal", lambda: fleet.cli("trash purge --all >/dev/null; echo") or fleet.cli("pool delete shared"))


def test_random_operations_keep_the_data_on_nfs(fleet, nfs_mount, encryption):
    fleet.hosts[0].run(f"mkdir {nfs_mount}/{encryption}")
    run_model_in_shared_pool(fleet, f"--shared {nfs_mount}/{encryption}", encryption)


def test_random_operations_keep_the_data_on_ceph(fleet, ceph_key, encryption):
    # The storage would remember the previous pool.
    run(f"cd {ceph_key.parent}; rados --conf ceph.conf purge vms --yes-i-really-really-mean-it")
    run_model_in_shared_pool(fleet, f"--rbd vms --monitor {OUTSIDE} --user novacron --key-file {ceph_key}", encryption)


def test_system_update_reboots_both_hosts_while_a_guest_keeps_running(fleet):
    fleet.create("web")
    boot, data, host_boots = fleet.boot_id("web"), fleet.write("web"), {host.boot_id() for host in fleet.hosts}
    with KernelArchive(fleet.work / "archive") as archive:
        archive.publish(99)
        for host in fleet.hosts:
            archive.subscribe(host)
            fleet.install(host, "novacron-updater")
        wait_for("the updaters", lambda: all(host.get("system") for host in fleet.json("host list")))
        fleet.cli("upgrade system --observe 10s", timeout_s=3600)
    assert not host_boots & {host.boot_id() for host in fleet.hosts}
    assert [host.run("ls /boot/vmlinuz-99") for host in fleet.hosts]
    assert (fleet.boot_id("web"), fleet.read("web")) == (boot, data)


def test_shutdown_migrates_one_guest_and_replicates_the_last_writes_of_another(fleet):
    source, destination = fleet.hosts
    fleet.cli("host cordon h2")
    fleet.create("web", spec=DATA_DISK + 'on_host_shutdown = "migrate"')
    fleet.create("db", "--replicate 1h --ha=restart", DATA_DISK)
    fleet.cli("host uncordon h2")
    wait_for("the replica", lambda: (fleet.json("vm show db").get("replica") or {}).get("at"))
    fleet.await_standby("db")
    boot, data = fleet.boot_id("web"), {vm: fleet.write(vm) for vm in ("web", "db")}
    # This is longer than a lease, which the host must renew meanwhile.
    fleet.guest("db", "echo 45 >/delay")
    source.shut_down()

    wait_for("the failover", lambda: fleet.host_of("db") == destination)
    assert {vm: fleet.read(vm) for vm in data} == data
    fleet.guest("db", "test -s /disk/shutdown")
    assert fleet.boot_id("web") == boot


def test_watchdog_resets_a_host_whose_fencer_is_dead(fleet):
    host = fleet.hosts[0]
    fleet.create("db", "--ha=recreate --host-label name=h1")
    boot, drop_in = host.boot_id(), "/run/systemd/system/novacron-fencer.service.d"
    # The kill is no failure of the unit, and it must stay down.
    host.run(f"""mkdir {drop_in}; printf '[Service]\\nRestart=no\\nSuccessExitStatus=KILL' >{drop_in}/test.conf
        systemctl daemon-reload; sync; systemctl kill --signal=KILL novacron-fencer""")
    wait_for("the reset", lambda: host.boot_id() != boot)
    fleet.boot_id("db")
