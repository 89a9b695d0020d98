//! `novacron-agent check`: tests whether this machine can run VMs with its configuration.
//!
//! File modes and AppArmor profiles do not show reliably what QEMU may open, so the check starts a
//! transient guest with a disk in each storage directory, on a network of the running network service,
//! and with huge pages if the host has any. It is safe on a host that runs VMs.

mod finding;
mod uplink;

use std::fs::{self, Permissions};
use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::num::NonZeroU32;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use novacron_protocol::host::{HostPlatform, SecureBootKeys};
use novacron_protocol::vm::{HardwareVersion, Nic, NicModel};
use novacron_protocol::{LocalName, VmId};
use rustix::fs::Access;
use tempfile::TempDir;
use uuid::Uuid;

pub use self::finding::{CheckStatus, HostFinding};
pub use self::uplink::uplink;
use crate::config::Config;
use crate::disk::DiskLocation;
use crate::files::{self, DIR_MODE};
use crate::hypervisor::binding::HostBinding;
use crate::hypervisor::migrations::MigrationDriver as _;
use crate::hypervisor::{
    Acceleration, DomainDisk, DomainNic, DomainSpec, Hypervisor as _, Libvirt, NicLink, simulated,
};
use crate::network::service;
use crate::runtime::admin_socket;

const APPARMOR_ENABLED: &str = "/sys/module/apparmor/parameters/enabled";
/// The AppArmor profile from which libvirt derives the profile of each QEMU process.
const APPARMOR_TEMPLATE: &str = "/etc/apparmor.d/libvirt/TEMPLATE.qemu";

/// Runs all checks, blocking for a few seconds. Like the agent, it creates the image and VM
/// directories and starts libvirt's default network if needed. `pools` are further directories in
/// which to test disks.
pub fn run(config: &Config, pools: &[PathBuf]) -> Vec<HostFinding> {
    let mut findings = vec![port(config), clock()];
    findings.extend(config.watchdog.as_deref().map(watchdog));
    if config.witness || config.hypervisor.starts_with(simulated::SCHEME) {
        return findings;
    }
    let libvirt = Libvirt::new(&config.hypervisor, config.acceleration, Arc::new(|_| {}))
        .with_default_bridge(config.bridge.clone());
    let info = libvirt.host_info();
    let version = info.as_ref().map(|info| &info.description);
    let is_reachable = version.is_ok();
    let hint = "install libvirt-daemon-system and QEMU, start libvirtd and run this check as root";
    findings.push(HostFinding::require("libvirt", version, hint));
    if !is_reachable {
        return findings;
    }
    if config.acceleration != Acceleration::Tcg {
        findings.push(kvm(&libvirt));
    }
    findings.push(network(&libvirt, config));
    findings.extend(hugepages(&libvirt, config));
    findings.extend(config.bridge.as_ref().map(|name| default_bridge(&libvirt, name)));
    let mut dirs = vec![config.vms_dir()];
    dirs.extend(pools.iter().flat_map(std::path::absolute));
    findings.extend(dirs.iter().map(|dir| storage(&libvirt, config, dir)));
    findings.extend([uefi(&libvirt, config), tpm()]);
    findings.extend(info.ok().and_then(|info| info.platform).as_deref().map(secure_boot));
    findings.extend(apparmor());
    dirs.extend([config.data_dir.clone(), config.images_dir()]);
    findings.extend(sandbox(&dirs));
    findings
}

fn secure_boot(platform: &HostPlatform) -> HostFinding {
    let (result, hint) = match platform.secure_boot {
        None => (Err("no firmware has Secure Boot keys".to_owned()), "install ovmf"),
        Some(keys @ SecureBootKeys::Microsoft2011) => {
            (Err(format!("Secure Boot has only {keys}")), SecureBootKeys::OUTDATED_HINT)
        }
        Some(keys) => (Ok(format!("Secure Boot has {keys}")), ""),
    };
    HostFinding::recommend("firmware", result, hint)
}

fn port(config: &Config) -> HostFinding {
    let port = config.port;
    let admin_socket = config.data_dir.join(admin_socket::SOCKET);
    let result = match UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)) {
        Ok(_) => Ok(format!("UDP port {port} is free")),
        Err(_) if std::os::unix::net::UnixStream::connect(admin_socket).is_ok() => {
            Ok(format!("the running agent uses UDP port {port}"))
        }
        Err(error) => Err(format!("cannot listen on UDP port {port}: {error}")),
    };
    HostFinding::require("port", result, "set `port` to a free one")
}

fn clock() -> HostFinding {
    let answer = output(Command::new("timedatectl").args(["show", "--value", "-pNTPSynchronized"]));
    let result = match answer.as_deref() {
        Ok("yes") => Ok("synchronized"),
        Ok(_) => Err("not synchronized"),
        Err(_) => Err("cannot ask timedatectl whether it is synchronized"),
    };
    HostFinding::recommend("clock", result, "enable NTP, because certificates depend on the time")
}

fn watchdog(device: &Path) -> HostFinding {
    // Opening the device would arm it.
    let result = match device.exists() {
        true => Ok(device.display()),
        false => Err(format!("{} does not exist", device.display())),
    };
    HostFinding::require("watchdog", result, "load its kernel module or unset `watchdog`")
}

fn kvm(libvirt: &Libvirt) -> HostFinding {
    let result = libvirt.probe_kvm().map(|()| "a test guest ran");
    let hint = "emulated guests are slow, so enable virtualization in this machine's firmware";
    HostFinding::recommend("KVM", result, hint)
}

fn network(libvirt: &Libvirt, config: &Config) -> HostFinding {
    let run_guest = |bridge: &str| {
        let mut spec = test_guest();
        let link = NicLink::Bridge(bridge.parse().map_err(io::Error::other)?);
        let mac = Nic::default().mac_address(spec.vm, 0);
        spec.nics.push(DomainNic {
            mac,
            link,
            vlan: None,
            model: NicModel::Virtio,
            pci_slot: None,
        });
        libvirt.try_run(&spec).map_err(io::Error::other)
    };
    let Some(result) = service::with_test_network(&config.data_dir, run_guest) else {
        let missing = Err::<&str, _>("the network service has not been started");
        return HostFinding::recommend(
            "network",
            missing,
            "managed networks need novacron-network",
        );
    };
    let result = result
        .map(|()| "the network service started DHCP on a test bridge, and a guest ran on it")
        .map_err(|error| format!("cannot run a guest on a test network: {error}"));
    HostFinding::require("network", result, "see `systemctl status novacron-network`")
}

/// Runs a guest on the smallest huge pages that are free. Returns `None` if there are none.
fn hugepages(libvirt: &Libvirt, config: &Config) -> Option<HostFinding> {
    let (topology, mut spec) = (config.topology().ok()?, test_guest());
    let mut pools =
        topology.nodes.iter().flat_map(|node| node.hugepages.keys().map(move |size| (node, *size)));
    let (node, size) = pools.find(|(node, size)| {
        let (id, page_bytes) = (node.id, size.bytes().0);
        let pool =
            format!("/sys/devices/system/node/node{id}/hugepages/hugepages-{}kB", page_bytes >> 10);
        let free = fs::read_to_string(pool + "/free_hugepages").unwrap_or_default();
        free.trim().parse().is_ok_and(|pages: u64| pages * page_bytes >= spec.memory.0)
    })?;
    spec.memory = spec.memory.max(size.bytes());
    let cpus = topology.nodes.iter().flat_map(|node| node.shared_cpus.cpus()).collect();
    spec.binding = HostBinding {
        shared_cpus: None,
        vcpus: vec![cpus],
        nodes: vec![node.id],
        hugepages: Some(size),
        shares_memory: false,
    };
    let result = libvirt.try_run(&spec).map(|()| "a test guest ran");
    let hint = "if AppArmor denied it, run `dpkg-reconfigure novacron-agent`";
    Some(HostFinding::require("hugepages", result, hint))
}

fn default_bridge(libvirt: &Libvirt, name: &LocalName) -> HostFinding {
    let result = libvirt.resolve_link(&NicLink::HostDefault).map(|_| name);
    HostFinding::require("bridge", result, "create the bridge or change `bridge`")
}

fn storage(libvirt: &Libvirt, config: &Config, dir: &Path) -> HostFinding {
    let result = run_with_disk(libvirt, config, dir)
        .map(|()| format!("a test guest ran with a disk in {}", dir.display()))
        .map_err(|error| format!("cannot run a guest with a disk in {}: {error}", dir.display()));
    let hint =
        "the directory must exist, and file modes and AppArmor must let QEMU's user reach it";
    HostFinding::require("storage", result, hint)
}

/// Runs a guest whose disk is laid out like a root disk: an overlay in `dir` on a cached image.
fn run_with_disk(libvirt: &Libvirt, config: &Config, dir: &Path) -> io::Result<()> {
    // Pools are not created, because a missing one may be on an unmounted file system.
    files::make_dir(&config.images_dir())?;
    files::make_dir(&config.vms_dir())?;
    let (images, vm) = (scratch_dir(&config.images_dir())?, scratch_dir(dir)?);
    let (image, disk) = (images.path().join("image"), vm.path().join("disk.qcow2"));
    let create = ["create", "-q", "-f", "qcow2"];
    output(Command::new("qemu-img").args(create).arg(&image).arg("1M"))?;
    output(
        Command::new("qemu-img").args(create).args(["-F", "qcow2", "-b"]).args([&image, &disk]),
    )?;
    files::restrict_access(&disk);
    let spec =
        DomainSpec { disks: vec![DomainDisk::writable(DiskLocation::File(disk))], ..test_guest() };
    libvirt.try_run(&spec).map_err(io::Error::other)
}

fn uefi(libvirt: &Libvirt, config: &Config) -> HostFinding {
    let result = scratch_dir(&config.vms_dir()).and_then(|dir| {
        let nvram = Some(dir.path().join("nvram.fd"));
        let mut spec = DomainSpec { nvram, ..test_guest() };
        spec.platform.uefi = true;
        libvirt.try_run(&spec).map_err(io::Error::other)
    });
    HostFinding::recommend("UEFI", result.map(|()| "a test guest ran"), "install ovmf")
}

fn tpm() -> HostFinding {
    let result = output(Command::new("swtpm_setup").arg("--print-capabilities"));
    HostFinding::recommend("TPM", result.map(|_| "swtpm is installed"), "install swtpm-tools")
}

/// Checks that QEMU may use the migration sockets. Returns `None` if AppArmor does not confine it.
fn apparmor() -> Option<HostFinding> {
    let is_enabled = fs::read_to_string(APPARMOR_ENABLED).ok()?.trim() == "Y";
    if !is_enabled || !Path::new(APPARMOR_TEMPLATE).exists() {
        return None;
    }
    let rules = output(Command::new("apparmor_parser").args(["--preprocess", APPARMOR_TEMPLATE]));
    let result = rules.and_then(|rules| match rules.contains("/run/novacron/migrations/") {
        true => Ok("QEMU may use the migration sockets"),
        false => Err(io::Error::other("QEMU's profile does not allow migration")),
    });
    Some(HostFinding::recommend("AppArmor", result, "run `dpkg-reconfigure novacron-agent`"))
}

/// Checks that the running agent may write to `dirs`, by looking through its sandbox. Returns `None`
/// if systemd has never started it, as on a host that has not joined.
fn sandbox(dirs: &[PathBuf]) -> Option<HostFinding> {
    let property = |name| {
        output(Command::new("systemctl").args(["show", "novacron-agent", "--value", "-p", name]))
    };
    property("ConditionResult").ok().filter(|has_joined| has_joined == "yes")?;
    let Ok(pid) = property("MainPID").ok()?.parse::<NonZeroU32>() else {
        let result = Err::<&str, _>("the service is not running, so its sandbox was not tested");
        return Some(HostFinding::recommend("systemd", result, "check again once it runs"));
    };
    let result = dirs.iter().filter_map(|dir| dir.canonicalize().ok()).try_for_each(|dir| {
        let inside = PathBuf::from(format!("/proc/{pid}/root{}", dir.display()));
        let inode = |path: &Path| path.metadata().ok().map(|it| (it.dev(), it.ino()));
        if inode(&inside) != inode(&dir) {
            return Err(format!("the service cannot see {}", dir.display()));
        }
        rustix::fs::access(inside, Access::WRITE_OK)
            .map_err(|error| format!("the service cannot write to {}: {error}", dir.display()))
    });
    let result = result.map(|()| "the service can write to all storage directories");
    let hint = "avoid system directories such as /usr, /etc, /root, /run and /tmp";
    Some(HostFinding::require("systemd", result, hint))
}

fn test_guest() -> DomainSpec {
    DomainSpec {
        hardware_version: HardwareVersion::V2,
        ..DomainSpec::probe(VmId::from_uuid(Uuid::new_v4()))
    }
}

fn scratch_dir(parent: &Path) -> io::Result<TempDir> {
    let dir = TempDir::with_prefix_in("check-", parent)?;
    fs::set_permissions(dir.path(), Permissions::from_mode(DIR_MODE))?;
    Ok(dir)
}

/// Runs `command` and returns its trimmed standard output.
fn output(command: &mut Command) -> io::Result<String> {
    let output = novacron_process::run(command, &[], std::time::Duration::from_secs(60))?;
    let failed = |cause| format!("cannot run {}: {cause}", command.get_program().display());
    Ok(novacron_process::stdout(output)
        .map_err(|cause| io::Error::other(failed(cause)))?
        .trim()
        .to_owned())
}
