"""Runs a seeded random sequence of operations on a VM in one pool. After each, the guest must agree with a model.

The sequence has every operation at least once. NOVACRON_SEED in the environment selects another, and NOVACRON_STEPS
makes it longer.
"""

import os
import random

import pytest

from fleet import DATA_DEVICE
from machine import CommandError, wait_for

VM = "box"
#: Neither LVM nor ZFS can make a volume of exactly this size.
DATA_KIB = 4100
OPERATIONS = "snapshot revert backup restore encrypt trash resize clone move migrate".split()


class DiskModel:
    """What a VM in `pool` must have. It moves to the pool `other` and back; `-` is the default directory.

    The project `default` must not be encrypted, and the fleet needs a default repository.
    """

    def __init__(self, fleet, pool, *, other="-", can_encrypt=False, snapshots_migrate=True):
        self.fleet, self.pool, self.other = fleet, pool, other
        self.can_encrypt, self.snapshots_migrate = can_encrypt, snapshots_migrate
        self.random = random.Random(f"{pool} {os.environ.get('NOVACRON_SEED', 1)}")
        # The content of each snapshot and backup, by its name.
        self.snapshots, self.backups, self.done = {}, {}, []
        self.data, self.size, self.boot = None, DATA_KIB << 10, None

    def run(self):
        disk = f'disks = [{{ name = "data", size = "{DATA_KIB}KiB", pool = "{self.pool}" }}]'
        self.fleet.create(VM, f"--pool {self.pool}", disk)
        self.boot = self.fleet.boot_id(VM)
        try:
            while set(OPERATIONS) - set(self.done) or len(self.done) < int(os.environ.get("NOVACRON_STEPS", 0)):
                self.step(self.choose())
            encryption = "encrypted" if self.can_encrypt else None
            wait_for("the encryption", lambda: self.fleet.json(f"vm show {VM}").get("encryption") == encryption)
        finally:
            self.fleet.cli("project edit default --no-encrypt")

    def choose(self):
        # Until a snapshot has been reverted to, nothing may delete it.
        keeps_snapshots = self.snapshots and "revert" not in self.done
        refused = {
            "revert": not self.snapshots,
            "restore": not self.backups or keeps_snapshots,
            "move": keeps_snapshots,
            "migrate": keeps_snapshots and not self.snapshots_migrate,
            # The start that follows encrypts the existing files.
            "trash": "encrypt" not in self.done,
        }
        allowed = [it for it in OPERATIONS if not refused.get(it)]
        return self.random.choice([it for it in allowed if it not in self.done] or allowed)

    def step(self, operation):
        self.write()
        self.done.append(operation)
        print("step", len(self.done), operation)
        getattr(self, operation)()
        self.check(VM)
        assert self.fleet.boot_id(VM) == self.boot, f"the guest has restarted after {self.done}"

    def write(self):
        self.fleet.guest(VM, f"""dd if=/dev/urandom of=/disk/data bs=4k count=50 conv=fsync
            dd if=/dev/zero of=/disk/filler bs=64k seek={self.random.randrange(8)} count=1 conv=notrunc,fsync
            dd if=/dev/urandom of={DATA_DEVICE} bs=4k seek={self.random.randrange(1000)} count=20 conv=fsync""")
        self.data = self.checksums(VM)

    def checksums(self, vm):
        script = f"md5sum /disk/data /disk/filler; head -c {DATA_KIB << 10} {DATA_DEVICE} | md5sum"
        return self.fleet.guest(vm, "echo 3 >/proc/sys/vm/drop_caches; " + script)

    def check(self, vm):
        self.fleet.boot_id(vm)
        assert self.checksums(vm) == self.data, f"{vm} has other data after {self.done}"
        wait_for("the disk's size", lambda: int(self.fleet.guest(vm, f"blockdev --getsize64 {DATA_DEVICE}")) >= self.size)
        if vm == VM:
            assert {it["name"] for it in self.fleet.json(f"vm snapshot list {VM}")} == set(self.snapshots)

    def expect(self, data, size):
        """Follows an operation that gives the guest other disks, and may boot it again."""
        self.data, self.size, self.boot = data, size, self.fleet.boot_id(VM)

    def delete_snapshots(self):
        while self.snapshots:
            self.fleet.cli(f"vm snapshot delete {VM} {self.snapshots.popitem()[0]}")

    def snapshot(self):
        # A SAN reserves space for each.
        if len(self.snapshots) > 1:
            self.delete_snapshots()
        # A revert to the first must leave the second.
        for name in (f"a{len(self.done)}", f"b{len(self.done)}"):
            self.write()
            self.fleet.cli(f"vm snapshot create {VM} {name}")
            self.snapshots[name] = self.data, self.size

    def revert(self):
        name = min(self.snapshots) if self.done.count("revert") == 1 else self.random.choice(sorted(self.snapshots))
        self.fleet.cli(f"vm snapshot revert {VM} {name}")
        self.expect(*self.snapshots[name])

    def backup(self):
        self.fleet.back_up(VM)
        self.write()
        incremental = self.fleet.back_up(VM)
        assert not incremental["statistics"].get("full_read") and incremental["statistics"]["read"] < 8 << 20
        self.backups[incremental["name"]] = self.data, self.size

    def restore(self):
        name = self.random.choice(sorted(self.backups))
        self.fleet.cli(f"vm stop {VM} --force")
        self.fleet.cli(f"backup restore {name} --in-place --start")
        self.snapshots.clear()
        self.expect(*self.backups[name])

    def encrypt(self):
        if self.can_encrypt:
            self.fleet.cli("project edit default --encrypt")
        else:
            with pytest.raises(CommandError, match=f"cannot encrypt VM {VM} .*: pool {self.pool} "):
                self.fleet.cli("project edit default --encrypt")

    def trash(self):
        vm = self.fleet.json(f"vm show {VM}")["id"]
        known = {it["id"] for it in self.fleet.json("trash list")}
        self.fleet.cli(f"vm delete {VM}")
        is_new = lambda it: it["id"] not in known and (it["kind"], it["name"]) == ("vm", VM)
        [entry] = wait_for("the trash", lambda: list(filter(is_new, self.fleet.json("trash list"))))
        self.fleet.cli(f"trash restore {entry['id']}")
        self.fleet.cli(f"vm start {VM}")
        assert self.fleet.json(f"vm show {VM}")["id"] == vm
        self.expect(self.data, self.size)

    def resize(self):
        mib = 9 + 8 * self.done.count("resize")
        self.fleet.cli(f"vm disk resize {VM} data {mib}MiB")
        self.size = mib << 20

    def clone(self):
        self.fleet.cli(f"vm clone {VM} twin")
        self.check("twin")
        self.fleet.cli("vm delete twin")

    def move(self):
        self.delete_snapshots()
        self.fleet.cli(f"vm migrate {VM} --pool={self.other}")
        self.check(VM)
        self.write()
        self.fleet.cli(f"vm migrate {VM} --pool={self.pool}")

    def migrate(self):
        if len(self.fleet.hosts) == 1:
            return
        if self.snapshots and not self.snapshots_migrate:
            with pytest.raises(CommandError, match="cannot migrate; delete them first"):
                self.fleet.cli(f"vm migrate {VM}")
            self.delete_snapshots()
        source = self.fleet.host_of(VM)
        self.fleet.cli(f"vm migrate {VM}")
        wait_for("the source to clean up", lambda: not self.fleet.json(f"vm show {VM}").get("migration"))
        assert self.fleet.host_of(VM) != source
