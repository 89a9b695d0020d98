"""USB devices of a host, which its emulator plugs in and out."""

import shlex
from concurrent.futures import ThreadPoolExecutor
from socket import AF_UNIX, socket as Socket

import pytest

from fleet import GUEST, LEASE_S, Fleet
from machine import TARGET, CommandError, run, wait_for

#: The vendor and product ID of QEMU's USB stick.
STICK = "46f4:0001"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"devices-{request.param}") as fleet, ThreadPoolExecutor() as threads:
        for name in ["h1", "h2"] if request.param == "trixie" else ["h1"]:
            devices = f"-device qemu-xhci -monitor unix:/run/{name}.monitor,server,nowait"
            for serial in ("mine", "other"):
                (file := fleet.work / f"{serial}-{name}").write_text(file.name.ljust(1 << 20))
                devices += f" -blockdev driver=file,node-name={serial},filename={file}"
            fleet.boot(request.param, devices=devices)
        fleet.start_member()
        import_guest_with_usb(fleet)
        fleet.cli(f"site create shop --lease {LEASE_S}s")
        list(threads.map(lambda host: fleet.join(host, site="shop"), fleet.hosts))
        yield fleet


def import_guest_with_usb(fleet):
    """Imports the small guest with a host's kernel, because Debian's cloud kernel has no USB."""
    root, initrd = TARGET / "bookworm/root", fleet.work / "initrd.img"
    run(f"""cd {root}; modules=$(echo lib/modules/*); cp {GUEST}/initrd.img {initrd}
        needed=$(grep -E '/(virtio_(pci|blk|net|console|balloon)|xhci-pci|usb-storage|sd_mod)\\.ko:' $modules/modules.dep | tr -d :)
        mkdir -p {fleet.work}/extra/$modules; cd $modules; cp -n --parents -t {fleet.work}/extra/$modules modules.dep $(printf '%s\\n' $needed | sort -u)
        cd {fleet.work}/extra; find . | cpio --quiet -o -H newc >>{initrd}""")
    cmdline = shlex.quote((GUEST / "cmdline").read_text().strip())
    fleet.cli(f"image import usb --kernel {root}/vmlinuz --initrd {initrd} --cmdline {cmdline}")


def monitor(host, command):
    with Socket(AF_UNIX) as socket:
        socket.connect(f"/run/{host.name}.monitor")
        socket.sendall(f"{command}\n".encode())
        output = b""
        while output.count(b"(qemu)") < 2:
            output += socket.recv(4096)
    assert b"Error" not in output, output


def plug(host, serial, port):
    monitor(host, f"device_add usb-storage,id={serial},drive={serial},serial={serial},port={port}")


def sticks(fleet):
    """Returns the text on each USB stick that the guest has."""
    script = "modprobe -a xhci-pci usb-storage sd_mod; for it in /dev/sd?; do head -c 16 $it || true; done"
    return fleet.guest("till", script).split()


def test_device_reaches_its_guest_after_replugging_and_after_a_failover(fleet):
    [host, *peers] = fleet.hosts
    plug(host, "other", 1)
    plug(host, "mine", 2)
    wait_for("the devices", lambda: fleet.cli("host usb list h1").count("not offered") == 2)
    fleet.cli("project create office")
    fleet.cli(f"host usb offer h1 stick --id {STICK} --serial mine --to office")
    fleet.cli("vm create till --image usb --memory 192MiB --usb stick --ha=recreate --no-wait")
    assert "offers no USB device stick" in fleet.cli("vm explain till")
    fleet.cli(f"host usb offer h1 stick --id {STICK} --serial mine --to default")
    boot = fleet.boot_id("till")
    wait_for("the device", lambda: sticks(fleet) == ["mine-h1"])
    with pytest.raises(CommandError, match="cannot withdraw USB device stick"):
        fleet.cli("host usb withdraw h1 stick")
    with pytest.raises(CommandError, match="stop it first"):
        fleet.cli("vm snapshot create till running")

    monitor(host, "device_del mine")
    wait_for("the device to leave", lambda: not sticks(fleet) and "assigned, unplugged" in fleet.cli("host usb list h1"))
    # The agent also notices what happened while it was stopped.
    host.run("systemctl stop novacron-agent")
    plug(host, "mine", 3)
    host.run("systemctl start novacron-agent")
    wait_for("the replugged device", lambda: sticks(fleet) == ["mine-h1"])
    fleet.cli(f"host usb offer h1 stick --id {STICK} --serial other --to default")
    wait_for("the replacement", lambda: sticks(fleet) == ["other-h1"])
    assert fleet.boot_id("till") == boot
    fleet.cli("vm stop till --force")
    fleet.cli("vm start till")
    wait_for("the device after a restart", lambda: sticks(fleet) == ["other-h1"])

    for peer in peers:
        plug(peer, "mine", 1)
        fleet.cli(f"host usb offer h2 stick --id {STICK} --to default")
        fleet.await_standby("till")
        host.cut_power()
        wait_for("the standby host's device", lambda: fleet.host_of("till") == peer and sticks(fleet) == ["mine-h2"])
