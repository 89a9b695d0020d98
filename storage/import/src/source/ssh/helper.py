"""Runs on a libvirt host or a Proxmox VE node, with Python 3.6 or later.

The argument is the JSON list [kind, libvirt URI, action, keyword arguments]. The result goes to the standard output as
JSON, and the cause of a failure is the last line of the error output.
"""

import base64
import glob
import hashlib
import json
import os
import re
import struct
import subprocess
import sys
import tempfile
import time
import xml.etree.ElementTree as ET
from concurrent.futures import ThreadPoolExecutor

#: The size of the variable store of OVMF's 4 MiB build.
NVRAM_BYTES = 540672
#: How much of a disk is read at once, into memory.
WINDOW_BYTES = 64 << 20
READERS = 2
DIGEST_BYTES = 16
FRAME_ZERO, FRAME_DATA, FRAME_CHECKED_UP_TO = range(3)
EX_TEMPFAIL = 75


class Failure(Exception):
    """An error whose message is for the user."""


def run(*command, **options):
    try:
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, **options)
    except FileNotFoundError:
        raise Failure(f"the source has no program {command[0]}")
    if done.returncode != 0:
        raise Failure(f"{command[0]} failed: " + " ".join(done.stderr.decode(errors="replace").split()))
    return done.stdout.decode(errors="replace")


def virtual_size(path, driver):
    return json.loads(run("qemu-img", "info", "-U", "--output=json", "-f", driver, path))["virtual-size"]


def windows_with_data(path, driver, window_bytes, is_shared):
    """Returns the numbers of the windows that may hold other bytes than zeros."""
    command = ["qemu-img", "map", "--output=json", "-f", driver, path] + ["-U"] * is_shared
    numbers = set()
    # One extent is on each line. The whole map of a fragmented disk may not fit in memory.
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as mapper:
        for line in filter(None, (line.strip(b"[],\n") for line in mapper.stdout)):
            extent = json.loads(line)
            if not extent["zero"]:
                last = extent["start"] + extent["length"] - 1
                numbers.update(range(extent["start"] // window_bytes, last // window_bytes + 1))
    # Reading every window then shows the cause.
    return numbers if mapper.returncode == 0 else range(sys.maxsize)


def read_window(path, driver, offset, size, is_shared):
    """Returns a file in memory with a part of what the guest sees."""
    part = {"driver": "raw", "offset": offset, "size": size, "file": {"driver": driver, "file": {"filename": path}}}
    window = tempfile.TemporaryFile(dir="/dev/shm")
    command = ["qemu-img", "convert", "-O", "raw", "json:" + json.dumps(part), f"/proc/self/fd/{window.fileno()}"]
    # Without -U, QEMU's locks prove that no guest is writing.
    command += ["-U"] * is_shared
    try:
        # The page cache could keep a block that a guest with direct I/O has overwritten.
        run(*command, "-T", "none", pass_fds=[window.fileno()])
    except Failure as error:
        if "O_DIRECT" not in str(error):
            raise
        run(*command, pass_fds=[window.fileno()])
    return window


class Libvirt:
    def __init__(self, uri):
        self.uri = uri

    def virsh(self, *arguments):
        return run("virsh", "--quiet", "--connect", self.uri, *arguments).strip()

    def names(self):
        # libvirt 6 cannot list both at once.
        return [(uuid, self.virsh("domname", uuid)) for uuid in self.virsh("list", "--all", "--uuid").split()]

    def is_running(self, vm):
        return self.virsh("domstate", vm) != "shut off"

    def request_shutdown(self, vm, _timeout_s):
        self.virsh("shutdown", vm)

    def power_off(self, vm):
        self.virsh("destroy", vm)

    def start(self, vm):
        self.virsh("start", vm)

    def disable_autostart(self, vm):
        self.virsh("autostart", "--disable", vm)

    def definition(self, vm, *options):
        return ET.fromstring(self.virsh("dumpxml", vm, *options))

    def path_of(self, disk):
        source = disk.find("source")
        if source is not None and source.get("pool"):
            return self.virsh("vol-path", "--pool", source.get("pool"), source.get("volume"))
        return None if source is None else source.get("file") or source.get("dev")

    def disks(self, domain):
        """Returns the element, path and format of each hard disk, by its target name."""
        return {
            disk.find("target").get("dev"): (disk, self.path_of(disk), disk.find("driver").get("type", "raw"))
            for disk in domain.findall("devices/disk[@device='disk']")
        }

    def locate(self, vm, device):
        return self.disks(self.definition(vm, "--inactive"))[device][1:]

    def firmware_files(self, vm, domain):
        nvram = domain.findtext("os/nvram") or f"/var/lib/libvirt/qemu/nvram/{domain.findtext('name')}_VARS.fd"
        tpm = f"/var/lib/libvirt/swtpm/{vm}/tpm2/tpm2-00.permall"
        is_uefi = domain.find("os").get("firmware") == "efi" or domain.find("os/nvram") is not None
        has_nvram = is_uefi and os.path.isfile(nvram) and os.path.getsize(nvram) == NVRAM_BYTES
        has_tpm = domain.find("devices/tpm") is not None and os.path.isfile(tpm)
        return nvram if has_nvram else None, tpm if has_tpm else None

    def firmware(self, vm):
        return [path and open(path, "rb").read() for path in self.firmware_files(vm, self.definition(vm, "--inactive"))]

    def describe(self, vm):
        domain, live = self.definition(vm, "--inactive"), self.definition(vm)
        info = dict(re.findall(r"^([^:]+):\s+(.*)$", self.virsh("dominfo", vm), re.M))
        disks, sizes, storages = self.disks(domain), {}, {}
        paths = [{device: disk[1] for device, disk in each.items()} for each in (disks, self.disks(live))]
        checks = [
            (info["Persistent"] != "yes", "it is transient, so a shutdown would delete it; define it first"),
            (info.get("Managed save") == "yes", "it is saved; start it first"),
            (info["State"] not in ("running", "shut off", "in shutdown"), f"it is {info['State']}; resume or stop it"),
            (paths[0] != paths[1], "it runs with other disks than its definition has"),
        ]
        for device, (disk, path, driver) in disks.items():
            if path:
                storages[device] = disk.find("source").get("pool") or os.path.dirname(path)
                try:
                    sizes[path] = {"Ok": virtual_size(path, driver)}
                except Failure as error:
                    sizes[path] = {"Err": str(error)}
                disk.set("type", "file")
                disk.find("source").attrib = {"file": path}
                disk.find("driver").set("type", "raw")
        for nic in domain.findall("devices/interface[@type='direct']"):
            nic.set("type", "bridge")
            nic.find("source").attrib = {"bridge": nic.find("source").get("dev")}
        nvram, tpm = self.firmware_files(vm, live)
        xml = ET.tostring(domain, encoding="unicode")
        return {
            "is_running": info["State"] != "shut off",
            "blockers": [text for applies, text in checks if applies],
            "dropped": ["the snapshot " + name for name in self.virsh("snapshot-list", vm, "--name").splitlines()],
            "keeps_nvram": bool(nvram),
            "domain": {"xml": xml, "sizes": sizes, "storages": storages, "keeps_tpm": bool(tpm)},
        }


class Proxmox:
    CONFIGS = "/etc/pve/qemu-server"
    DRIVE = r"^((?:ide|sata|scsi|virtio)\d+|efidisk0): (.*)$"

    def __init__(self, _uri):
        self.running = None

    def text(self, vm):
        with open(f"{self.CONFIGS}/{int(vm)}.conf", encoding="utf-8", errors="replace") as file:
            return file.read()

    def current(self, vm):
        """Returns the settings without those of snapshots."""
        return re.split(r"^\[", self.text(vm), maxsplit=1, flags=re.M)[0]

    def ids(self):
        if not os.path.isdir(self.CONFIGS):
            raise Failure("the source is no node of Proxmox VE")
        return [os.path.basename(path)[:-5] for path in glob.glob(self.CONFIGS + "/[0-9]*.conf")]

    def names(self):
        return [(vm, (re.findall(r"^name: (.*)$", self.current(vm), re.M) or [f"vm-{vm}"])[0]) for vm in self.ids()]

    def is_running(self, vm):
        return "stopped" not in run("qm", "status", vm)

    def request_shutdown(self, vm, timeout_s):
        try:
            run("qm", "shutdown", vm, "--timeout", str(timeout_s))
        except Failure as error:
            if not re.search("timeout|powerdown failed", str(error)):
                raise

    def power_off(self, vm):
        run("qm", "stop", vm)

    def start(self, vm):
        run("qm", "start", vm)

    def disable_autostart(self, vm):
        if re.search(r"^onboot: 1", self.current(vm), re.M):
            run("qm", "set", vm, "--onboot", "0")

    def drives(self, vm):
        """Returns the options of each disk by its device. The volume is the option `file`."""
        drives = {}
        for device, text in re.findall(self.DRIVE, self.current(vm), re.M):
            options = dict(part.split("=", 1) if "=" in part else ("file", part) for part in text.split(","))
            options.setdefault("file", options.get("volume", ""))
            if options.get("media") != "cdrom":
                drives[device] = options
        return drives

    def locate(self, vm, device):
        options = self.drives(vm)[device]
        volume = path = options["file"]
        if not volume.startswith("/"):
            path = run("pvesm", "path", volume).strip()
            # The logical volumes of a stopped guest are inactive, and no command activates them.
            if path.startswith("/") and not os.path.exists(path):
                run("perl", "-MPVE::Storage", "-e", "PVE::Storage::activate_volumes(PVE::Storage::config(), [@ARGV])", volume)
        extension = volume.rpartition(".")[2]
        return path, options.get("format", extension if extension in ("qcow2", "vmdk") else "raw")

    def keeps_nvram(self, vm):
        return self.drives(vm).get("efidisk0", {}).get("efitype") == "4m" and "\nbios: ovmf" in "\n" + self.current(vm)

    def firmware(self, vm):
        if not self.keeps_nvram(vm):
            return [None, None]
        with tempfile.TemporaryDirectory() as scratch:
            with read_window(*as_file(*self.locate(vm, "efidisk0"), scratch), 0, NVRAM_BYTES, True) as window:
                return [window.read(), None]

    def describe(self, vm):
        # `qm` takes a second to start.
        if self.running is None:
            self.running = re.findall(r"^\s*(\d+)\s.*\srunning\s+\d", run("qm", "list"), re.M)
        drives = self.drives(vm)
        others = {drive["file"] for other in self.ids() if other != vm for drive in self.drives(other).values()}
        blockers = [f"other VMs share the disk {device}" for device, drive in drives.items() if drive["file"] in others]
        blockers += [f"it is locked for {lock}" for lock in re.findall(r"^lock: (.*)$", self.current(vm), re.M)]
        storages = {device: os.path.dirname(drive["file"].partition(":")[0]) or drive["file"].partition(":")[0]
                    for device, drive in drives.items()}
        return {
            "is_running": vm in self.running, "blockers": blockers, "dropped": [], "keeps_nvram": self.keeps_nvram(vm),
            "config": [self.text(vm), storages],
        }


def as_file(path, driver, scratch):
    """Returns a file and its format for a disk that may have a name such as `rbd:pool/image`."""
    if path.startswith("/"):
        return path, driver
    run("qemu-img", "create", "-u", "-f", "qcow2", "-F", driver, "-b", path, scratch + "/view", str(virtual_size(path, driver)))
    return scratch + "/view", "qcow2"


def list_vms(host, wanted, offset, limit):
    selected = sorted((name, vm) for vm, name in host.names() if not wanted or vm in wanted or name in wanted)
    return [dict(host.describe(vm), id=vm, name=name) for name, vm in selected[offset:offset + limit]], len(selected)


def shut_down(host, vm, timeout_s):
    deadline = time.monotonic() + timeout_s
    if host.is_running(vm):
        host.request_shutdown(vm, timeout_s)
    while host.is_running(vm):
        if time.monotonic() > deadline:
            return False
        time.sleep(0.2)
    return True


def power_off(host, vm):
    if host.is_running(vm):
        host.power_off(vm)


def start(host, vm):
    if not host.is_running(vm):
        host.start(vm)


def disable_autostart(host, vm):
    host.disable_autostart(vm)


def firmware(host, vm):
    return [part and base64.b64encode(part).decode() for part in host.firmware(vm)]


def copy(host, vm, device, size, block, first, is_final):
    """Reads the digests of the blocks from `first` on, and writes a frame for each block that differs."""
    digests, output = sys.stdin.buffer.read(), sys.stdout.buffer
    zeros, window_bytes = bytes(block), max(WINDOW_BYTES, block)

    def compare(offset):
        length = min(window_bytes - offset % window_bytes, size - offset)
        has_data, changed = offset // window_bytes in used, []
        window = read_window(path, driver, offset, length, not is_final) if has_data else tempfile.TemporaryFile()
        is_empty = os.fstat(window.fileno()).st_blocks == 0
        for at in range(0, length, block):
            data = b"" if is_empty else os.pread(window.fileno(), block, at)
            is_zero = zeros.startswith(data)
            number = (offset + at) // block
            found = bytes(DIGEST_BYTES) if is_zero else hashlib.sha256(data).digest()[:DIGEST_BYTES]
            if not digests.startswith(found, (number - first) * DIGEST_BYTES):
                changed.append((FRAME_ZERO if is_zero else FRAME_DATA, number, at))
        return window, changed, -(-(offset + length) // block)

    def send(window, changed, end):
        with window:
            for kind, number, at in changed:
                output.write(struct.pack(">BQ", kind, number))
                output.write(os.pread(window.fileno(), block, at) if kind == FRAME_DATA else b"")
        output.write(struct.pack(">BQ", FRAME_CHECKED_UP_TO, end))
        output.flush()

    with tempfile.TemporaryDirectory() as scratch, ThreadPoolExecutor(READERS) as readers:
        path, driver = as_file(*host.locate(vm, device), scratch)
        if virtual_size(path, driver) != size:
            raise Failure(f"disk {device} has {virtual_size(path, driver)} bytes, but its configuration says {size}")
        used, ahead = windows_with_data(path, driver, window_bytes, not is_final), []
        # A pass may resume in the middle of a window.
        start = first * block
        offsets = [start] * (start < size) + list(range(start - start % window_bytes + window_bytes, size, window_bytes))
        try:
            for offset in offsets:
                ahead.append(readers.submit(compare, offset))
                if len(ahead) > READERS:
                    send(*ahead.pop(0).result())
            for window in ahead:
                send(*window.result())
        except Failure as error:
            if is_final:
                raise
            # The guest may have changed the image's tables while they were read.
            print(error, file=sys.stderr)
            sys.exit(EX_TEMPFAIL)
    sys.exit(0)


def main():
    kind, uri, action, arguments = json.loads(sys.argv[1])
    os.environ.update(LC_ALL="C.UTF-8", LANGUAGE="C", PATH=os.environ.get("PATH", "") + ":/usr/sbin:/sbin")
    host = {"libvirt": Libvirt, "proxmox": Proxmox}[kind](uri)
    try:
        print(json.dumps(globals()[action](host, **arguments)))
    except Failure as error:
        sys.exit(str(error))


main()
