"""Synchronous replicas in a site of two hosts, with Debian's DRBD."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from counter import Counter
from fleet import DATA_DEVICE, LEASE_S, Fleet
from machine import CommandError, wait_for

DATA_DISK = 'disks = [{ name = "data", size = "16MiB", pool = "fast" }]\n'


@pytest.fixture(scope="module", params=["trixie-lvm", "bookworm-lvm", "trixie-zfs"])
def fleet(request):
    release, kind = request.param.split("-")
    with Fleet(f"replicas-{request.param}") as fleet, ThreadPoolExecutor() as threads:
        fleet.kind, hosts = request.param, [fleet.boot(release, drives={"fast": 2048}) for _ in range(2)]
        fleet.start_member()
        fleet.is_encrypted = release == "bookworm"
        fleet.cli(f"site create shop --lease {LEASE_S}s" + " --encryption on" * fleet.is_encrypted)
        fleet.cli("pool create fast " + {"lvm": "--lvm-thin vg/data", "zfs": "--zfs tank/vms"}[kind])

        def set_up(host):
            fleet.join(host, '[reserve]\ndisk = "0MiB"', site="shop", can_encrypt=True)
            host.run("systemctl enable zfs.target" if kind == "zfs" else "true")
            fleet.format_pool("fast", host, "fast")

        list(threads.map(set_up, hosts))
        yield fleet


@pytest.fixture
def counter(fleet):
    """Creates the HA VM `db`. The faults of these tests concern DRBD, so one kind of host and pool is enough."""
    if fleet.kind != "trixie-lvm":
        pytest.skip("runs on Debian 13 with LVM")
    fleet.create("db", "--ha --pool fast", DATA_DISK)
    with Counter(fleet, "db") as counter:
        await_sync(fleet)
        yield counter


def drbd(host):
    return host.run("cat /proc/drbd")


def is_in_sync(host):
    states = re.findall(r"cs:\S+ ro:\S+ ds:\S+", drbd(host))
    return states and set(states) == {"cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate"}


def await_sync(fleet):
    """Waits until the site would fail `db` over, and returns its host and the other one."""
    owner = wait_for("the VM's host", lambda: fleet.host_of("db"))
    wait_for("the replica", lambda: is_in_sync(owner) and "reason" not in fleet.json("vm show db")["replica"])
    fleet.await_standby("db")
    return owner, *(set(fleet.hosts) - {owner})


def received_kib(host):
    return sum(map(int, re.findall(r" nr:(\d+)", drbd(host))))


@contextmanager
def blocked(host, match):
    """Drops the packets to and from `host` that `match`, in the language of nft(8)."""
    chains = (f"chain {hook} {{ type filter hook {hook} priority 0; {rule}; }};" for hook, rule in match.items())
    host.run(f"nft 'table ip fault {{ {' '.join(chains)} }}'")
    try:
        yield
    finally:
        host.boot_id()
        host.run("nft delete table ip fault || true")


def without_drbd(host):
    return blocked(host, dict.fromkeys(["input", "output"], "tcp dport 21000-21999 drop; tcp sport 21000-21999 drop"))


def fail_data_disk(host):
    """Makes the volume of the data disk return errors, and returns the command that repairs it."""
    name = host.run("dmsetup ls | grep -o '^vg-data.novacron.*.datadata.[0-9a-f]*'").splitlines()
    name = next(it for it in name if host.run(f"dmsetup info -c --noheadings -o open {it}") != "0")
    table = host.run(f"dmsetup table {name}")
    host.run(f"dmsetup wipe_table {name}")
    return f"dmsetup reload {name} --table '{table}'; dmsetup resume {name}"


def test_running_vm_is_converted_changed_and_migrated_without_a_copy(fleet):
    fleet.create("db", "--pool fast", DATA_DISK)
    boot, data = fleet.boot_id("db"), fleet.write("db")
    fleet.cli("vm replicate db sync")
    source = fleet.host_of("db")
    wait_for("the replica", lambda: is_in_sync(source))
    [destination] = set(fleet.hosts) - {source}
    assert received_kib(destination) < 32 << 10, "the empty parts of the disks were sent"
    wait_for("the encryption", lambda: (fleet.json("vm show db").get("encryption") == "encrypted") == fleet.is_encrypted)

    fleet.cli("vm disk resize db data 24MiB")
    wait_for("the larger disk", lambda: fleet.guest("db", f"blockdev --getsize64 {DATA_DEVICE}") == str(24 << 20))
    assert (fleet.boot_id("db"), fleet.read("db").split()[:4]) == (boot, data.split()[:4])
    for host in (destination, source):
        fleet.migrate("db")
        wait_for("the replica", lambda: is_in_sync(host))
        assert received_kib(host) < 32 << 10
    assert not [it for it in fleet.json("trash list") if it["name"] == "db"]

    fleet.cli("vm snapshot create db old")
    old, _ = fleet.read("db"), fleet.write("db")
    fleet.cli("vm snapshot revert db old")
    assert fleet.read("db") == old
    fleet.cli("vm snapshot delete db old")
    fleet.cli("vm migrate db")
    assert fleet.read("db") == old
    wait_for("the source to clean up", lambda: not fleet.json("vm show db").get("migration"))

    boot = fleet.boot_id("db")
    fleet.cli("vm replicate db off")
    wait_for("the end of DRBD", lambda: all("cs:" not in drbd(host) for host in fleet.hosts))
    assert (fleet.boot_id("db"), fleet.read("db")) == (boot, old)


def test_new_ha_vm_starts_with_a_replica(fleet):
    fleet.create("db", "--ha --pool fast")
    await_sync(fleet)


def test_stale_replica_is_never_promoted_by_itself(fleet, counter):
    owner, standby = await_sync(fleet)
    with without_drbd(standby):
        wait_for("the loss of the replica", lambda: "not in sync" in fleet.json("vm show db").get("unprotected", ""))
        counter.await_progress()
        wait_for("the cause", lambda: "allow the TCP ports" in fleet.json("vm show db")["replica"]["reason"])
        owner.cut_power()
    time.sleep(3 * LEASE_S)
    assert "--all` uses the replica anyway" in fleet.json("vm show db")["replica"]["reason"]
    assert "Primary/" not in drbd(standby)
    owner.power_on()
    counter.restart()
    assert await_sync(fleet) == (owner, standby)

    fleet.cli("vm replicate db off")
    wait_for("the end of DRBD", lambda: all("cs:" not in drbd(host) for host in fleet.hosts))
    counter.await_progress()


def test_lan_split_never_gives_two_writers(fleet, counter):
    owner, standby = await_sync(fleet)
    with blocked(owner, {"input": f"ip saddr {standby.address} drop", "output": f"ip daddr {standby.address} drop"}):
        time.sleep(2 * LEASE_S)
        counter.await_progress()
        assert fleet.host_of("db") == owner and "Primary/" not in drbd(standby)
    await_sync(fleet)

    # The host also loses the witness. Its guest can still be heard, but must not get a write through.
    others = f"ip daddr {standby.address} drop; meta l4proto {{ tcp, udp }} th dport {{ 443, 7410 }} drop"
    with blocked(owner, {"input": f"ip saddr {standby.address} drop", "output": others}):
        wait_for("the failover", lambda: fleet.host_of("db") == standby)
        counter.restart()
        wait_for("the end of the old guest", lambda: not owner.run("pgrep qemu-system || true"))
    assert await_sync(fleet) == (standby, owner)
    assert received_kib(owner) < 8 << 10
    assert [it for it in fleet.json("trash list") if it["name"] == "db"]


def test_failed_disk_on_either_side_loses_no_write(fleet, counter):
    owner, standby = await_sync(fleet)
    repair = fail_data_disk(standby)
    wait_for("the loss of the replica", lambda: fleet.json("vm show db").get("unprotected"))
    counter.await_progress()
    standby.run(repair)
    await_sync(fleet)

    fail_data_disk(owner)
    wait_for("the cause", lambda: "a disk has failed" in fleet.json("vm show db")["replica"].get("reason", ""))
    counter.await_progress()
    assert fleet.boot_id("db") == counter.boot
    with pytest.raises(CommandError, match="may lack writes"):
        fleet.cli("vm snapshot create db stale")
    with pytest.raises(CommandError, match="has a failed disk"):
        fleet.cli("vm delete db")
    # The host comes back alone, with a disk that works again but lacks writes.
    for host in fleet.hosts:
        host.cut_power()
    owner.power_on()
    owner.boot_id()
    fleet.cli(f"host confirm-down {standby.name}")
    wait_for("the refusal", lambda: "only the replica has its last writes" in fleet.cli("vm show db"))
    standby.power_on()
    counter.restart()
    await_sync(fleet)


def test_guest_goes_on_after_both_disks_have_failed_in_either_order(fleet, counter):
    owner, standby = await_sync(fleet)
    for first, second, states in (standby, owner, "UpToDate/Diskless"), (owner, standby, "Diskless/UpToDate"):
        # The agent must not see the order, as when two pools fill up in the same moment.
        signal = "systemctl kill --kill-whom=main novacron-agent --signal"
        owner.run(f"{signal} STOP")
        repairs = {first: fail_data_disk(first)}
        wait_for("the first failure", lambda: states in drbd(owner))
        before = counter.acknowledged
        wait_for("a write to one copy", lambda: counter.acknowledged > before + 1)
        repairs[second] = fail_data_disk(second)
        wait_for("the second failure", lambda: "Diskless/Diskless" in drbd(owner))
        owner.run(f"{signal} CONT")
        wait_for("the loss of the replica", lambda: "reason" in fleet.json("vm show db")["replica"])
        for host, repair in repairs.items():
            host.run(repair)
        counter.await_progress()
        assert fleet.boot_id("db") == counter.boot
        assert await_sync(fleet) == (owner, standby)
    owner.cut_power()
    counter.restart()


def test_vm_migrates_to_its_replica_after_its_whole_pool_has_failed(fleet, counter):
    owner, standby = await_sync(fleet)
    owner.fail_drive("fast")
    wait_for("the cause", lambda: "disk has failed" in fleet.json("vm show db").get("unprotected", ""))
    wait_for("the pool's fault", lambda: fleet.json("pool show fast")["hosts_ready"] == 1)
    counter.await_progress()
    fleet.cli("vm migrate db --detach")
    wait_for("the migration", lambda: fleet.host_of("db") == standby or not fleet.json("vm show db").get("migration"))
    assert fleet.host_of("db") == standby, fleet.cli("operation list")
    assert fleet.boot_id("db") == counter.boot
    # The guest's connection has ended at the NAT of its former host.
    fleet.guest("db", "killall nc || true; sleep 5")
    counter.resume()
    owner.cut_power()
    owner.power_on()
    assert await_sync(fleet) == (standby, owner)
    standby.cut_power()
    counter.restart()


def test_reinstalled_host_keeps_its_old_disks_in_the_trash_and_takes_the_vm_back(fleet, counter):
    owner, standby = await_sync(fleet)
    known = {it["id"] for it in fleet.json("trash list")}
    owner.reinstall()
    counter.restart()
    # NovaCron is not installed yet. On this slow first boot, Debian's lvm2-monitor can time out waiting for dmeventd.
    assert all("lvm2-monitor.service" in it for it in owner.problems())
    token = re.search(r"novacron-agent join (\S+)", fleet.cli(f"host replace {owner.name}"))[1]
    fleet.join(owner, '[reserve]\ndisk = "0MiB"', token=token)
    owner.run(wait_for("the hint", lambda: re.search("If it is gone, run: (.*)", fleet.cli("pool show fast")))[1])
    assert await_sync(fleet) == (standby, owner)
    assert [it for it in fleet.json("trash list") if it["name"] == "db" and it["id"] not in known]
    standby.cut_power()
    counter.restart()


def test_host_lost_during_a_resynchronisation_leaves_a_usable_replica(fleet, counter):
    owner, standby = await_sync(fleet)
    old = fleet.guest("db", "md5sum /disk/filler")
    with without_drbd(standby):
        wait_for("the loss of the replica", lambda: fleet.json("vm show db").get("unprotected"))
        fleet.write("db")
        fleet.guest("db", "dd if=/dev/urandom of=/disk/more bs=1M count=20 conv=fsync")
        owner.run("tc qdisc add dev enp0s2 root tbf rate 2mbit burst 32kb latency 100ms")
    wait_for("the resynchronisation", lambda: "cs:SyncTarget" in drbd(standby))
    owner.cut_power()
    time.sleep(3 * LEASE_S)
    assert "Primary/" not in drbd(standby)
    fleet.cli(f"host confirm-down {owner.name} --all")
    wait_for("the failover", lambda: fleet.host_of("db") == standby)
    fleet.boot_id("db")
    assert fleet.guest("db", "md5sum /disk/filler; ls /disk/more 2>/dev/null || true") == old
    owner.power_on()
    await_sync(fleet)
    assert [it for it in fleet.json("trash list") if it["name"] == "db"]


def test_ten_power_cuts_lose_no_write(fleet, counter):
    for victims in "owner standby both owner standby owner both standby owner standby".split():
        owner, standby = await_sync(fleet)
        hosts = {"owner": [owner], "standby": [standby], "both": [owner, standby]}[victims]
        for host in hosts:
            host.cut_power()
        if victims == "standby":
            counter.await_progress()
        elif victims == "owner":
            wait_for("the failover", lambda: fleet.host_of("db") == standby)
        for host in hosts:
            host.power_on()
        if victims != "standby":
            counter.restart()
        for host in hosts:
            host.boot_id()
    await_sync(fleet)


def test_sync_needs_a_pool_that_allows_it(fleet):
    with pytest.raises(CommandError, match="needs all disks in LVM or ZFS pools"):
        fleet.cli("vm create db --image small --replicate sync")
