"""The commands of docs/tutorial.md reach an SSH login on a fresh host."""

import pytest

from fleet import Fleet
from machine import PACKAGES, ROOT, run


@pytest.fixture(params=["trixie", "bookworm"])
def fleet(request):
    with Fleet(f"tutorial-{request.param}") as fleet:
        fleet.boot(request.param)
        yield fleet


def test_tutorial_reaches_an_ssh_login_on_kvm(fleet):
    [host], image = fleet.hosts, fleet.work / "debian.qcow2"
    run(["qemu-img", "convert", "-O", "qcow2", ROOT / "target/lab/debian/disk.raw", image])
    host.boot_id()
    host.upload("/novacron-test/packages", *PACKAGES.glob("*_amd64.deb"))
    host.upload("/novacron-test", ROOT / "docs/tutorial.md", ROOT / "tests/hosts/tutorial.sh", image)
    output = host.run("bash /novacron-test/tutorial.sh", timeout_s=3600)
    # The guest prints its name on a line of its own only through the SSH login.
    assert "web-1" in output.splitlines()
    assert "-accel kvm" in host.run("cat /var/log/libvirt/qemu/web-1.log")
