//! Per-host libvirtd instances, and direct `virsh` queries that let tests verify NovaCron's reports
//! independently.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use novacron_protocol::Digest;
use rustix::process::Signal;

use super::guest::{self, Guest};
use super::namespace::HostNamespace;
use super::process::{self, Daemon};
use super::reaper;
use crate::wait;

/// The kind of hypervisor that the hosts of a test fleet use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Driver {
    /// A separate libvirtd with QEMU on each host.
    Qemu,
    /// libvirt's built-in test driver, which has the real API but runs no guests.
    LibvirtTest,
    /// The simulated hypervisor that is built into the agent.
    Simulated,
}

impl Driver {
    /// Selects QEMU if it is installed, else libvirt's test driver.
    pub fn best() -> Self {
        let installed = ["libvirtd", "virsh", QEMU, "qemu-img", "busybox", "cpio"]
            .into_iter()
            .all(|program| process::run("sh", &["-c", &format!("command -v {program}")]).is_ok());
        if installed { Self::Qemu } else { Self::LibvirtTest }
    }

    /// Returns the `hypervisor` value for the agent's configuration.
    pub fn uri(self) -> &'static str {
        match self {
            // Each test host has a private `/run`, so the system URI connects to that host's own
            // libvirtd.
            Self::Qemu => "qemu:///system",
            Self::LibvirtTest => "test:///default",
            Self::Simulated => "sim://?cpus=16&memory=64GiB&disk=1TiB",
        }
    }
}

/// QEMU accelerator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Acceleration {
    Kvm,
    /// Software emulation, which works on any machine.
    Tcg,
}

impl Acceleration {
    /// Selects KVM if a test guest boots with it, and software emulation otherwise. The result is
    /// cached, because with broken KVM the test boot can hang for [`KVM_BOOT_LIMIT`].
    ///
    /// # Errors
    /// If QEMU cannot be run or the result cannot be cached.
    pub fn probe(guest: &Guest, cache: &Path) -> Result<Self> {
        if !Path::new("/dev/kvm").exists() {
            return Ok(Self::Tcg);
        }
        let _turn = process::lock(&cache.join("lock"))?;
        let kept = cache.join("acceleration");
        let machine = format!("{} {}", process::run("uname", &["-rn"])?.trim(), qemu_version()?);
        for found in [Self::Kvm, Self::Tcg] {
            let line = format!("{machine} {}", found.as_str());
            if fs::read_to_string(&kept).is_ok_and(|text| text == line) {
                return Ok(found);
            }
        }
        let found = if boots_with_kvm(guest, cache)? { Self::Kvm } else { Self::Tcg };
        fs::write(&kept, format!("{machine} {}", found.as_str()))?;
        Ok(found)
    }

    /// Returns the `acceleration` value for the agent's configuration.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Kvm => "kvm",
            Self::Tcg => "tcg",
        }
    }
}

/// Tests KVM by booting a real kernel. Opening `/dev/kvm` is not proof enough, because guests can
/// still hang under nested virtualization.
fn boots_with_kvm(guest: &Guest, cache: &Path) -> Result<bool> {
    let console = cache.join("kvm-console.log");
    let _ = fs::remove_file(&console);
    let mut qemu = Command::new(QEMU)
        .args(["-accel", "kvm", "-machine", "q35", "-cpu", "host", "-m", "128"])
        .args(["-nodefaults", "-display", "none", "-append", guest::CMDLINE])
        .arg("-kernel")
        .arg(&guest.kernel)
        .arg("-initrd")
        .arg(&guest.initrd)
        .arg("-serial")
        .arg(format!("file:{}", console.display()))
        .stdin(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("start QEMU")?;
    let booted = wait::for_true("a guest under KVM", KVM_BOOT_LIMIT, || {
        let has_ended = qemu.try_wait()?.is_some();
        let is_up = process::tail(&console, 4096)?.contains(guest::READY);
        Ok(has_ended || is_up)
    });
    let is_up = process::tail(&console, 4096).is_ok_and(|text| text.contains(guest::READY));
    let _ = qemu.kill();
    qemu.wait()?;
    Ok(booted.is_ok() && is_up)
}

/// A domain as libvirt knows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Domain {
    pub uuid: String,
    pub name: String,
    pub is_running: bool,
}

/// libvirtd on one host.
#[derive(Debug)]
pub struct Libvirtd {
    daemon: Daemon,
    pid_file: PathBuf,
}

impl Libvirtd {
    pub fn pid(&self) -> Option<u32> {
        self.daemon.pid()
    }

    /// Configures and starts libvirtd.
    ///
    /// # Errors
    /// If the configuration cannot be written, or libvirtd does not start or respond.
    pub fn start_on(space: &HostNamespace) -> Result<Self> {
        reaper::start();
        let etc = space.dir().join("etc");
        fs::write(etc.join("libvirtd.conf"), libvirtd_conf(space.net.name()))?;
        fs::write(etc.join("qemu.conf"), QEMU_CONF)?;
        let mut argv = space.entry()?;
        // libvirt 9.0 discards its capability cache if CPUID has changed, and leaf 0x1f of newer Intel
        // CPUs differs between cores. It therefore always starts on the same one.
        let cpus = allowed_cpus()?;
        let first = cpus.split([',', '-']).next().unwrap_or_default();
        argv.extend(["taskset", "--cpu-list", first, "libvirtd", "--listen"].map(str::to_owned));
        let log = space.dir().join("libvirtd.log");
        let pid_file = space.dir().join("run/libvirtd.pid");
        let mut libvirtd = Self { daemon: Daemon::new("libvirtd", argv, &log), pid_file };
        libvirtd.daemon.start()?;
        libvirtd.wait_ready(space)?;
        Ok(libvirtd)
    }

    /// Starts libvirtd again and waits until it responds.
    ///
    /// # Errors
    /// If libvirtd is already running, or does not start or respond.
    pub fn start(&mut self, space: &HostNamespace) -> Result<()> {
        self.daemon.start()?;
        self.wait_ready(space)
    }

    /// Kills libvirtd and removes its PID file.
    ///
    /// # Errors
    /// If the process cannot be killed or reaped.
    pub fn kill(&mut self) -> Result<()> {
        self.daemon.kill()?;
        let _ = fs::remove_file(&self.pid_file);
        Ok(())
    }

    /// Sends `signal` to libvirtd.
    ///
    /// # Errors
    /// If libvirtd is not running.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        self.daemon.signal(signal)
    }

    pub fn is_running(&mut self) -> bool {
        self.daemon.is_running()
    }

    fn wait_ready(&mut self, space: &HostNamespace) -> Result<()> {
        let description = format!("libvirtd in {} to answer", space.net.name());
        wait::for_true(&description, READY_LIMIT, || {
            self.daemon.expect_running()?;
            domains(space)?;
            let pid = self.pid().context("libvirtd has exited")?.to_string();
            process::run("taskset", &["-acp", &allowed_cpus()?, &pid]).map(|_| true)
        })?;
        // Make libvirt probe and cache QEMU's capabilities now. The probe takes seconds, and the
        // agent would otherwise have to wait for it.
        virsh(space, &["domcapabilities", "--virttype", "qemu"]).map(drop)
    }
}

/// Returns the CPUs that this process may use, such as `0-3,8`.
fn allowed_cpus() -> Result<String> {
    let status = fs::read_to_string("/proc/self/status")?;
    let list = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:"));
    Ok(list.context("read the CPU affinity")?.trim().to_owned())
}

/// Every domain that libvirt has on this host, running or only defined.
///
/// # Errors
/// If `virsh` fails.
pub fn domains(space: &HostNamespace) -> Result<Vec<Domain>> {
    let all = virsh(space, &["list", "--all", "--uuid", "--name"])?;
    let running = virsh(space, &["list", "--uuid"])?;
    let running: Vec<&str> = running.split_whitespace().collect();
    let domain = |line: &str| {
        let mut words = line.split_whitespace();
        let uuid = words.next()?.to_owned();
        let name = words.next()?.to_owned();
        let is_running = running.contains(&uuid.as_str());
        Some(Domain { uuid, name, is_running })
    };
    Ok(all.lines().filter_map(domain).collect())
}

/// Pids of the QEMU processes on this host.
///
/// # Errors
/// If the host's processes cannot be listed.
pub fn qemu_pids(space: &HostNamespace) -> Result<Vec<i32>> {
    let is_qemu = |pid: &i32| {
        let exe = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        exe.file_name().is_some_and(|name| name.to_string_lossy().starts_with("qemu-system"))
    };
    Ok(space.net.pids()?.into_iter().filter(is_qemu).collect())
}

/// Counts the QEMU processes for VM `uuid` across all lab hosts.
///
/// # Errors
/// If `/proc` cannot be read.
pub fn copies(uuid: &str) -> Result<usize> {
    let mut copies = 0;
    for entry in fs::read_dir("/proc")? {
        let path = entry?.path();
        let is_process =
            path.file_name().is_some_and(|name| name.as_encoded_bytes()[0].is_ascii_digit());
        // The process may have exited since it was listed.
        let command =
            if is_process { fs::read(path.join("cmdline")).unwrap_or_default() } else { continue };
        let mut words = command.split(|byte| *byte == 0);
        let is_qemu =
            words.next().is_some_and(|word| String::from_utf8_lossy(word).contains("qemu-system"));
        copies += usize::from(is_qemu && words.any(|word| word == uuid.as_bytes()));
    }
    Ok(copies)
}

/// Runs `virsh` on the host and returns its output.
///
/// # Errors
/// If `virsh` cannot start or exits unsuccessfully.
pub fn virsh(space: &HostNamespace, args: &[&str]) -> Result<String> {
    let all = [&["-q", "-c", Driver::Qemu.uri()], args].concat();
    process::output(&mut space.command("virsh", &all)?)
}

/// Returns the version number of the installed QEMU.
///
/// # Errors
/// If QEMU cannot be run or prints no version.
pub fn qemu_version() -> Result<String> {
    let text = process::output(Command::new(QEMU).arg("--version"))?;
    let version = text.split_whitespace().nth(3).context("read QEMU's version")?;
    Ok(version.trim_end_matches(['(', ',']).to_owned())
}

/// Returns a host's `libvirtd.conf`. It enables the TCP listener, so that plain libvirt migrations
/// can be run for comparison.
fn libvirtd_conf(namespace: &str) -> String {
    // libvirt refuses to migrate between hosts with the same UUID, also across labs.
    let unique = &Digest::of(namespace.as_bytes()).to_string()[..12];
    format!(
        "host_uuid = \"00000000-0000-4000-8000-{unique}\"\n\
         auth_unix_ro = \"none\"\n\
         auth_unix_rw = \"none\"\n\
         listen_tls = 0\nlisten_tcp = 1\nauth_tcp = \"none\"\n"
    )
}

const QEMU: &str = "qemu-system-x86_64";

/// The `qemu.conf` of test hosts. Disables security labels and cgroups, because the hosts share one
/// kernel and a killed libvirtd would leave both behind. Certificates for `virsh migrate --tls` go
/// in `/etc/libvirt`.
const QEMU_CONF: &str = "\
user = \"root\"
migrate_tls_x509_cert_dir = \"/etc/libvirt\"
group = \"root\"
stdio_handler = \"file\"
security_driver = \"none\"
namespaces = []
cgroup_controllers = []
remember_owner = 0
dynamic_ownership = 0
";

/// Timeout of the boot that tests whether KVM works. With working KVM, the guest boots in 1 s.
const KVM_BOOT_LIMIT: Duration = Duration::from_secs(8);
/// Timeout for libvirtd to respond. Its first start probes every QEMU binary, which takes 8 s on an
/// idle core.
const READY_LIMIT: Duration = Duration::from_secs(60);
