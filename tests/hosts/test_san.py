"""SAN pools on real iSCSI and NVMe/TCP targets with two paths, under AppArmor and inside the sandboxes of the shipped units."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from counter import Counter
from fleet import DATA_DEVICE, LEASE_S, Fleet
from machine import ROOT, CommandError, run, wait_for
from model import DiskModel
from san import IscsiTarget, NvmeTarget, cut

DATA_DISK = 'disks = [{ name = "data", size = "8MiB", pool = "san" }]\n'
ON_H1 = "--host-label name=h1"
POOL_LUN, CONFORMANCE_LUN, USED_LUN, COPY_LUN = 1, 2, 3, 4


@pytest.fixture(scope="module", params=["trixie-iscsi", "bookworm-iscsi", "trixie-nvme"])
def fleet(request):
    with Fleet(f"san-{request.param}") as fleet, ThreadPoolExecutor() as threads:
        release, fleet.protocol = request.param.split("-")
        hosts = [fleet.boot(release) for _ in range(2)]
        fleet.target = target = {"iscsi": IscsiTarget, "nvme": NvmeTarget}[fleet.protocol](fleet)
        fleet.is_encrypted = release == "bookworm"
        fleet.start_member()
        fleet.cli(f"site create shop --lease {LEASE_S}s")

        def set_up(host):
            fleet.join(host, '[reserve]\ndisk = "0MiB"', site="shop", can_encrypt=fleet.is_encrypted)
            target.admit(host)

        list(threads.map(set_up, hosts))
        with pytest.raises(CommandError, match=target.refusal):
            create_pool(fleet, "san", POOL_LUN, key=target.wrong_key, is_encrypted=fleet.is_encrypted)
        fleet.cli(f"pool edit san --key-file {key_file(fleet, target.key)}")
        wait_for("the login", lambda: fleet.cli("pool format san --host h1"))
        await_pool(fleet, "san", len(hosts))
        fleet.cli(f"repository create default {fleet.work}/backups --default")
        yield fleet


def key_file(fleet, key):
    (file := fleet.work / "key").write_text(key)
    return file


def create_pool(fleet, name, lun, options="", key=None, is_encrypted=False):
    options += f" {fleet.passphrase_option()}" * is_encrypted
    options += "".join(f" --portal {portal}" for portal in fleet.target.portals)
    fleet.cli(f"pool create {name} {fleet.target.options(lun)} --key-file {key_file(fleet, key or fleet.target.key)} {options}")


def await_pool(fleet, name, hosts):
    return wait_for("the pool", lambda: (view := fleet.json(f"pool show {name}"))["hosts_ready"] == hosts and view["free"] and view)


def state(host, vm):
    return host.run(f"virsh domstate --reason {vm} 2>&1 || true")


def test_backend_conforms(fleet):
    [host, _], program = fleet.hosts, fleet.work / "conformance"
    run(["strip", "-o", program, ROOT / "target/debug/examples/pool_conformance"])
    host.upload("/root", program)
    host.run(f"chmod +x conformance; ./conformance '{json.dumps(fleet.target.backend(CONFORMANCE_LUN))}' {fleet.target.key} {'encrypted' * fleet.is_encrypted}")


def test_guest_outlasts_the_loss_of_one_path_and_pauses_without_any(fleet):
    [host, _] = fleet.hosts
    fleet.create("db", f"--pool san {ON_H1}", DATA_DISK)
    with Counter(fleet, "db") as counter:
        for portal in fleet.target.portals:
            wait_for("both paths", lambda: fleet.target.active_paths(host) == 2)
            cut(host, portal)
            wait_for("the path to fail", lambda: fleet.target.active_paths(host) == 1)
            counter.await_progress()
            if fleet.protocol == "iscsi":
                wait_for("the condition", lambda: fleet.cli("host disks h1") and "has lost a path" in fleet.cli("doctor || true"))
            cut(host)
        wait_for("both paths", lambda: fleet.target.active_paths(host) == 2)
        cut(host, *fleet.target.portals)
        wait_for("the pause", lambda: state(host, "db") == "paused (I/O error)")
        wait_for("the cause", lambda: "no path" in fleet.cli("pool show san"))
        cut(host)
        counter.await_progress()
        assert fleet.boot_id("db") == counter.boot
        assert "I/O error" not in fleet.guest("db", "dmesg")
    await_pool(fleet, "san", 2)


def test_frozen_host_cannot_write_when_it_wakes_and_its_other_guest_goes_on(fleet):
    fleet.create("db", "--ha --pool san", DATA_DISK)
    old = fleet.host_of("db")
    fleet.create("other", f"--pool san --host-label name={old.name}", DATA_DISK)
    fleet.await_standby("db")
    with Counter(fleet, "db") as counter, Counter(fleet, "other") as bystander:
        old.monitor("stop")
        try:
            wait_for("the failover", lambda: fleet.host_of("db") not in (old, None))
            assert fleet.boot_id("db") != counter.boot
            stored = int(fleet.guest("db", f"head -c 512 {DATA_DEVICE}"))
            data = fleet.write("db")
        finally:
            old.monitor("cont")
        wait_for("a refused write", lambda: re.search("(reservation conflict|critical nexus) error.*WRITE", old.run("journalctl --dmesg")))
        wait_for("the old guest to end", lambda: "running" not in state(old, "db") and "paused" not in state(old, "db"))
        assert stored >= counter.acknowledged
        assert fleet.read("db") == data
        bystander.await_progress()
        assert fleet.boot_id("other") == bystander.boot
    await_pool(fleet, "san", 2)


def test_pool_outlasts_a_restart_of_the_target_with_a_larger_lun_and_a_power_cut_with_a_wrong_clock(fleet):
    if fleet.protocol != "iscsi":
        pytest.skip("needs the LUN's file")
    [host, other], capacity = fleet.hosts, await_pool(fleet, "san", 2)["capacity"]
    fleet.create("db", f"--pool san {ON_H1}", DATA_DISK)
    with Counter(fleet, "db") as counter:
        fleet.target.stop()
        wait_for("the pause", lambda: state(host, "db") == "paused (I/O error)")
        run(f"truncate --size=+256M {fleet.target.files[POOL_LUN]}")
        fleet.target.start()
        counter.await_progress()
        assert fleet.boot_id("db") == counter.boot
        # The guest can write before the host's next check of the pool finds the reservation gone.
        reservation = f"sg_persist --read-reservation /dev/disk/by-id/wwn-*0001000{POOL_LUN}"
        wait_for("the reservation", lambda: "Write Exclusive" in host.run(reservation), timeout_s=LEASE_S)
        wait_for("the new space", lambda: fleet.json("pool show san")["capacity"] != capacity)

        host.run("sync")
        host.cut_power()
        other.run("date --set=+2days")
        try:
            host.power_on()
            counter.restart()
        finally:
            other.run("date --set=-2days")
    # The host has found the LUN while that was reserved, and must send it the guest's flushes all the same.
    modes = host.run("cat /sys/block/{dm-*,sd*}/queue/write_cache")
    assert set(modes.splitlines()) == {"write back"}, modes
    await_pool(fleet, "san", 2)


def test_volume_that_fills_up_is_extended_and_a_full_pool_is_refused(fleet):
    [host, _] = fleet.hosts
    fleet.create("db", ON_H1, DATA_DISK)
    fill = f"dd if=/dev/urandom of=/tmp/data bs=1M count=8; dd if=/tmp/data of={DATA_DEVICE} bs=1M conv=fsync; touch /done"
    fleet.guest("db", fill + "; rm /done")
    # No space is set aside for a snapshot that NovaCron has not taken.
    drives = json.loads(host.run("""virsh qemu-monitor-command db '{"execute": "query-block"}'"""))["return"]
    [node] = [it["inserted"]["node-name"] for it in drives if "/dev/novacron" in it.get("inserted", {}).get("file", "")]
    host.run(f"virsh qemu-monitor-command db --hmp snapshot_blkdev_internal {node} foreign")
    fleet.guest("db", f"(sleep 3; {fill}) >/dev/null 2>&1 &")
    wait_for("the write", lambda: fleet.guest("db", "ls /done"))
    fleet.guest("db", f"echo 3 >/proc/sys/vm/drop_caches; cmp /tmp/data {DATA_DEVICE}")
    assert int(host.run("blockdev --getsize64 $(virsh domblklist db | grep -o '/dev/novacron.*')")) > 16 << 20
    fleet.cli("pool edit san --overcommit 1000")
    with pytest.raises(CommandError, match="not enough (disk|free) space"):
        fleet.cli("volume create large --size 2GiB --pool san")


def test_lun_with_data_is_erased_only_if_it_is_named(fleet):
    if fleet.protocol != "iscsi":
        pytest.skip("needs the LUN's file")
    [host, _], file = fleet.hosts, fleet.target.files[USED_LUN]
    run(f"mkfs.ext4 -q {file}")
    before = file.read_bytes()
    with pytest.raises(CommandError, match="holds ext4; to destroy that, confirm with `--erase (\\S+)`") as error:
        create_pool(fleet, "used", USED_LUN, ON_H1)
    with pytest.raises(CommandError, match="holds ext4"):
        fleet.cli("pool format used --host h1 --erase sda")
    assert file.read_bytes() == before
    erase = f"pool format used --host h1 --erase {str(error.value).split('--erase ')[1].split('`')[0]}"
    fleet.cli(erase)
    await_pool(fleet, "used", 1)
    with pytest.raises(CommandError, match="already"):
        fleet.cli(erase)
    fleet.cli("pool delete used")

    # The same LUN, as a device that the host sees already.
    [link] = host.run(f"ls /dev/disk/by-id/wwn-*0001000{USED_LUN}").split()
    fleet.cli(f"pool create device --shared-device {link} {ON_H1}")
    fleet.cli("volume create kept --size 4MiB --pool device")
    assert "novacron" not in host.run("lvs --noheadings 2>/dev/null || true")


def test_copy_of_a_lun_gets_no_write_of_the_original_and_no_guest_gets_the_lun(fleet):
    if fleet.protocol != "iscsi":
        pytest.skip("needs the LUN's file")
    [host, other], copy = fleet.hosts, fleet.work / "copy"
    fleet.create("db", f"--pool san {ON_H1}", DATA_DISK)
    run(f"cp {fleet.target.files[POOL_LUN]} {copy}; tgtadm --mode logicalunit --op new --tid 1 --lun {COPY_LUN} --backing-store {copy}")
    with Counter(fleet, "db") as counter:
        with pytest.raises(CommandError, match="it sees the storage of pool san"):
            create_pool(fleet, "copy", COPY_LUN, ON_H1, is_encrypted=fleet.is_encrypted)
        before = run(f"tail --bytes=+64M {copy} | md5sum")
        for _ in range(20):
            counter.await_progress()
        assert run(f"tail --bytes=+64M {copy} | md5sum") == before
    fleet.cli("pool delete copy")

    fleet.cli(f"host device offer h2 lun --drive {other.run(f'ls /dev/disk/by-id/wwn-*0001000{POOL_LUN}')} --to default")
    fleet.cli("vm create spy --image small --memory 128MiB --host-device lun --detach")
    wait_for("the refusal", lambda: "it holds a SAN pool" in fleet.cli("vm show spy"))
    fleet.cli("vm delete spy")
    fleet.cli("host device withdraw h2 lun")


def test_random_operations_keep_the_data(fleet):
    DiskModel(fleet, "san", can_encrypt=fleet.is_encrypted).run()
