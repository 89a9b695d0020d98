"""A member and a host, in the test's own network, mount and PID namespaces."""

import contextlib
import json
import os
import subprocess
import tempfile
import time
from pathlib import Path

API = "127.0.0.1:7411"
QEMU_CONF = """
user = "root"
group = "root"
stdio_handler = "file"
security_driver = "none"
namespaces = []
cgroup_controllers = []
remember_owner = 0
dynamic_ownership = 0
"""


def run(*words, status=0, **options):
    """Runs a program and checks its exit status."""
    done = subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL, **options)
    assert done.returncode == status, f"{words}: status {done.returncode}\n{done.stdout}{done.stderr}"
    return done


def cli(line, **options):
    return run("novacron", *line.split(), **options).stdout


def get(line):
    return json.loads(cli(f"get {line} -o json"))


def wait_for(what, condition):
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timeout while waiting for {what}"
        time.sleep(0.2)


def step(text):
    print(f"step: {text}", flush=True)


def start(log, *words):
    return subprocess.Popen(words, stdout=open(log, "a"), stderr=subprocess.STDOUT)


@contextlib.contextmanager
def cluster(simulated=False):
    """Starts the cluster in a temporary directory, which becomes the working and home directory.

    A simulated host has no managed networks and attaches no volumes. Real guests have empty disks.
    """
    assert os.getppid() == 1, "use run.sh, which isolates the mounts and interfaces of this test"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as work:
        os.chdir(work)
        for name in [name for name in os.environ if name.startswith(("NOVACRON_", "TF_", "XDG_"))]:
            del os.environ[name]
        os.environ.update(HOME=work, RUST_BACKTRACE="0", LC_ALL="C.UTF-8")
        for line in ["link set lo up", "link add eth0 up type bridge", "address add 192.0.2.1/24 dev eth0"]:
            run("ip", *line.split())
        Path("member.toml").write_text(
            f'name = "m1"\ndata_dir = "{work}/member"\nlisten = "192.0.2.1:7410"\n'
            f'advertise = "192.0.2.1:7410"\napi_listen = "{API}"\napi_advertise = "{API}"\n'
        )
        Path("agent.toml").write_text(
            f'name = "h1"\ndata_dir = "{work}/host"\nacceleration = "tcg"\ncpu_overcommit = 16\n'
            f'hypervisor = "{"sim://" if simulated else "qemu:///system"}"\n'
        )
        for folder in ["/run", "/etc/libvirt", "/var/lib/libvirt", "/var/log/libvirt", "/var/cache/libvirt"]:
            run("mount", "--types", "tmpfs", "none", folder)
        Path("/etc/libvirt/qemu.conf").write_text(QEMU_CONF)
        run("qemu-img", "create", "-f", "qcow2", "disk.qcow2", "64M")
        run("novacron-controlplane", "init", "--config", "member.toml")
        daemons = [start("member.log", "novacron-controlplane", "run", "--config", "member.toml")]
        admin = f"{work}/member/admin.toml"
        try:
            health = ["novacron", "--config", admin, "member", "health"]
            wait_for("the member", lambda: subprocess.run(health, capture_output=True).returncode == 0)
            token = cli(f"--config {admin} token create --role host").strip()
            run("novacron-agent", "join", "--config", "agent.toml", token)
            if not simulated:
                daemons.append(start("libvirtd.log", "libvirtd"))
                wait_for("libvirt", Path("/run/libvirt/libvirt-sock").exists)
                daemons.append(start("agent.log", "novacron-agent", "network", "--config", "agent.toml"))
            daemons.append(start("agent.log", "novacron-agent", "run", "--config", "agent.toml"))
            os.environ["NOVACRON_CONFIG"] = admin
            wait_for("the host", lambda: " connected" in cli("host list"))
            wait_for("the default network", lambda: simulated or get("networks"))
            yield
        except BaseException:
            subprocess.run(["tail", "-n", "15", "member.log", "agent.log", "libvirtd.log"])
            raise
        finally:
            for daemon in daemons:
                daemon.kill()
    print("passed")
