"""Pinned CPUs, huge pages and a passed-through device, on a host with two NUMA nodes."""

import re

import pytest

from fleet import Fleet


@pytest.fixture(scope="module", params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"dedicated-{request.param}") as fleet:
        host = fleet.boot(request.param, numa_nodes=2, cpus=4)
        fleet.start_member()
        host.boot_id()
        function = host.run("""
            echo 64 | tee /sys/devices/system/node/node?/hugepages/hugepages-2048kB/nr_hugepages >/dev/null
            cd /sys/bus/pci/drivers/igb/0000:*
            echo 0 >sriov_drivers_autoprobe
            echo 1 >sriov_numvfs
            modprobe vfio-pci
            echo vfio-pci >virtfn0/driver_override
            basename "$(readlink virtfn0)" | tee /sys/bus/pci/drivers/vfio-pci/bind""")
        fleet.join(host, f'[dedicated]\ncpus = "1,3"\ndevices = {{ nic = ["{function}"] }}')
        yield fleet


def test_guest_has_pinned_cpus_and_huge_pages_on_both_nodes(fleet):
    [host] = fleet.hosts
    fleet.create("fast", "--cpus 2 --dedicated-cpus --hugepages 2MiB --numa-nodes 2", memory="160MiB")
    process = "/proc/" + host.run("cat /run/libvirt/qemu/fast.pid")
    pins = host.run(f"grep -l '^Name:.CPU ' {process}/task/*/status | xargs awk '/Cpus_allowed_list/ {{ print $2 }}'")
    assert sorted(pins.split()) == ["1", "3"]
    assert sorted(re.findall(r"N\d=\d+", host.run(f"grep -w huge {process}/numa_maps"))) == ["N0=40", "N1=40"]
    assert "ok    hugepages" in host.run("novacron-agent check")


def test_guest_has_a_virtual_function(fleet):
    fleet.create("router", "--device nic=1")
    # The device id of a virtual function of Intel's 82576.
    assert "PCI_ID=8086:10CA" in fleet.guest("router", "cat /sys/bus/pci/devices/*/uevent")
