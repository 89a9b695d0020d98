"""Storage targets beside the hosts, each with two portals and LUNs that are numbered from 1."""

import base64
import os
import uuid
import zlib

from machine import OUTSIDE, TARGET, run, wait_for


class IscsiTarget:
    """tgt, with three LUNs. They hold noise, as used ones do, but no signature."""

    name, portals, refusal = "iqn.2027-01.com.example:vms", [OUTSIDE, "192.0.2.253"], "the target refuses the CHAP user"
    key, wrong_key = "correct-horse-1", "a-wrong-password"

    def __init__(self, fleet):
        run(f"ip address replace {self.portals[1]}/24 dev lan")
        self.fleet, self.files = fleet, {lun: fleet.work / f"lun{lun}" for lun in (1, 2, 3)}
        for file, mib in zip(self.files.values(), (1024, 256, 128)):
            file.write_bytes(b"\xa5" * (mib << 20))
        self.start()

    def start(self):
        self.server = self.fleet.serve("iscsi", "tgtd", "--foreground")
        wait_for("the target", lambda: run("tgtadm --mode system --op show"))
        run(f"""tgtadm --mode target --op new --tid 1 --targetname {self.name}
            tgtadm --mode account --op new --user novacron --password {self.key}
            tgtadm --mode account --op bind --tid 1 --user novacron""")
        for lun, file in self.files.items():
            run(f"tgtadm --mode logicalunit --op new --tid 1 --lun {lun} --backing-store {file}")
        run("tgtadm --mode target --op bind --tid 1 --initiator-address ALL")

    def stop(self):
        """Ends the target, which forgets all reservations."""
        self.server.kill()
        self.server.wait()

    def admit(self, host):
        """Gives `host` a name of its own, because all come from one image."""
        host.run(f"echo InitiatorName={self.name}:{host.name} >/etc/iscsi/initiatorname.iscsi; systemctl enable --now multipathd")

    def options(self, lun):
        return f"--iscsi {self.name}/{lun} --user novacron"

    def backend(self, lun):
        return {"kind": "iscsi", "portals": self.portals, "target": self.name, "lun": lun, "user": "novacron"}

    def active_paths(self, host):
        return host.run("multipathd show paths raw format '%i %t'").count(":1 active")


def nvme_key():
    """Returns a new key in the form of the NVMe base specification 2.0, section 8.13.5.8."""
    secret = os.urandom(32)
    return f"DHHC-1:00:{base64.b64encode(secret + zlib.crc32(secret).to_bytes(4, 'little')).decode()}:"


class NvmeTarget:
    """Linux's target in a small machine of its own, with two namespaces."""

    name, portals, refusal = "nqn.2027-01.com.example:vms", ["192.0.2.251", "192.0.2.252"], "the target refuses the key"
    key, wrong_key = nvme_key(), nvme_key()

    def __init__(self, fleet):
        run("ip link show nvme || ip tuntap add nvme mode tap; ip link set nvme master lan up")
        image, hosts = TARGET / "nvme-target", " ".join(f"{self.name}:{host.name}" for host in fleet.hosts)
        settings = f'SUBSYSTEM={self.name} HOSTS="{hosts}" ADDRESSES="{" ".join(self.portals)}" KEY={self.key}'
        options = f"""-machine q35 -accel tcg -m 1536 -nodefaults -display none -serial file:/dev/stdout -no-reboot
            -netdev tap,id=lan,ifname=nvme,script=no,downscript=no -device virtio-net-pci,netdev=lan
            -kernel {image}/vmlinuz -initrd {image}/initrd.img"""
        fleet.serve("nvme", "qemu-system-x86_64", *options.split(), "-append", f"console=ttyS0 quiet cryptomgr.notests {settings}")
        wait_for("the target", lambda: run(["grep", "^ready", fleet.directory / "nvme.log"]))

    def admit(self, host):
        host.run(f"echo {self.name}:{host.name} >/etc/nvme/hostnqn; echo {uuid.uuid4()} >/etc/nvme/hostid")

    def options(self, lun):
        return f"--nvme-tcp {self.name}/{lun}"

    def backend(self, lun):
        return {"kind": "nvme-tcp", "portals": self.portals, "subsystem": self.name, "namespace": lun}

    def active_paths(self, host):
        return host.run("cat /sys/class/nvme/*/state").count("live")


def cut(host, *portals):
    """Drops the packets from `portals` to `host`, and no others."""
    rules = "".join(f"ip saddr {portal} tcp sport {{ 3260, 4420 }} drop; " for portal in portals)
    host.run(f"nft 'table ip san; delete table ip san; table ip san {{ chain cut {{ type filter hook input priority 0; {rules}}}; }}'")
