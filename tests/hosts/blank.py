"""A machine with UEFI and an empty disk, which gets the host image from a USB stick or from the network."""

import re
import shutil
from pathlib import Path

from machine import FAST_KERNEL, ROOT, TARGET, Machine, run, wait_for

IMAGE = ROOT / "target/host-image/out"
FIRMWARE = Path("/usr/share/OVMF")
#: Lets a test look inside, and speeds up emulation. A user needs neither.
SETTINGS = f"--ssh-key {TARGET}/trixie/key.pub " + " ".join(f"--append {option}" for option in FAST_KERNEL.split())
# Without a DNS server, the search for a time server keeps an emulated CPU busy.
SETTINGS += " --append systemd.mask=systemd-timesyncd.service"


class BlankMachine(Machine):
    """Is behind a NAT router with the file `stick` in a USB port, or else on the LAN."""

    def __init__(self, directory, number, release, *, stick=None, secure_boot=False, prepare=None, **hardware):
        super().__init__(directory, number, release, **hardware)
        self.stick, self.firmware = stick, "4M.ms" if secure_boot else "4M"
        shutil.copy(FIRMWARE / f"OVMF_VARS_{self.firmware}.fd", self.file("vars"))
        if prepare:
            prepare(self)

    def _make_root_drive(self):
        run(["truncate", "--size=32G", self.file("raw")])

    def _connect(self):
        if not self.stick:
            return super()._connect()
        # Only the test's SSH and its wake-up datagrams come in.
        run(f"ip address replace {self.address}/32 dev lo")
        return f"-netdev user,id=lan,ipv6=off,hostfwd=tcp:{self.address}:22-:22,hostfwd=udp:{self.address}:9-:9"

    def _boot_options(self):
        options = f"""-drive if=pflash,format=raw,readonly=on,file={FIRMWARE}/OVMF_CODE_{self.firmware}.fd
            -drive if=pflash,format=raw,file={self.file('vars')} -device VGA,addr=7"""
        if self.firmware.endswith("ms"):
            options += " -global ICH9-LPC.disable_s3=1 -global driver=cfi.pflash01,property=secure,value=on"
        if self.stick:
            options += f""" -device qemu-xhci,addr=6 -drive if=none,id=stick,format=raw,readonly=on,file={self.stick}
                -device usb-storage,drive=stick"""
        return options.split()

    def shown(self, pattern):
        """Waits until the serial console, which shows the same as the screen, has the regular expression."""

        def search():
            text = self.file("console").read_text(errors="replace") if self.file("console").exists() else ""
            assert "cannot be installed" not in text, text[-2000:]
            return re.search(pattern, text)

        return wait_for(pattern, search, timeout_s=1800)
