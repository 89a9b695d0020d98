"""A cluster on stock hosts, driven through the packaged CLI."""

import json
import shlex
import shutil
import subprocess
import time

from machine import OUTSIDE, PACKAGES, TARGET, CommandError, Machine, run, wait_for

GUEST = TARGET / "guest"
DATA_DISK = 'disks = [{ name = "data", size = "4MiB" }]\n'
#: Expands in a guest's shell to the device of that disk, or to nothing.
DATA_DEVICE = "$(grep -lx data /sys/block/*/serial | cut -d/ -f4 | sed s,^,/dev/,)"
#: An emulated host can stand still for longer than the default lease.
LEASE_S = 30


def package(name):
    [file] = PACKAGES.glob(f"{name}_*_amd64.deb")
    return file


class Fleet:
    """A context manager for hosts and the servers beside them. Logs stay in target/hosts/logs/NAME."""

    def __init__(self, name):
        self.directory, self.hosts, self.servers = TARGET / "logs" / name, [], []
        self.work = self.directory / "work"
        shutil.rmtree(self.directory, ignore_errors=True)
        self.work.mkdir(parents=True)
        for program in ("novacron", "novacron-controlplane"):
            run(["dpkg-deb", "-x", package(program), self.work])
        self.context = self.work / "member/admin.toml"

    def __enter__(self):
        return self

    def __exit__(self, *_):
        for host in self.hosts:
            host.cut_power()
            for file in host.drives.values():
                file.unlink()
        for server in self.servers:
            # tgtd ignores a request to stop while it has targets.
            server.kill()
            server.wait()
        shutil.rmtree(self.work)

    def boot(self, release, kind=Machine, **hardware):
        """Powers on a fresh host, without waiting for it."""
        host = kind(self.directory, len(self.hosts) + 1, release, **hardware)
        host.power_on()
        self.hosts.append(host)
        return host

    def serve(self, name, *argv):
        """Runs a server outside the hosts, for as long as the fleet exists, and returns its process."""
        with (self.directory / f"{name}.log").open("a") as log:
            self.servers.append(subprocess.Popen(argv, stdout=log, stderr=log))
        return self.servers[-1]

    def serve_nfs(self):
        """Exports a directory as OUTSIDE:/pool."""
        export, config = self.work / "export", self.work / "ganesha.conf"
        export.mkdir()
        config.write_text(f"""
            NFS_CORE_PARAM {{ Protocols = 4; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }}
            NFSv4 {{ Graceless = true; RecoveryRoot = "{self.work}"; Only_Numeric_Owners = true; }}
            EXPORT {{
                Export_Id = 1; Path = "{export}"; Pseudo = /pool;
                Access_Type = RW; Squash = No_Root_Squash; SecType = sys; FSAL {{ Name = VFS; }}
            }}""")
        self.serve("nfs", "ganesha.nfsd", "-F", "-f", config, "-L", "STDOUT", "-p", "/run/ganesha.pid")

    def start_member(self):
        """Runs the control plane outside the hosts, so that it outlives them."""
        program, config = self.work / "usr/bin/novacron-controlplane", self.work / "controlplane.toml"
        config.write_text(f"""name = "m1"
            data_dir = "{self.context.parent}"
            advertise = "{OUTSIDE}:7410"
            api_advertise = "{OUTSIDE}:7411"
            tunnel_listen = "0.0.0.0:443"\n""")
        run([program, "init", "--config", config])
        self.serve("member", program, "run", "--config", config)
        wait_for("the member", lambda: self.cli("cluster status"))
        self.import_guest()

    def install(self, host, *names):
        host.boot_id()
        host.run("rm -rf /tmp/packages")
        host.upload("/tmp/packages", *map(package, names))
        host.run("dpkg -i /tmp/packages/*.deb")

    def join(self, host, config="", site=None, can_encrypt=False, token=None):
        """Installs the agent as the documentation says. The host gets the label `name`."""
        self.install(host, "novacron-agent")
        if can_encrypt:
            host.run("tune2fs -O encrypt /dev/vda")
        host.run("mkdir -p /etc/novacron/agent.d; cat >/etc/novacron/agent.d/test.toml", stdin=config.encode())
        token = token or self.cli(f"token create --role host --label name={host.name}" + (f" --site {site}" if site else ""))
        host.run(f"novacron-agent join {token}; systemctl start novacron-agent")
        assert wait_for("the inventory", lambda: self.json(f"host show {host.name}")["hypervisor"]).endswith("(kvm)")

    def format_pool(self, pool, host, drive):
        """Makes `pool` from a drive of `host`, as soon as its agent has heard of the pool."""

        def attempt():
            try:
                self.cli(f"pool format {pool} --host {host.name} --drive {drive}")
            except CommandError as error:
                assert "has no pool" in str(error), error
                raise
            return True

        wait_for("the pool", lambda: host.name in self.cli(f"pool show {pool}"))
        wait_for("the agent to know the pool", attempt)

    def passphrase_option(self):
        """Returns the option of `pool create` that encrypts a shared pool."""
        (file := self.work / "passphrase").write_text("a-passphrase-of-32-characters-or-more")
        return f"--passphrase-file {file}"

    def import_guest(self):
        cmdline = shlex.quote((GUEST / "cmdline").read_text().strip())
        self.cli(f"image import small --kernel {GUEST}/vmlinuz --initrd {GUEST}/initrd.img --cmdline {cmdline} "
                 f"--disk {GUEST}/root.raw --raw")

    def cli(self, arguments, **options):
        print(time.strftime("%T"), "novacron", *arguments.split())
        return run(f"{self.work}/usr/bin/novacron --config {self.context} {arguments}", **options)

    def json(self, arguments):
        return json.loads(self.cli(f"-o json {arguments}"))

    def create(self, vm, options="", spec="", *, image="small", memory="128MiB"):
        """Creates a VM, with further lines of TOML in `spec`, and waits for its guest agent."""
        file = self.work / "vm.toml"
        file.write_text(f'image = "{image}"\nmemory = "{memory}"\n{spec}')
        self.cli(f"vm create {vm} -f {file} {options}")
        self.boot_id(vm)

    def boot_id(self, vm):
        """Waits for the guest agent, and returns the id of the guest's current boot."""
        return wait_for(f"the guest of {vm}", lambda: self.guest(vm, "cat /proc/sys/kernel/random/boot_id"))

    def guest(self, vm, script):
        return self.cli(f"vm exec {vm} -- /bin/sh -ec {shlex.quote(script)}")

    def write(self, vm):
        """Writes new data to the root disk and any data disk, zeroes part of the image, and returns `read(vm)`."""
        self.guest(vm, f"""dd if=/dev/urandom of=/disk/data bs=4k count=50 conv=fsync
            dd if=/dev/zero of=/disk/filler bs=64k seek=4 count=4 conv=notrunc,fsync
            for disk in {DATA_DEVICE}; do dd if=/dev/urandom of=$disk bs=4k count=50 conv=fsync; done""")
        return self.read(vm)

    def read(self, vm):
        """Returns checksums of the guest's data, bypassing its page cache."""
        self.boot_id(vm)
        return self.guest(vm, f"echo 3 >/proc/sys/vm/drop_caches; md5sum /disk/data /disk/filler {DATA_DEVICE}")

    def address(self, vm):
        """Waits until the guest has the address of its first NIC, and returns it."""
        return wait_for("DHCP", lambda: self.guest(vm, "ip -4 -o address show eth0")).split()[3].split("/")[0]

    def host_of(self, vm):
        name = (self.json(f"vm show {vm}")["host"] or {}).get("name")
        return next((host for host in self.hosts if host.name == name), None)

    def await_standby(self, vm):
        """Waits until the site would restart an HA VM on another host."""
        wait_for(f"a standby host for {vm}",
                 lambda: (view := self.json(f"vm show {vm}")).get("standby") and not view.get("unprotected"))

    def back_up(self, vm):
        """Backs a VM up, and returns the backup's view."""
        return self.json(f"backup create {vm}")

    def migrate(self, vm):
        """Migrates a guest to another host, and checks that it kept running with its data."""
        source, boot, data = self.host_of(vm), self.boot_id(vm), self.write(vm)
        self.cli(f"vm migrate {vm}")
        wait_for("the source to clean up", lambda: not self.json(f"vm show {vm}").get("migration"))
        assert self.host_of(vm) != source
        assert (self.boot_id(vm), self.read(vm)) == (boot, data)

    def reset(self):
        """Deletes all VMs, and fails if a host has logged an AppArmor denial or a failed unit."""
        for host in set(self.hosts) - Machine.powered:
            host.power_on()
            host.boot_id()
        try:
            for vm in self.json("vm list") if self.context.exists() else []:
                self.cli(f"vm delete {vm['name']}")
        finally:
            # This also saves the journals, which tell why a VM could not be deleted.
            problems = [problem for host in self.hosts for problem in host.problems()]
        assert not problems, "\n".join(problems)
