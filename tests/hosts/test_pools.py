"""LVM-thin and ZFS pools, under AppArmor and inside the sandboxes of the shipped units."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from fleet import DATA_DEVICE, Fleet
from machine import ROOT, CommandError, run, wait_for
from model import DiskModel

#: The size of each drive in MiB, by serial number.
DRIVES = {"lvm1": 512, "lvm2": 512, "zfs1": 512, "zfs2": 512, "zfs3": 512, "spare": 256, "tiny": 64}
ON_H1 = "--host-label name=h1"
MARKER = "confidential-7f3a9c"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"pools-{request.param}") as fleet, ThreadPoolExecutor() as threads:
        fleet.has_zfs = fleet.is_encrypted = request.param == "trixie"
        encrypt = "--encrypt" * fleet.is_encrypted
        for number in range(2 if fleet.has_zfs else 1):
            devices = ""
            for serial, mib in DRIVES.items():
                with (file := fleet.work / f"{serial}-{number}").open("wb") as content:
                    content.truncate(mib << 20)
                devices += f" -drive if=none,id={serial},format=raw,file={file} -device virtio-blk-pci,drive={serial},serial={serial}"
            fleet.boot(request.param, devices=devices)
        fleet.start_member()
        # The default reserve is larger than these pools.
        list(threads.map(lambda host: fleet.join(host, '[reserve]\ndisk = "0MiB"', can_encrypt=True), fleet.hosts))
        fleet.cli(f"repository create default {fleet.work}/backups --default")
        assert "pool format" in fleet.cli("pool create lvm --lvm-thin my-vg/data")
        wait_for("the cause", lambda: 'Volume group "my-vg" not found' in fleet.cli("pool show lvm"))
        fleet.cli(f"pool format lvm --host h1 --drive lvm1 --drive lvm2 {encrypt}")
        if fleet.has_zfs:
            fleet.hosts[0].run("systemctl enable zfs.target")
            fleet.cli("pool create zfs --zfs tank/vms")
            formats = ["lvm --host h2 --drive lvm1", "zfs --host h1 --drive zfs1 --drive zfs2 --drive zfs3",
                       "zfs --host h2 --drive zfs1 --drive zfs2"]
            list(threads.map(lambda options: fleet.cli(f"pool format {options} {encrypt}"), formats))
        yield fleet


@pytest.fixture(params=["lvm", "zfs"])
def pool(fleet, request):
    if request.param == "zfs" and not fleet.has_zfs:
        pytest.skip("this host has no ZFS")
    return request.param


def drive(fleet, serial):
    return "/dev/" + next(it["name"] for it in fleet.json("host disks h1")["drives"] if it["serial"] == serial)


def device_of(fleet, vm, name):
    return next(word for word in fleet.host_of(vm).run(f"virsh domblklist {vm}").split() if f".{name}." in word)


def test_backend_conforms(fleet, pool):
    [host, *_], program = fleet.hosts, fleet.work / "conformance"
    run(["strip", "-o", program, ROOT / "target/debug/examples/pool_conformance"])
    host.upload("/root", program)
    setup, backend, cleanup = {
        "lvm": (f"vgcreate test {(spare := drive(fleet, 'spare'))}; lvcreate --thinpool test/pool --size 200M",
                {"kind": "lvm-thin", "volume_group": "test", "thin_pool": "pool"}, f"vgremove -f test; pvremove {spare}"),
        "zfs": ("zfs create tank/test", {"kind": "zfs", "dataset": "tank/test"}, "zfs destroy -r tank/test"),
    }[pool]
    host.run(f"{setup}; chmod +x conformance; ./conformance '{json.dumps(backend)}'; {cleanup}")


def test_random_operations_keep_the_data(fleet, pool):
    other = "zfs" if pool == "lvm" and fleet.has_zfs else "-"
    DiskModel(fleet, pool, other=other, can_encrypt=fleet.is_encrypted, snapshots_migrate=False).run()
    with pytest.raises(CommandError, match="cannot be replicated"):
        fleet.cli(f"vm create copy --image small --pool {pool} --replicate 1h")


def test_volume_that_leaves_an_encrypted_pool_stays_encrypted(fleet):
    if not fleet.is_encrypted:
        pytest.skip("needs an encrypted pool")
    fleet.create("db", ON_H1, 'disks = [{ name = "data", size = "4MiB", pool = "lvm" }]')
    fleet.guest("db", f"echo moved-{MARKER} | dd of={DATA_DEVICE} conv=fsync")
    fleet.cli("vm stop db --force")
    fleet.cli("vm disk detach db data")
    wait_for("the move", lambda: fleet.cli("volume move db-data --pool=- --host h1") or True)
    [line] = fleet.hosts[0].run(f"grep -rlaF moved-{MARKER} --include='*.qcow2' /var/lib/novacron | xargs lsattr").splitlines()
    assert "E" in line.split()[0], line
    fleet.cli("volume delete db-data")


def test_snapshots_stop_a_migration_that_would_lose_them(fleet):
    if len(fleet.hosts) == 1:
        pytest.skip("needs two hosts")
    fleet.create("db", "--pool lvm")
    fleet.cli("vm snapshot create db kept")
    with pytest.raises(CommandError, match="cannot migrate; delete them first"):
        fleet.cli("vm migrate db")
    assert "kept" in fleet.cli("vm snapshot list db")


def test_drive_with_data_is_erased_only_if_it_is_named_and_unused(fleet):
    [host, *_], spare = fleet.hosts, drive(fleet, "spare")
    fleet.cli(f"pool create second --lvm-thin second/data {ON_H1}")
    host.run(f"echo , | sfdisk {spare}; udevadm settle; mkfs.ext4 -q {spare}1; mount {spare}1 /mnt; echo mine >/mnt/file")
    with pytest.raises(CommandError, match="is in use by /mnt"):
        fleet.cli("pool format second --host h1 --drive spare --erase spare")
    host.run("umount /mnt")
    for options in ("", f"--erase {spare[5:]}", "--drive tiny --erase tiny"):
        with pytest.raises(CommandError, match="holds dos, ext4; to destroy that, confirm with `--erase spare`"):
            fleet.cli(f"pool format second --host h1 --drive spare {options}")
    for serial in ("lvm1", "zfs1") if fleet.has_zfs else ("lvm1",):
        with pytest.raises(CommandError, match="is in use"):
            fleet.cli(f"pool format second --host h1 --drive spare --drive {serial} --erase spare --erase {serial}")
    assert host.run(f"mount {spare}1 /mnt; cat /mnt/file; umount /mnt") == "mine"
    fleet.cli("pool format second --host h1 --drive spare --erase spare")
    wait_for("the audit record", lambda: re.search(r'format \[spare] of host h1 for pool second, erasing \[spare]"', fleet.cli("-o json audit list")))
    with pytest.raises(CommandError, match="exists already"):
        fleet.cli("pool format second --host h1 --drive tiny")
    assert "disks/format" in fleet.cli("audit list")
    fleet.cli("pool delete second")
    host.run(f"vgremove -f second; pvremove {spare}")

    if not fleet.has_zfs:
        fleet.cli("pool create zfs --zfs tank/vms")
        with pytest.raises(CommandError, match="install the package zfs-dkms"):
            fleet.cli("pool format zfs --host h1 --drive spare")
        fleet.cli("pool delete zfs")


def test_exported_zfs_pool_is_not_offered_for_erasure(fleet):
    if not fleet.has_zfs:
        pytest.skip("this host has no ZFS")
    [host, *_], spare = fleet.hosts, drive(fleet, "spare")
    host.run(f"zpool create -m none old {spare}; zpool export old; udevadm trigger --settle {spare}1")
    fleet.cli(f"pool create old --zfs old {ON_H1}")
    with pytest.raises(CommandError, match=f"to keep its data, run: {(command := f'zpool import -f -d {spare}1 old')}"):
        fleet.cli("pool format old --host h1 --drive spare --erase spare")
    wait_for("the hint", lambda: command in fleet.cli("pool show old"))
    host.run(command)
    fleet.create("db", "--pool old")
    fleet.cli("vm delete db")
    wait_for("the trash", lambda: [fleet.cli(f"trash purge {it['id']}") for it in fleet.json("trash list") if "old" in it["pools"]])
    wait_for("the deletion", lambda: fleet.cli("pool delete old"))

    # A dataset in a ZFS pool that the host has already.
    fleet.cli(f"pool create within --zfs old/secret {ON_H1}")
    fleet.cli("pool format within --host h1 --encrypt")
    wait_for("the report", lambda: fleet.json("pool show within")["hosts_encrypting"] == 1)
    host.run("zfs unload-key old/secret; systemctl restart novacron-agent")
    wait_for("the key", lambda: host.run("zfs get -Hovalue keystatus old/secret") == "available")
    fleet.cli("pool delete within")
    host.run(f"zpool destroy old; wipefs --all {spare}1 {spare}")


def test_full_pool_pauses_its_guest_until_there_is_space(fleet):
    [host, *_] = fleet.hosts
    # A host that is short of space would make room by purging the trash.
    wait_for("an empty trash", lambda: fleet.cli("trash purge --all >/dev/null; echo done") and not fleet.json("trash list"))
    fleet.create("db", ON_H1, 'disks = [{ name = "data", size = "16MiB", pool = "lvm" }]\n')
    boot = fleet.boot_id("db")
    host.run("lvcreate --thinpool my-vg/data --virtualsize 1G --name filler; dd if=/dev/zero of=/dev/my-vg/filler bs=4M oflag=direct || true")
    wait_for("the condition", lambda: fleet.cli("host disks h1") and "my--vg-data has used at least 95" in fleet.cli("doctor || true"))
    fleet.guest("db", f"dd if=/dev/urandom of=/tmp/data bs=1M count=2; (sleep 5; dd if=/tmp/data of={DATA_DEVICE} conv=fsync && touch /done) >/dev/null 2>&1 &")
    wait_for("the pause", lambda: "paused" in host.run("virsh domstate db"))
    with pytest.raises(CommandError, match="not enough (disk|free) space"):
        fleet.cli("volume create more --size 4MiB --pool lvm --host h1")
    host.run("lvremove -y my-vg/filler")
    wait_for("the write", lambda: fleet.guest("db", "ls /done"))
    fleet.guest("db", f"echo 3 >/proc/sys/vm/drop_caches; head -c 2097152 {DATA_DEVICE} | cmp - /tmp/data")
    assert fleet.boot_id("db") == boot


def test_power_cut_with_a_lost_drive_keeps_the_data_and_activates_nothing_of_a_guest(fleet):
    [host, *_], pools = fleet.hosts, ["lvm", "zfs"] if fleet.has_zfs else ["lvm"]
    # Each guest has a volume group and a RAID array of its own. udev may still be at work on the loop devices, so they stay until the power cut.
    host.run("""cd /tmp; truncate -s 16M group array; a=$(losetup -f --show group); b=$(losetup -f --show array)
        vgcreate guest $a; lvcreate -l 1 guest; vgchange -an guest
        mdadm --create /dev/md9 --run --level 1 -n 1 --force $b; mdadm --stop /dev/md9""")
    for pool in pools:
        disks = ", ".join(f'{{ name = "{name}", size = "16MiB", pool = "{pool}" }}' for name in ("group", "array"))
        fleet.create(pool, f"--pool {pool} {ON_H1}", f"disks = [{disks}]\n")
        for name in ("group", "array"):
            host.run(f"dd if=/tmp/{name} of={device_of(fleet, pool, 'data' + name)} conv=fsync")
        fleet.guest(pool, f"echo {MARKER} >/disk/marker; sync")
    data = {pool: fleet.write(pool) for pool in pools}
    # A revert was cut off between removing the disk and renaming its successor.
    fleet.cli("vm disk attach lvm data --size 4MiB --pool lvm")
    wait_for("the disk", lambda: fleet.guest("lvm", f"ls {DATA_DEVICE}").startswith("/dev"))
    fleet.cli("vm snapshot create lvm before")
    data["lvm"], name = fleet.write("lvm"), device_of(fleet, "lvm", "datadata").rpartition("/")[2]
    volume = f"my-vg/data.{name}"
    host.run(f"systemctl kill --signal=STOP novacron-agent; lvrename {volume} {volume}.next; sync")
    host.cut_power()
    for serial in ("lvm1", "zfs1", "zfs2", "zfs3"):
        is_readable = MARKER.encode() in (fleet.work / f"{serial}-0").read_bytes()
        assert is_readable == (serial == "lvm1" and not fleet.is_encrypted), serial
    for serial in ("lvm2", "zfs2"):
        with (fleet.work / f"{serial}-0").open("wb") as content:
            content.truncate(DRIVES[serial] << 20)
    host.power_on()

    assert {pool: fleet.read(pool) for pool in pools} == data
    with pytest.raises(CommandError, match="cannot change"):
        fleet.cli("vm snapshot revert lvm before")
    assert fleet.read("lvm") == data["lvm"]
    active = host.run("udevadm settle; dmsetup ls; cat /proc/mdstat")
    assert "guest" not in active and "md1" not in active and "md9" not in active
    fleet.cli("host disks h1")
    for array in ["my--vg-data_tdata"] + ["tank"] * fleet.has_zfs:
        wait_for("the condition", lambda: f"array {array} is degraded" in fleet.cli("doctor || true"))

    fleet.cli("pool format lvm --host h1 --drive lvm2 --add")
    host.run("for it in tmeta tdata; do lvconvert --repair --yes my-vg/data_$it; done; vgreduce --removemissing --force my-vg")
    wait_for("the repair", lambda: fleet.cli("host disks h1") and "my--vg-data_tdata is degraded" not in fleet.cli("doctor || true"))
    fleet.cli("vm snapshot revert lvm before")
    assert fleet.json("pool show lvm")["hosts_encrypting"] == len(fleet.hosts) * fleet.is_encrypted
