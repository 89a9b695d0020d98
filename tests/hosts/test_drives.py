"""The health of drives, RAID arrays and thin pools, read inside the sandbox of the shipped unit."""

import pytest

from fleet import Fleet
from machine import wait_for

#: QEMU's device for each serial number. Bit 2 of the warning says that the drive is unreliable.
DRIVES = {"left": "nvme", "right": "nvme", "dying": "nvme,smart_critical_warning=4", "sata": "ide-hd", "broken": "nvme"}
FAILING_READS = "file.driver=blkdebug,file.inject-error.0.event=read_aio,rerror=report,file.image.filename"


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"drives-{request.param}") as fleet:
        devices = ""
        for serial, device in DRIVES.items():
            with (file := fleet.work / serial).open("wb") as content:
                content.truncate(64 << 20)
            source = FAILING_READS if serial == "broken" else "file"
            devices += f" -drive if=none,id={serial},format=raw,{source}={file} -device {device},drive={serial},serial={serial}"
        host = fleet.boot(request.param, devices=devices)
        fleet.start_member()
        fleet.join(host)
        yield fleet


def drives(fleet):
    return {drive["serial"] or drive["name"]: drive for drive in fleet.json("host disks h1")["drives"]}


def await_problem(fleet, text, is_present=True):
    fleet.cli("host disks h1")
    wait_for(text, lambda: (text in fleet.cli("doctor || true")) == is_present)


def test_failing_drive_is_reported_unasked_and_only_a_blank_one_counts_as_empty(fleet):
    [host] = fleet.hosts
    wait_for("the report", lambda: "(serial dying) is failing" in fleet.cli("doctor || true"))
    found = drives(fleet)
    assert [found[serial]["smart"]["health"] for serial in ("left", "sata", "dying", "vda")] == ["good", "good", "failing", "unknown"]
    assert (found["left"]["signatures"], found["broken"]["signatures"], found["vda"]["used_by"]) == ([], None, ["/"])

    # Only the second copy of the partition table is left.
    disk = "/dev/" + found["dying"]["name"]
    host.run(f"echo label: gpt | sfdisk {disk}; dd if=/dev/zero of={disk} bs=1M count=1 conv=fsync")
    assert drives(fleet)["dying"]["signatures"] == ["gpt"]


def test_degraded_array_is_reported_until_it_is_rebuilt(fleet):
    [host], found = fleet.hosts, drives(fleet)
    left, right = ("/dev/" + found[serial]["name"] for serial in ("left", "right"))
    host.run(f"mdadm --create /dev/md0 --run --level 1 -n 2 --assume-clean {left} {right}; mdadm /dev/md0 --fail {right}")
    await_problem(fleet, "array md0 is degraded")
    assert drives(fleet)["left"]["used_by"] == ["md0"]
    host.run(f"mdadm /dev/md0 --remove {right}; mdadm /dev/md0 --add {right}; mdadm --wait /dev/md0 || true")
    await_problem(fleet, "array md0", is_present=False)


def test_thin_pool_is_reported_as_it_fills(fleet):
    [host] = fleet.hosts
    host.run(f"""vgcreate vg /dev/{drives(fleet)["sata"]["name"]}
        lvcreate --thinpool vg/data --size 20M --virtualsize 100M --name guest""")
    for mib, percent in ((17, 80), (20, 95)):
        host.run(f"dd if=/dev/zero of=/dev/vg/guest bs=1M count={mib} conv=fsync")
        await_problem(fleet, f"thin pool vg-data has used at least {percent} % of its data space")
    query = "metrics query novacron_host_thin_pool_used_ratio --since 5m"
    wait_for("the metric", lambda: "vg-data" in fleet.cli(query))
