"""A guest that counts on its data disk, and tells this machine each number after it has flushed it."""

import socket
import threading

from fleet import DATA_DEVICE
from machine import OUTSIDE, wait_for


class Counter:
    """A context manager that listens to the guest of `vm`."""

    def __init__(self, fleet, vm):
        self.fleet, self.vm, self.acknowledged, self.writers = fleet, vm, 0, []
        self.listener = socket.create_server((OUTSIDE, 0))

    def __enter__(self):
        threading.Thread(target=self._accept, daemon=True).start()
        self.start()
        return self

    def __exit__(self, *_):
        self.listener.close()

    def start(self):
        """Makes the guest count on, and waits until it does. An error of the disk ends the count."""
        self.boot = self.fleet.boot_id(self.vm)
        self.fleet.address(self.vm)
        count = f"""n={self.acknowledged}
            while n=$((n + 1)); printf %-512s $n | dd of={DATA_DEVICE} conv=fsync; do echo $n; usleep 200000; done"""
        self.fleet.guest(self.vm, f"( ({count}) | nc {OUTSIDE} {self.listener.getsockname()[1]}) >/dev/null 2>&1 &")
        self.await_progress()

    def await_progress(self):
        before = self.acknowledged
        wait_for("the guest to write", lambda: self.acknowledged > before + 5)

    def restart(self):
        """Waits for a new boot of the guest, checks that it has every acknowledged write, and counts on."""
        wait_for("the guest to restart", lambda: self.fleet.boot_id(self.vm) != self.boot)
        self.resume()

    def resume(self):
        """Checks that a guest which has stopped counting has every acknowledged write, and counts on."""
        stored = int(self.fleet.guest(self.vm, f"head -c 512 {DATA_DEVICE}"))
        assert stored >= self.acknowledged, "an acknowledged write is lost"
        self.acknowledged = stored
        self.start()
        assert self.writers == sorted(self.writers), "an earlier guest has written after a later one"

    def _accept(self):
        for number in range(1 << 30):
            try:
                connection, _ = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self._read, args=[connection, number], daemon=True).start()

    def _read(self, connection, number):
        with connection:
            for line in connection.makefile():
                if line.endswith("\n"):
                    self.acknowledged = max(self.acknowledged, int(line))
                    self.writers.append(number)
