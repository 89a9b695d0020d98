"""The USB devices, serial ports, drives, folders and mediated devices of a host."""

import re
import shlex
from concurrent.futures import ThreadPoolExecutor

import pytest

from fleet import DATA_DISK, GUEST, LEASE_S, Fleet
from machine import TARGET, CommandError, run, wait_for

#: The vendor and product ID of QEMU's USB stick.
STICK = "46f4:0001"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"devices-{request.param}") as fleet, ThreadPoolExecutor() as threads:
        for name in ["h1", "h2"] if request.param == "trixie" else ["h1"]:
            devices = "-device qemu-xhci"
            for serial in ("mine", "other"):
                (file := fleet.work / f"{serial}-{name}").write_text(file.name.ljust(1 << 20))
                devices += f" -blockdev driver=file,node-name={serial},filename={file}"
            (file := fleet.work / f"drive-{name}").write_bytes(bytes(8 << 20))
            (nas := fleet.work / f"nas-{name}").write_bytes(bytes(64 << 20))
            devices += f""" -drive if=none,id=spare,format=raw,file={file} -device virtio-blk-pci,drive=spare,serial=spare
                -drive if=none,id=nas,format=raw,file={nas} -device virtio-blk-pci,drive=nas,serial=nas
                -serial file:{fleet.work}/serial-{name}"""
            fleet.boot(request.param, devices=devices)
        fleet.start_member()
        import_guest_with_usb(fleet)
        fleet.cli(f"site create shop --lease {LEASE_S}s")
        list(threads.map(lambda host: fleet.join(host, site="shop"), fleet.hosts))
        # The default initramfs takes a quarter of an hour to build under emulation.
        fleet.hosts[0].run("printf 'MODULES=dep\\nCOMPRESSLEVEL=1\\n' >/etc/initramfs-tools/conf.d/test")
        yield fleet


def import_guest_with_usb(fleet):
    """Imports the small guest with a host's kernel, because Debian's cloud kernel has no USB."""
    root, initrd = TARGET / "bookworm/root", fleet.work / "initrd.img"
    run(f"""cd {root}; modules=$(echo lib/modules/*); cp {GUEST}/initrd.img {initrd}
        needed=$(grep -E '/(virtio_(pci|blk|net|console|balloon)|xhci-pci|usb-storage|sd_mod|virtiofs)\\.ko:' $modules/modules.dep | tr -d :)
        mkdir -p {fleet.work}/extra/$modules; cd $modules; cp -n --parents -t {fleet.work}/extra/$modules modules.dep $(printf '%s\\n' $needed | sort -u)
        cd {fleet.work}/extra; find . | cpio --quiet -o -H newc >>{initrd}""")
    cmdline = shlex.quote((GUEST / "cmdline").read_text().strip())
    fleet.cli(f"image import usb --kernel {root}/vmlinuz --initrd {initrd} --cmdline {cmdline}")


def plug(host, serial, port):
    host.monitor(f"device_add usb-storage,id={serial},drive={serial},serial={serial},port={port}")


def sticks(fleet):
    """Returns the text on each USB stick that the guest has."""
    script = "modprobe -a xhci-pci usb-storage sd_mod; for it in /dev/sd?; do head -c 16 $it || true; done"
    return fleet.guest("till", script).split()


def test_guest_has_a_serial_port_a_drive_and_a_folder(fleet):
    [host, *_], drive = fleet.hosts, "/dev/disk/by-id/virtio-spare"
    host.run(f"""mkdir /srv/media; echo host >/srv/media/file; mkfs.ext4 -q {drive}; mount {drive} /mnt
        ln -s /etc /srv/link; ln -s $(realpath {drive}) {drive}-twin""")
    offers = {"scale": "--serial-port /dev/ttyS1", "archive": f"--drive {drive}", "twin": f"--drive {drive}-twin",
              "media": "--folder /srv/media", "link": "--folder /srv/link"}
    for name, source in offers.items():
        fleet.cli(f"host device offer h1 {name} {source} --to default")
    fleet.cli(f"host device offer h1 typo --drive {drive}-typo --to default")
    wait_for("the missing drive", lambda: re.findall(r"^(\S+) +free, missing", fleet.cli("host device list h1"), re.M) == ["typo"])

    def assert_refused(vm, devices, reason):
        options = " ".join(f"--host-device {name}" for name in devices)
        fleet.cli(f"vm create {vm} --image usb --memory 192MiB --detach {options}")
        wait_for("the refusal", lambda: reason in fleet.cli(f"vm show {vm}"))

    assert_refused("nas", ["scale", "archive", "media"], "the host is using it")
    host.run("umount /mnt")
    fleet.boot_id("nas")
    assert fleet.guest("nas", """modprobe virtiofs; mount -t virtiofs media /disk; cat /disk/file; echo guest >/disk/file
        echo 2 kg >/dev/ttyS1; echo data | dd of=/dev/$(grep -lx archive /sys/block/*/serial | cut -d/ -f4) conv=fsync""") == "host"
    assert host.run("cat /srv/media/file") == "guest"
    assert (fleet.work / "drive-h1").read_bytes().startswith(b"data\n")
    wait_for("the serial output", lambda: "2 kg" in (fleet.work / "serial-h1").read_text())
    assert_refused("thief", ["twin"], "a guest has it under another name")
    assert_refused("spy", ["link"], "its path has a symbolic link")

    host.run("mkdir /srv/backups")
    fleet.cli("repository create local /srv/backups --host h1 --default")
    fleet.cli("vm disk attach nas data --size 4MiB")
    fleet.back_up("nas")
    with pytest.raises(CommandError, match="cannot include the host's drive"):
        fleet.cli("vm snapshot create nas running")
    fleet.create("viewer", "--host-device media", DATA_DISK, image="usb", memory="192MiB")
    with pytest.raises(CommandError, match="stop it first"):
        fleet.cli("vm snapshot create viewer running")
    for vm in ("thief", "nas"):
        fleet.cli(f"vm delete {vm}")
    fleet.cli("pool create lvm --lvm-thin vg/data")
    wait_for("the pool", lambda: "not found" in fleet.cli("pool show lvm"))
    with pytest.raises(CommandError, match="is offered to guests"):
        fleet.cli("pool format lvm --host h1 --drive spare --erase spare")
    assert (fleet.work / "drive-h1").read_bytes().startswith(b"data\n")
    assert host.run("cat /srv/media/file") == "guest"


def test_host_leaves_the_volumes_on_a_guests_drive_alone_also_at_boot(fleet):
    [host, *_], drive = fleet.hosts, "/dev/disk/by-id/virtio-nas"
    host.run(f"""printf ',20M\\n,20M\\n,\\n' | sfdisk {drive}; udevadm settle; part=$(realpath {drive})
        vgcreate guest ${{part}}1; lvcreate -l 1 guest; vgchange -an guest; mkfs.ext4 -q -L theirs ${{part}}3
        mdadm --create /dev/md9 --run --level 1 -n 1 --force ${{part}}2; udevadm settle; mdadm --stop /dev/md9""")
    fleet.cli(f"host device offer h1 nas --drive {drive} --to default")
    fleet.create("nas", "--host-device nas", image="usb", memory="192MiB")
    wait_for("the new initramfs", lambda: not host.run("ls /etc/udev/rules.d | grep outdated || true"))
    host.take_own_initrd()
    host.run("sync")
    boot = fleet.boot_id("nas")
    host.cut_power()
    host.power_on()

    wait_for("the guest to start again", lambda: fleet.boot_id("nas") != boot)
    active = host.run("dmsetup ls; cat /proc/mdstat || true; ls /dev/disk/*")
    assert not re.search(r"guest|md\d|theirs", active), active
    fleet.cli("vm delete nas")
    fleet.cli("host device withdraw h1 nas")
    wait_for("the drive's return to the host", lambda: host.run("ls /dev/disk/by-label/theirs"))


def test_each_guest_gets_a_mediated_device_of_its_own(fleet):
    [host, *_], uuids = fleet.hosts, [f"00000000-0000-4000-8000-00000000000{number}" for number in (1, 2, 3)]
    if not (module := host.image / "mtty.ko").exists():
        pytest.skip("the sample driver is built only for Debian 13")
    host.upload("/root", module)
    host.run(f"""modprobe -a mdev vfio vfio_iommu_type1; insmod mtty.ko
        for uuid in {uuids[0]} {uuids[1]}; do echo $uuid >/sys/class/mdev_bus/mtty/mdev_supported_types/mtty-1/create; done
        cat >/etc/novacron/agent.d/pool.toml; systemctl restart novacron-agent""", stdin=f"dedicated.devices.shares = {uuids}".encode())
    for vm in ("one", "two"):
        fleet.create(vm, "--device shares=1")
        assert fleet.guest(vm, "grep -lx 0x4348 /sys/bus/pci/devices/*/vendor | wc -l") == "1"
    assert {fleet.json(f"vm show {vm}")["dedicated"]["devices"][0]["mediated"] for vm in ("one", "two")} == set(uuids[:2])
    fleet.cli("vm create three --image small --memory 128MiB --device shares=1 --detach")
    assert "lacks 1 free device" in fleet.cli("vm explain three")


def test_usb_device_reaches_its_guest_after_replugging_and_after_a_failover(fleet):
    [host, *peers] = fleet.hosts
    plug(host, "other", 1)
    plug(host, "mine", 2)
    wait_for("the devices", lambda: fleet.cli("host device list h1").count("not offered") == 2)
    fleet.cli("project create office")
    fleet.cli(f"host device offer h1 stick --usb {STICK} --usb-serial mine --to office")
    fleet.cli("vm create till --image usb --memory 192MiB --host-device stick --ha=recreate --detach")
    assert "offers no device stick" in fleet.cli("vm explain till")
    fleet.cli(f"host device offer h1 stick --usb {STICK} --usb-serial mine --to default")
    boot = fleet.boot_id("till")
    wait_for("the device", lambda: sticks(fleet) == ["mine-h1"])
    with pytest.raises(CommandError, match="cannot withdraw device stick"):
        fleet.cli("host device withdraw h1 stick")

    host.monitor("device_del mine")
    wait_for("the device to leave", lambda: not sticks(fleet) and "assigned, unplugged" in fleet.cli("host device list h1"))
    # The agent also notices what happened while it was stopped.
    host.run("systemctl stop novacron-agent")
    plug(host, "mine", 3)
    host.run("systemctl start novacron-agent")
    wait_for("the replugged device", lambda: sticks(fleet) == ["mine-h1"])
    fleet.cli(f"host device offer h1 stick --usb {STICK} --usb-serial other --to default")
    wait_for("the replacement", lambda: sticks(fleet) == ["other-h1"])
    assert fleet.boot_id("till") == boot
    fleet.cli("vm stop till --force")
    fleet.cli("vm start till")
    wait_for("the device after a restart", lambda: sticks(fleet) == ["other-h1"])

    for peer in peers:
        plug(peer, "mine", 1)
        fleet.cli(f"host device offer h2 stick --usb {STICK} --to default")
        fleet.await_standby("till")
        host.cut_power()
        wait_for("the standby host's device", lambda: fleet.host_of("till") == peer and sticks(fleet) == ["mine-h2"])
