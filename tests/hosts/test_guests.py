"""Operations on the guests of one host, under KVM and AppArmor."""

import pytest

from fleet import DATA_DEVICE, DATA_DISK, GUEST, Fleet
from machine import OUTSIDE, CommandError, needs_hardware, run, wait_for


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"guests-{request.param}") as fleet:
        host = fleet.boot(request.param)
        fleet.start_member()
        host.boot_id()
        function = host.run("""
            cd /sys/bus/pci/drivers/igb/0000:*
            echo 0 >sriov_drivers_autoprobe
            echo 1 >sriov_numvfs
            modprobe vfio-pci
            echo vfio-pci >virtfn0/driver_override
            basename "$(readlink virtfn0)" | tee /sys/bus/pci/drivers/vfio-pci/bind""")
        fleet.join(host, f'[dedicated]\ndevices = {{ nic = ["{function}"] }}')
        host.run("mkdir -p /srv/backups")
        fleet.cli("repository create local /srv/backups --host h1 --default")
        yield fleet


def test_guest_has_dhcp_dns_nat_consoles_and_hot_plug(fleet):
    fleet.create("web", spec='display = "vnc"\ncpus_max = 2')
    assert fleet.address("web") in fleet.guest("web", "nslookup -type=a web")
    fleet.guest("web", f"ping -c1 -W20 {OUTSIDE}; test -d /sys/class/net/eth0/queues/rx-0")
    assert "NOVACRON GUEST READY" in fleet.cli("vm console web")
    fleet.cli(f"vm screenshot web {fleet.work}/screen.png")
    assert (fleet.work / "screen.png").read_bytes().startswith(b"\x89PNG")

    fleet.cli("vm disk attach web data --size 4MiB")
    fleet.cli("vm disk resize web data 8MiB")
    wait_for("the larger disk", lambda: fleet.guest("web", f"blockdev --getsize64 {DATA_DEVICE}") == str(8 << 20))
    fleet.cli("vm disk limit web data --iops 321")
    assert "iops_sec>321<" in fleet.hosts[0].run("virsh dumpxml web")
    fleet.cli("vm nic attach web default")
    wait_for("the second NIC", lambda: fleet.guest("web", "ip link show eth1"))


def test_guest_has_a_virtual_function(fleet):
    fleet.create("router", "--device nic=1")
    # The device id of a virtual function of Intel's 82576.
    assert "PCI_ID=8086:10CA" in fleet.guest("router", "cat /sys/bus/pci/devices/*/uevent")


def test_snapshot_clone_and_move_to_any_directory_keep_the_data(fleet):
    fleet.create("db", spec=DATA_DISK)
    boot, data = fleet.boot_id("db"), fleet.write("db")
    fleet.cli("vm snapshot create db before")
    assert fleet.write("db") != data
    fleet.cli("vm snapshot revert db before")
    assert (fleet.boot_id("db"), fleet.read("db")) == (boot, data)
    fleet.cli("vm snapshot delete db before")

    fleet.cli("vm clone db twin")
    assert fleet.read("twin") == data

    fleet.hosts[0].run("mkdir -p /tank/vms")
    fleet.cli("pool create tank --dir /tank/vms")
    wait_for("the pool", lambda: fleet.json("pool show tank")["state"] == "ready")
    fleet.cli("vm migrate db --pool tank")
    assert (fleet.boot_id("db"), fleet.read("db")) == (boot, data)
    assert fleet.hosts[0].run("virsh domblklist db").count("/tank/vms/") == 2


def test_backups_restore_disks_and_files(fleet):
    fleet.create("shop", spec=DATA_DISK)
    old, full = fleet.write("shop"), fleet.back_up("shop")
    new, incremental = fleet.write("shop"), fleet.back_up("shop")
    assert incremental["statistics"]["read"] < full["statistics"]["read"]
    fleet.cli("vm stop shop")
    stopped = fleet.back_up("shop")
    wait_for("the reader's VM", lambda: fleet.cli(f"backup files {stopped['name']} /root"))
    fleet.cli(f"backup extract {stopped['name']} /root/whole/data {fleet.work}/data")
    assert run(f"md5sum {fleet.work}/data").split()[0] == new.split()[0]

    fleet.cli(f"backup restore {full['name']} --in-place --start")
    assert fleet.read("shop") == old
    fleet.cli("vm stop shop --force")
    fleet.cli(f"backup restore {incremental['name']} --in-place --live")
    assert fleet.read("shop") == new


def test_freed_memory_returns_to_the_host_and_a_panic_restarts_the_guest(fleet):
    def resident_mib():
        return int(fleet.hosts[0].run("ps -o rss= -p $(cat /run/libvirt/qemu/cache.pid)")) >> 10

    fleet.create("cache", memory="384MiB")
    fleet.guest("cache", "dd if=/dev/zero of=/tmp/fill bs=1M count=128")
    full_mib = resident_mib()
    fleet.guest("cache", "rm /tmp/fill")
    wait_for("100 MiB to return", lambda: resident_mib() < full_mib - 100)

    boot = fleet.boot_id("cache")
    fleet.guest("cache", "modprobe pvpanic-mmio; (sleep 5; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &")
    wait_for("a restart", lambda: fleet.boot_id("cache") != boot)


@pytest.mark.parametrize("firmware", ["bios", pytest.param("uefi", marks=needs_hardware)])
def test_windows_profile_keeps_its_tpm_and_secure_boot(fleet, firmware):
    def check(vm):
        fleet.boot_id(vm)
        log = fleet.guest(vm, "dmesg")
        assert "ACPI: TPM2" in log
        assert ("Secure boot enabled" in log) == (firmware == "uefi")

    spec = f'os = "windows"\nroot.bus = "virtio"\nfirmware = "{firmware}"\n'
    if firmware == "uefi":
        fleet.cli(f"image import uefi --disk {GUEST}/uefi.raw --raw")
        fleet.create("desk", spec=spec, image="uefi", memory="384MiB")
    else:
        fleet.create("desk", spec=spec + "secure_boot = false\ntpm = true")
    check("desk")
    assert "hv-stimer=on" in fleet.hosts[0].run("cat /var/log/libvirt/qemu/desk.log")
    fleet.cli("vm snapshot create desk before")
    fleet.cli("vm snapshot delete desk before")
    backup = fleet.back_up("desk")
    fleet.cli("vm stop desk --force")
    fleet.cli(f"backup restore {backup['name']} --in-place")
    fleet.cli("vm clone desk twin")
    check("twin")


def test_broken_network_service_fails_the_check_the_start_and_doctor(fleet):
    [host], drop_in = fleet.hosts, "/run/systemd/system/novacron-network.service.d"
    restart = "systemctl daemon-reload; systemctl restart novacron-network"
    assert "ok    network" in host.run("novacron-agent check")
    host.run(f"mkdir {drop_in}; printf '[Service]\\nCapabilityBoundingSet=~CAP_SETUID' >{drop_in}/test.conf; {restart}")
    try:
        with pytest.raises(CommandError, match="FAIL  network .*dnsmasq"):
            host.run("novacron-agent check")
        with pytest.raises(CommandError, match="failed: cannot set up network default"):
            fleet.create("web")
        with pytest.raises(CommandError, match="network default has failed"):
            fleet.cli("doctor")
    finally:
        host.run(f"rm -r {drop_in}; {restart}")
    fleet.address("web")
