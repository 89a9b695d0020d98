"""A Debian archive outside the hosts, whose only package replaces the kernel."""

import threading
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer

from machine import OUTSIDE, run


class KernelArchive:
    """A context manager. While `is_holding`, an installation stops halfway and sets `reached`."""

    def __init__(self, directory):
        self.directory, self.is_holding, self.reached = directory, False, threading.Event()
        directory.mkdir()
        archive = self

        class Handler(SimpleHTTPRequestHandler):
            def do_GET(self):
                if self.path == "/halfway" and archive.is_holding:
                    archive.reached.set()
                    self.rfile.read()
                else:
                    super().do_GET()

            def log_message(self, *_):
                pass

        self.server = ThreadingHTTPServer((OUTSIDE, 0), partial(Handler, directory=directory))
        self.url = f"http://{OUTSIDE}:{self.server.server_port}"

    def __enter__(self):
        threading.Thread(target=self.server.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_):
        self.server.shutdown()

    def subscribe(self, host):
        host.run(f"rm -f /etc/apt/sources.list.d/*; echo 'deb [trusted=yes] {self.url} ./' >/etc/apt/sources.list; sync")

    def publish(self, version, *, boots=True):
        """Offers a copy of the running kernel as `version`. One that does not boot has no drivers in its initramfs."""
        initramfs = "cat /boot/initrd.img-$(uname -r)" if boots else "echo etc/hostname | cpio --create --format=newc --directory=/"
        tree = self.directory / f"tree-{version}"
        (tree / "DEBIAN").mkdir(parents=True)
        (tree / "DEBIAN/control").write_text(
            f"Package: linux-image-amd64\nVersion: {version}\nArchitecture: amd64\nMaintainer: NovaCron\nDescription: test\n")
        (tree / "DEBIAN/postinst").write_text(f"""#!/bin/sh -e
            cp /boot/vmlinuz-$(uname -r) /boot/vmlinuz-{version}
            sync
            curl --silent --output /dev/null {self.url}/halfway
            {initramfs} >/boot/initrd.img-{version}
            # apt protects the running kernel only while it knows no newer ones.
            apt-mark manual linux-image-$(uname -r) || true\n""")
        run(f"""chmod +x {tree}/DEBIAN/postinst; cd {self.directory}; rm -f *.deb
            dpkg-deb --build {tree} kernel-{version}.deb; dpkg-scanpackages . >Packages""")
