"""Measures a synchronous replica on two stock hosts, and writes target/bench/replica.jsonl.

    replica.py DATA_MIB

- `iops`: writes of 4 KiB to a VM's disk, against a DRBD resource that is configured by hand.
- `resync_bytes`: what DRBD sends after an outage of its link, against the changed data.
- `migrated_bytes`: what the source sends to migrate a VM with DATA_MIB of random data, against a VM without a replica.

That last VM runs on hosts in network namespaces, with the same programs and guest. It needs no DRBD, and an emulated host
would take 40 minutes to send the same bytes.
"""

import json
import re
import shlex
import statistics
import sys
from concurrent.futures import ThreadPoolExecutor

from fleet import LEASE_S, Fleet, package
from machine import ROOT, run, wait_for
from test_replicas import is_in_sync, without_drbd

ROUNDS = 20
WRITES = 2_000
#: The part of a disk that the writes go to. It is filled first, so that no write allocates.
AREA_MIB = 128
#: Under emulation, a copy of 4 GiB takes this long.
COPY_TIMEOUT_S = 3_600
LAB_NAME = "replica"


class LabHost:
    """A host of `LabFleet`."""

    def __init__(self, name):
        self.name = name
        self.address = self.run("ip -4 -o address show eth0").split()[3].split("/")[0]

    def run(self, script):
        return run(f"ip netns exec nc-{LAB_NAME}-{self.name} bash -euc {shlex.quote(script)}")


class LabFleet(Fleet):
    """Two hosts of `novacron-lab` that run the packaged programs."""

    def __enter__(self):
        run(["dpkg-deb", "-x", package("novacron-agent"), self.work])
        self.lab = f"NOVACRON_BIN_DIR={self.work}/usr/bin {ROOT}/target/debug/novacron-lab"
        self.wrapper = run(f"{self.lab} up --name {LAB_NAME} --members 1 --hosts 2 --driver qemu")
        self.hosts = [LabHost("h1"), LabHost("h2")]
        self.import_guest()
        return self

    def __exit__(self, *_):
        run(f"{self.lab} down {LAB_NAME}; rm -r {self.work}")

    def cli(self, arguments):
        return run(f"{self.wrapper} {arguments}")


def measure_local_disk(data, data_mib):
    """Returns `migrated_bytes` for a VM whose local disk holds the file `data`."""
    with LabFleet("bench-local") as fleet:
        fleet.create("local", spec=f'disks = [{{ name = "data", size = "{data_mib}MiB" }}]', memory="256MiB")
        source = fleet.host_of("local")
        fleet.cli("vm stop local --force")
        disk = f"/var/tmp/novacron-lab/{LAB_NAME}/{source.name}/agent/vms/*/data-data.qcow2"
        run(f"qemu-img convert -n -f raw -O qcow2 {data} {disk}")
        fleet.cli("vm start local")
        fleet.boot_id("local")
        return migrated_bytes(fleet, "local", source, *(set(fleet.hosts) - {source}))


def set_up(fleet, data_mib):
    data = f"-drive if=none,id=data,format=raw,readonly=on,file={fleet.work}/data -device virtio-blk-pci,drive=data,serial=data"
    hosts = [fleet.boot("trixie", drives={"fast": 2 * data_mib + 4096}, devices=data) for _ in range(2)]
    fleet.start_member()
    fleet.cli(f"site create default --lease {LEASE_S}s")
    fleet.cli("pool create fast --lvm-thin vg/data")

    def join(host):
        fleet.join(host, '[reserve]\ndisk = "0MiB"')
        fleet.format_pool("fast", host, "fast")

    with ThreadPoolExecutor() as threads:
        list(threads.map(join, hosts))


def create(fleet, vm, data_mib):
    """Creates a VM with a replica and a full data disk, and returns its host, the other host, and that disk's device."""
    fleet.create(vm, "--pool fast --ha", f'disks = [{{ name = "data", size = "{data_mib}MiB", pool = "fast" }}]', memory="256MiB")
    host = fleet.host_of(vm)
    device = next(word for word in host.run(f"virsh domblklist {vm}").split() if ".datadata." in word)
    wait_for("the replica", lambda: is_in_sync(host), COPY_TIMEOUT_S)
    host.run(f"dd if=/dev/disk/by-id/virtio-data of={device} bs=4M iflag=direct oflag=direct", timeout_s=COPY_TIMEOUT_S)
    return host, *(set(fleet.hosts) - {host}), device


def configure_by_hand(first, second):
    """Sets up a resource on thin volumes as DRBD's guide does, and returns its device on `first`."""
    nodes = "".join(f"on {host.name} {{ address {host.address}:7789; }}\n" for host in (first, second))
    resource = f"resource peer {{ protocol C; device /dev/drbd1; disk /dev/vg/peer; meta-disk internal;\n{nodes}}}"
    for host in (first, second):
        host.run(f"""cat >/etc/drbd.d/peer.res; lvcreate --thinpool vg/data --virtualsize {AREA_MIB + 4}M --name peer
            sed -i 's/usage-count yes/usage-count no/' /etc/drbd.d/global_common.conf
            drbdadm create-md peer; drbdadm up peer""", stdin=resource.encode())
    first.run(f"""drbdadm wait-connect peer; drbdadm -- --clear-bitmap new-current-uuid peer/0; drbdadm primary peer
        dd if=/dev/disk/by-id/virtio-data of=/dev/drbd1 bs=4M count={AREA_MIB // 4} oflag=direct""")
    return "/dev/drbd1"


def write_blocks(host, device, pattern=85):
    """Writes WRITES scattered blocks of 4 KiB, 16 at a time, and returns the writes per second."""
    options = f"-f raw -w -n -t none --pattern {pattern} -s 4k -S {(AREA_MIB << 20) // WRITES >> 12 << 12} -d 16 -c {WRITES}"
    return WRITES / float(re.search(r"completed in ([\d.]+)", host.run(f"qemu-img bench {options} {device}"))[1])


def sent_bytes(host, match, work):
    """Returns the bytes of the IP packets that `host` sends during `work`, as far as they `match`."""
    host.run(f"nft 'table ip traffic {{ chain out {{ type filter hook postrouting priority 0; {match} counter; }}; }}'")
    work()
    return int(re.search(r"bytes (\d+)", host.run("nft list table ip traffic; nft delete table ip traffic"))[1])


def migrated_bytes(fleet, vm, source, destination):
    def migrate():
        fleet.cli(f"vm migrate {vm} --detach")
        wait_for("the migration", lambda: not fleet.json(f"vm show {vm}").get("migration"), COPY_TIMEOUT_S)
        assert fleet.host_of(vm) == destination

    return sent_bytes(source, f"ip daddr {destination.address}", migrate)


def measure(fleet, data_mib):
    """Yields the case, system, metric, value and unit of each figure."""
    run(f"head -c {data_mib}M /dev/urandom >{fleet.work}/data")
    migration = f"migration of {data_mib} MiB"
    yield migration, "local", "migrated_bytes", measure_local_disk(fleet.work / "data", data_mib), "B"

    set_up(fleet, data_mib)
    host, other, device = create(fleet, "sync", data_mib)
    devices, rates = {"novacron": device, "drbd": configure_by_hand(host, other)}, {"novacron": [], "drbd": []}
    for number in range(ROUNDS):
        for system in sorted(devices, reverse=number % 2):
            rates[system].append(write_blocks(host, devices[system]))
    for system, values in rates.items():
        print(system, *map(round, values))
        yield "writes", system, "iops", statistics.median(values), "1/s"
    for each in (host, other):
        each.run("drbdadm down peer")

    def outage():
        with without_drbd(other):
            wait_for("the loss of the replica", lambda: not is_in_sync(host))
            # DRBD sends no block that has kept its content.
            write_blocks(host, device, pattern=170)
        wait_for("the replica", lambda: is_in_sync(host))

    yield "outage", "novacron", "resync_bytes", sent_bytes(host, f"ip daddr {other.address} ip protocol tcp", outage), "B"
    yield "outage", "novacron", "changed_bytes", WRITES << 12, "B"

    yield migration, "novacron", "migrated_bytes", migrated_bytes(fleet, "sync", host, other), "B"


def main():
    data_mib, results = int(sys.argv[1]), ROOT / "target/bench/replica.jsonl"
    results.parent.mkdir(exist_ok=True)
    with Fleet("bench-replica") as fleet, results.open("w") as file:
        rows = []
        for case, system, metric, value, unit in measure(fleet, data_mib):
            print(json.dumps({"case": {"name": case}, "system": system, "metric": metric, "value": value, "unit": unit}), file=file, flush=True)
            rows.append(f"{case:<24}{metric:<16}{system:<10}{value:>16,.0f} {unit}")
    print("", *rows, sep="\n")


main()
