"""A stock Debian host in QEMU, with a working /dev/kvm and a power supply that can fail.

The host runs on this machine's KVM if that allows nesting. Otherwise QEMU emulates AMD's SVM, on which
Debian's kernel loads `kvm_amd`. That tests function, but neither speed nor Intel's VMX.
"""

import os
import re
import subprocess
import threading
import time
from base64 import b64decode
from pathlib import Path
from socket import AF_INET, AF_UNIX, SOCK_DGRAM, socket as Socket

import pytest

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / "target/hosts"
PACKAGES = Path(os.environ.get("PACKAGES", ROOT / "target/debian"))
#: The address of this machine on the hosts' LAN.
OUTSIDE = "192.0.2.254"
TIMEOUT_S = 900
DISCARD_PORT = 9
#: A host boots in two thirds of the time without AVX and SMAP, which are slow to emulate.
EMULATION = "-accel tcg,thread=single -cpu EPYC,+svm,+npt,-avx,-avx2,-fma,-f16c,-smap"
#: Kernel options that only speed up emulation.
FAST_KERNEL = "tsc=reliable no_timer_check mitigations=off kvm.halt_poll_ns=0 norandmaps init_on_alloc=0 cryptomgr.notests"


class CommandError(Exception):
    """A command exited with an error. The message has its output."""


def run(command, *, stdin=b"", timeout_s=TIMEOUT_S):
    """Runs a list of arguments or a Bash script, and returns its standard output without outer white space."""
    argv = ["bash", "-euo", "pipefail", "-c", command] if isinstance(command, str) else command
    done = subprocess.run(argv, input=stdin, capture_output=True, timeout=timeout_s, check=False)
    output = done.stdout.decode(errors="replace").strip()
    if done.returncode != 0:
        raise CommandError(f"{argv[-1]}: status {done.returncode}\n{output}\n{done.stderr.decode(errors='replace')}")
    return output


def wait_for(subject, probe, timeout_s=TIMEOUT_S):
    """Calls `probe` until it returns a true value without a CommandError, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if last := probe():
                return last
        except CommandError as error:
            last = error
        if crashes := emulator_crashes():
            pytest.fail(crashes)
        assert time.monotonic() < deadline, f"timed out waiting for {subject}: {last}"
        time.sleep(1)


def emulator_crashes():
    """Describes the hosts whose QEMU has died. A host's software cannot cause that, so it is no product failure."""
    crashed = [host for host in Machine.powered if host.qemu.poll() not in (None, 0)]
    return "\n".join(f"the emulator of {host.name} died: {host.file('qemu.log').read_text()[-500:]}" for host in crashed)


def has_nested_kvm():
    parameters = Path("/sys/module").glob("kvm_*/parameters/nested")
    return os.access("/dev/kvm", os.W_OK) and any(file.read_text().strip() in ("1", "Y") for file in parameters)


#: Marks a test under which QEMU's emulation of SVM aborts or hangs.
needs_hardware = pytest.mark.skipif(not has_nested_kvm(), reason="needs hardware")


class Machine:
    """The host `hNUMBER` at 192.0.2.NUMBER. Its logs go to `directory`.

    `drives` has the sizes of empty drives in MiB, by serial number. `devices` are further options for QEMU.
    """

    powered = set()

    def __init__(self, directory, number, release, *, numa_nodes=1, cpus=1, tpm=False, drives=None, devices=""):
        self.directory, self.number, self.image = directory, number, TARGET / release
        self.initrd = self.image / "root/initrd.img"
        self.name, self.address = f"h{number}", f"192.0.2.{number}"
        self.numa_nodes, self.cpus, self.has_tpm, self.devices = numa_nodes, cpus, tpm, devices
        self._make_root_drive()
        self.drives = {"root": self.file("raw")}
        for serial, mib in (drives or {}).items():
            run(["truncate", f"--size={mib}M", self.drives.setdefault(serial, self.file(f"{serial}.raw"))])

    def file(self, extension):
        return self.directory / f"{self.name}.{extension}"

    def _make_root_drive(self):
        run(["cp", "--sparse=always", self.image / "disk.raw", self.file("raw")])

    def _connect(self):
        """Returns QEMU's options for the backend `lan` of the first NIC."""
        tap = f"tap{self.number}"
        run(f"ip link show {tap} || ip tuntap add {tap} mode tap; ip link set {tap} master lan up")
        return f"-netdev tap,id=lan,ifname={tap},script=no,downscript=no"

    def _boot_options(self):
        # The kernel's rate limit could hide AppArmor denials.
        kernel_options = f"root=/dev/vda ro console=ttyS0 quiet systemd.hostname={self.name} sysctl.kernel.printk_ratelimit=0"
        return ["-kernel", self.image / "root/vmlinuz", "-initrd", self.initrd, "-append", f"{kernel_options} {FAST_KERNEL}"]

    def power_on(self):
        drives, self.drive_servers = "", []
        for serial, file in self.drives.items():
            (socket := Path(f"/run/{self.name}.{serial}.nbd")).unlink(missing_ok=True)
            # The cache filter is the drive's write cache: it passes data on only when the host flushes.
            self.drive_servers.append(subprocess.Popen([
                "nbdkit", "--foreground", "--unix", socket, "--filter=cache", "--filter=fua",
                "file", file, "cache=writeback", "fuamode=discard",
            ]))
            wait_for("the drive", socket.exists)
            drives += f" -drive if=none,id={serial},format=raw,file=nbd:unix:{socket} -device virtio-blk-pci,drive={serial}"
            drives += ",addr=1" if serial == "root" else f",serial={serial},addr={0x10 + len(self.drive_servers):x}"
        options = "-accel kvm -cpu host" if has_nested_kvm() else EMULATION
        options += f"""
            -machine q35,kernel-irqchip=split -smp {self.cpus},sockets={self.numa_nodes} -m 4096
            -uuid 6e657374-6564-4000-8000-00000000000{self.number} -nodefaults -display none
            -monitor unix:/run/{self.name}.monitor,server,nowait
            -device intel-iommu,intremap=on,caching-mode=on
            {drives}
            {self._connect()}
            -device virtio-net-pci,id=nic,netdev=lan,addr=2,mac=52:54:00:00:01:0{self.number}
            -device pcie-root-port,id=pcie1,chassis=1,addr=3 -device igb,bus=pcie1
            -device virtio-rng-pci,addr=4 -device i6300esb,addr=5 -serial chardev:console {self.devices}"""
        if self.has_tpm:
            # swtpm exits when QEMU disconnects, and removes its socket only then.
            state, control = self.file("tpm"), Path(f"/run/{self.name}-{time.monotonic_ns()}.tpm")
            state.mkdir(exist_ok=True)
            subprocess.run(["swtpm", "socket", "--tpm2", "--daemon", "--terminate", "--tpmstate", f"dir={state}",
                            "--ctrl", f"type=unixio,path={control}"], check=True)
            options += f"""
                -chardev socket,id=tpm,path={control} -tpmdev emulator,id=tpm,chardev=tpm -device tpm-crb,tpmdev=tpm"""
        for node in range(self.numa_nodes):
            options += f"""
                -object memory-backend-ram,id=m{node},size={4096 // self.numa_nodes}M
                -numa node,nodeid={node},memdev=m{node} -numa cpu,node-id={node},socket-id={node}"""
        with self.file("qemu.log").open("a") as log:
            self.qemu = subprocess.Popen([
                "qemu-system-x86_64", *options.split(), *self._boot_options(),
                "-chardev", f"file,id=console,append=on,path={self.file('console')}",
            ], stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=os.environ | {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"})
        Machine.powered.add(self)
        threading.Thread(target=self._keep_awake, args=[self.qemu], daemon=True).start()

    def _keep_awake(self, qemu):
        """Sends the host a datagram every second. An emulated host can stand still until its next interrupt."""
        with Socket(AF_INET, SOCK_DGRAM) as sender:
            while qemu.poll() is None:
                sender.sendto(b"", (self.address, DISCARD_PORT))
                time.sleep(1)

    def monitor(self, command):
        """Changes the host's hardware with a command of QEMU's monitor."""
        with Socket(AF_UNIX) as socket:
            socket.connect(f"/run/{self.name}.monitor")
            socket.sendall(f"{command}\n".encode())
            output = b""
            while output.count(b"(qemu)") < 2:
                output += socket.recv(4096)
        assert b"Error" not in output, output

    def cut_power(self):
        """Stops the host at once. It loses its page cache and every write that its drive has not flushed."""
        Machine.powered.discard(self)
        for process in (self.qemu, *self.drive_servers):
            process.kill()
            process.wait()
        subprocess.run([*self._ssh(), "-O", "exit"], capture_output=True, check=False)

    def fail_drive(self, serial):
        """Makes a drive fail all I/O until the next power cut."""
        dict(zip(self.drives, self.drive_servers))[serial].kill()

    def reinstall(self):
        """Cuts the power, and boots a fresh system. The other drives keep their content."""
        self.cut_power()
        self._make_root_drive()
        self.power_on()

    def take_own_initrd(self):
        """Makes the next boot use the initramfs in the host's /boot, as a boot loader would."""
        self.initrd = self.file("initrd")
        self.initrd.write_bytes(b64decode(self.run("base64 /boot/initrd.img-$(uname -r)")))

    def shut_down(self):
        # The delay lets SSH return first.
        self.run("systemd-run --on-active=1 --timer-property=AccuracySec=1 systemctl poweroff")
        wait_for(f"{self.name} to power off", lambda: self.qemu.poll() == 0)
        self.cut_power()

    def boot_id(self):
        """Waits until the host accepts a login, and returns the id of its current boot."""
        return wait_for(f"{self.name} to boot", lambda: self.run("cat /proc/sys/kernel/random/boot_id"))

    def run(self, script, **options):
        """Runs a Bash script as root."""
        return run([*self._ssh(), f"set -euo pipefail; {script}"], **options)

    def upload(self, directory, *files):
        for file in files:
            self.run(f"mkdir -p {directory}; cat >{directory}/{file.name}", stdin=file.read_bytes())

    def problems(self):
        """Returns the AppArmor denials and unit failures since the last call, including those of earlier boots."""
        # journalctl 257 can take a file that is being written for truncated. It then reads nothing, and makes no cursor.
        script = "journalctl --quiet --output=short-iso --cursor-file=/root/cursor; sync /root/cursor /root"
        [journal] = wait_for("the journal", lambda: [self.run(script)])
        with self.file("journal").open("a") as log:
            print(journal, file=log)
            # Only these logs tell why a guest's QEMU has exited. Lines without a time are its command line.
            print(self.run("grep -sE '^[0-9]{4}-|^qemu|^KVM' /var/log/libvirt/qemu/*.log | grep -v 'novacron-probe\\|warning:' | tail -n 40 || true"), file=log)
        found = re.findall(r'^.*(?:apparmor="DENIED"|systemd\[1\]: .*(?:Failed with result|ordering cycle)).*', journal, re.M)
        return found + self.run("systemctl --failed --no-legend; systemctl reset-failed").splitlines()

    def _ssh(self):
        # Commands share one connection, because a login takes seconds under emulation.
        options = f"""BatchMode=yes LogLevel=ERROR ConnectTimeout=30 ServerAliveInterval=20 StrictHostKeyChecking=no
            UserKnownHostsFile=/dev/null ControlMaster=auto ControlPersist=yes ControlPath=/run/{self.name}.ssh"""
        return ["ssh", "-Fnone", "-i", self.image / "key", *(f"-o{option}" for option in options.split()), f"root@{self.address}"]
