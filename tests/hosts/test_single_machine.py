"""One machine that is both member and host, through shutdowns, power cuts and an upgrade."""

import re
import socket
import threading

import pytest

from fleet import Fleet, package
from machine import OUTSIDE, ROOT, run, wait_for


@pytest.fixture(scope="module")
def fleet():
    with Fleet("single-machine") as fleet:
        host = fleet.boot("trixie")
        fleet.install(host, "novacron", "novacron-agent", "novacron-controlplane", "novacron-updater")
        # The network must exist as soon as the setup returns.
        host.run(f"novacron-setup --address {host.address}; novacron network show default")
        fleet.context = fleet.work / "admin.toml"
        fleet.context.touch(0o600)
        fleet.context.write_text(host.run("cat .config/novacron/config.toml"))
        fleet.import_guest()
        yield fleet


def test_shutdown_stops_guests_in_order_and_saves_those_that_ask(fleet):
    [host] = fleet.hosts
    fleet.create("app", "--ha=recreate", "start_order = 2")
    fleet.create("paused", spec="start_order = 1")
    fleet.create("saved", spec='on_host_shutdown = "save"')
    # The host must wait for a slow guest.
    fleet.guest("app", "echo 45 >/delay")
    fleet.cli("vm pause paused")
    boot, data = fleet.boot_id("saved"), fleet.write("saved")
    host.shut_down()
    host.power_on()

    assert (fleet.boot_id("saved"), fleet.read("saved")) == (boot, data)
    fleet.cli("vm resume paused")
    for vm in ("app", "paused"):
        fleet.boot_id(vm)
        fleet.guest(vm, "test -s /disk/shutdown")
    app, paused = host.run("cd /var/log/libvirt/qemu; grep -h 'shutting down, reason' app.log paused.log").splitlines()
    assert app < paused, "the lines begin with their time"


class Writer:
    """Has a guest append numbered records to a file. It reports each over the network after its fsync."""

    def __init__(self, fleet, vm, file):
        self.flushed = 0
        with socket.create_server((OUTSIDE, 0)) as server:
            server.settimeout(300)
            fleet.address(vm)
            fleet.guest(vm, f"""(n=0; while n=$((n + 1)); printf '%4095d\\n' $n >>{file} && sync {file}
                do echo $n; usleep 200000; done | nc {OUTSIDE} {server.getsockname()[1]}) >/dev/null 2>&1 &""")
            threading.Thread(target=self._receive, args=[server.accept()[0]], daemon=True).start()

    def _receive(self, connection):
        for line in connection.makefile():
            self.flushed = int(line)


def test_five_power_cuts_lose_no_flushed_write(fleet):
    [host] = fleet.hosts
    # Each activity has a command, and a test on the host that succeeds while it is in progress.
    writes = ("true", "true")
    snapshot = ("novacron vm snapshot create db cut{} --detach", "virsh domstate db --reason | grep paused")
    backup = ("novacron backup create db --full --detach", "test -S /run/novacron/captures/*/*/nbd")
    fleet.create("db")
    # Without this, a backup would end before the power does.
    fleet.guest("db", "dd if=/dev/urandom of=/disk/ballast bs=1M count=24 conv=fsync")
    data, flushed = fleet.write("db"), {}
    for cut, (command, is_under_way) in enumerate([writes, snapshot, backup, snapshot, backup]):
        file = f"/disk/log{cut}"
        writer = Writer(fleet, "db", file)
        wait_for("flushed writes", lambda: writer.flushed >= 20)
        host.run(f"{command.format(cut)} &>/dev/null & until {is_under_way}; do sleep 0.1; done")
        host.cut_power()
        flushed[file] = writer.flushed
        host.power_on()

        assert fleet.read("db") == data
        for file, count in flushed.items():
            assert fleet.guest("db", f"head -n {count} {file} | tr -d ' '").split() == [str(n + 1) for n in range(count)]
        wait_for("operations to end", lambda: all(each["status"] != "running" for each in fleet.json("operation list")))
    fleet.cli(f"backup restore {fleet.back_up('db')['name']} --as copy --start")
    assert fleet.read("copy") == data


def test_upgrade_replaces_the_daemons_under_a_running_guest(fleet):
    [host], work = fleet.hosts, fleet.work
    old = fleet.json("host show h1")["agent_version"]
    new = old[:-1] + "9"
    run(f"minisign -GW -s {work}/test.key -p {work}/test.pub")
    host.upload("/etc/novacron/release-keys", work / "test.pub")
    # The next release is this one with another version number, which saves a second build.
    for name in ("novacron-agent", "novacron-controlplane"):
        run(["dpkg-deb", "--raw-extract", package(name), work / name])
        for file in (work / name / "DEBIAN/control", work / name / "usr/bin" / name):
            file.write_bytes(re.sub(b"(?<!LIBVIRT_)" + re.escape(old.encode()), new.encode(), file.read_bytes()))
        run(["dpkg-deb", "-Zzstd", "-z1", "--build", work / name])
        run([ROOT / "packaging/release/sign-package.sh", work / "test.key", work / f"{name}.deb", old])
    fleet.create("web")
    boot = fleet.boot_id("web")
    fleet.cli(f"upgrade start --key {work}/test.pub --observe 10s --no-backup {work}/*.deb")
    wait_for("the new agent", lambda: fleet.json("host show h1")["agent_version"] == new)
    assert fleet.boot_id("web") == boot
