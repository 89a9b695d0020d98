//! `agent.toml`: what this host is called, what runs its VMs, what it keeps for itself.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_daemon::config::ConfigError;
use novacron_protocol::host::{HostCapacity, Room, pool_label};
use novacron_protocol::lease::HEARTBEAT_INTERVAL_MAX;
use novacron_protocol::name::LabelError;
use novacron_protocol::vm::LocalName;
use novacron_protocol::{ByteCount, Labels, Name, VcpuCount};
use novacron_transport::pba::Caps;
use serde::{Deserialize, Deserializer, de};

use crate::guard::is_watchdog;
use crate::hypervisor::{About, Acceleration, Networks};

/// The whole file. Every key but `data_dir` has a default.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub data_dir: PathBuf,
    /// The machine's host name when not given.
    pub name: Option<Name>,
    /// What runs the VMs: a libvirt URI, or `sim://`.
    #[serde(default = "default_hypervisor")]
    pub hypervisor: String,
    #[serde(default)]
    pub acceleration: Acceleration,
    /// What placement may select this host by.
    #[serde(default)]
    pub labels: Labels,
    #[serde(default = "default_metrics_interval_ms")]
    metrics_interval_ms: u64,
    #[serde(default = "default_heartbeat_interval_ms")]
    heartbeat_interval_ms: u64,
    /// What the link to the members may carry; without limit when not given.
    #[serde(default, deserialize_with = "caps")]
    pub link_caps: Option<Caps>,
    #[serde(default)]
    pub reserve: Reserve,
    /// Virtual CPUs that are handed out for each processor.
    #[serde(default = "default_cpu_overcommit")]
    pub cpu_overcommit: u32,
    /// UDP port at which other hosts bring VMs.
    #[serde(default = "default_port")]
    pub port: u16,
    /// Where other hosts reach it, when not at the address that the members see.
    pub advertise: Option<SocketAddr>,
    /// Connections that share the memory of a guest that leaves, each with a compressor of its own.
    pub multifd: Option<NonZeroU8>,
    images_dir: Option<PathBuf>,
    vms_dir: Option<PathBuf>,
    /// Most that is kept of VMs that have left, for when they come back.
    #[serde(default = "default_keepsakes")]
    pub keepsakes: ByteCount,
    /// Further directories for VMs' disks, by the names that specs know them by.
    #[serde(default)]
    pub pools: BTreeMap<Name, PathBuf>,
    /// What network cards are on that ask for nothing else.
    pub bridge: Option<LocalName>,
    /// The device that resets this machine before a guest outlives its lease.
    pub watchdog: Option<PathBuf>,
    /// The agent's program and this file, where the agent has to start its guard by itself.
    #[serde(skip)]
    pub guard_program: Option<(PathBuf, PathBuf)>,
}

/// What the host keeps for itself.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Reserve {
    /// Processors.
    pub cpus: u32,
    pub memory: ByteCount,
    pub disk: ByteCount,
}

/// Shortest interval that may be configured: below, the agent would cost more than it tells.
const INTERVAL_MS_MIN: u64 = 100;
/// Longest between two samples: a graph needs more than one an hour.
const INTERVAL_MS_MAX: u64 = 3_600_000;
/// More virtual CPUs a processor than anybody runs.
const CPU_OVERCOMMIT_MAX: u32 = 64;
/// The agent compresses on no more threads.
const MULTIFD_MAX: u8 = 4;

impl Config {
    /// Loads the file at `path` with its overrides, and checks what types cannot say.
    pub fn load(
        path: &Path,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        let mut config: Self = novacron_daemon::config::load(path, variables)?;
        let invalid = |detail| ConfigError::Invalid { path: path.to_owned(), detail };
        config.check().map_err(invalid)?;
        let absolute = |dir: &Path| {
            std::path::absolute(dir).map_err(|error| invalid(format!("{}: {error}", dir.display())))
        };
        config.data_dir = absolute(&config.data_dir)?;
        // The hypervisor opens these files, and not from our working directory.
        config.images_dir = Some(absolute(&config.images_dir())?);
        config.vms_dir = Some(absolute(&config.vms_dir())?);
        for dir in config.pools.values_mut() {
            *dir = absolute(dir)?;
        }
        Ok(config)
    }

    pub fn images_dir(&self) -> PathBuf {
        self.images_dir.clone().unwrap_or_else(|| self.data_dir.join("images"))
    }

    pub fn vms_dir(&self) -> PathBuf {
        self.vms_dir.clone().unwrap_or_else(|| self.data_dir.join("vms"))
    }

    pub fn keepsakes_dir(&self) -> PathBuf {
        self.data_dir.join("keepsakes")
    }

    pub fn metrics_interval(&self) -> Duration {
        Duration::from_millis(self.metrics_interval_ms)
    }

    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// The configured labels, and one for each of `pools` and of `networks`.
    pub fn all_labels(&self, pools: &BTreeMap<Name, Room>, networks: Option<&Networks>) -> Labels {
        let own = self.with_pools(pools).unwrap_or_else(|_| self.labels.clone());
        match networks {
            Some(networks) => networks.add_to(own),
            None => own,
        }
    }

    fn with_pools(&self, pools: &BTreeMap<Name, Room>) -> Result<Labels, LabelError> {
        let mut labels: BTreeMap<String, String> = self.labels.clone().into();
        labels.extend(pools.iter().map(|(pool, room)| (pool_label(pool), room.to_label())));
        Labels::parse(labels)
    }

    /// The configured name, or one made from the machine's.
    pub fn host_name(&self) -> Result<Name, String> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let machine = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
        let label = machine.split('.').next().unwrap_or_default();
        label.parse().map_err(|error| {
            format!("this machine's name {label:?} is no name for a host ({error}): set `name`")
        })
    }

    /// What placement may hand out of the pools of a host that has `about`.
    pub fn rooms(&self, about: &About) -> BTreeMap<Name, Room> {
        let left = |room: &Room| room.disk.saturating_sub(self.reserve.disk);
        let room =
            |(name, room): (&Name, &Room)| (name.clone(), Room { disk: left(room), ..*room });
        about.pools.iter().map(room).collect()
    }

    /// What placement may hand out of the rest of it.
    pub fn capacity(&self, about: &About) -> HostCapacity {
        let cpus = about.cpus.0.saturating_sub(self.reserve.cpus);
        HostCapacity {
            cpus: VcpuCount(cpus.saturating_mul(self.cpu_overcommit)),
            memory: about.memory.saturating_sub(self.reserve.memory),
            disk: about.disk.unwrap_or_default().saturating_sub(self.reserve.disk),
        }
    }

    fn check(&self) -> Result<(), String> {
        let heartbeat_max = HEARTBEAT_INTERVAL_MAX.as_millis() as u64;
        for (key, value, max) in [
            ("metrics_interval_ms", self.metrics_interval_ms, INTERVAL_MS_MAX),
            ("heartbeat_interval_ms", self.heartbeat_interval_ms, heartbeat_max),
        ] {
            if !(INTERVAL_MS_MIN..=max).contains(&value) {
                return Err(format!("{key} must be {INTERVAL_MS_MIN} to {max}, not {value}"));
            }
        }
        if !(1..=CPU_OVERCOMMIT_MAX).contains(&self.cpu_overcommit) {
            let found = self.cpu_overcommit;
            return Err(format!("cpu_overcommit must be 1 to {CPU_OVERCOMMIT_MAX}, not {found}"));
        }
        if let Some(found) = self.multifd.filter(|count| count.get() > MULTIFD_MAX) {
            return Err(format!("multifd must be 1 to {MULTIFD_MAX}, not {found}"));
        }
        if !self.hypervisor.contains(':') {
            return Err(format!("hypervisor must be a URI, not {:?}", self.hypervisor));
        }
        if let Some(path) = self.watchdog.as_deref().filter(|path| !is_watchdog(path)) {
            return Err(format!("watchdog must be a device such as /dev/watchdog0, not {path:?}"));
        }
        // With the longest that can be said of them.
        let room = Room { file_system: 100, disk: ByteCount(u64::MAX) };
        let pools = self.pools.keys().map(|pool| (pool.clone(), room)).collect();
        self.with_pools(&pools).map_err(|error| format!("labels and pools: {error}"))?;
        self.host_name().map(drop)
    }
}

impl Default for Reserve {
    fn default() -> Self {
        Self { cpus: 0, memory: ByteCount::mib(512), disk: ByteCount::gib(1) }
    }
}

fn default_hypervisor() -> String {
    "qemu:///system".to_owned()
}

fn default_metrics_interval_ms() -> u64 {
    10_000
}

fn default_heartbeat_interval_ms() -> u64 {
    1_000
}

fn default_port() -> u16 {
    7412
}

fn default_keepsakes() -> ByteCount {
    ByteCount::gib(16)
}

fn default_cpu_overcommit() -> u32 {
    4
}

/// Caps as [`Caps`] reads them.
fn caps<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Caps>, D::Error> {
    String::deserialize(deserializer)?.parse().map(Some).map_err(de::Error::custom)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(text: &str) -> Result<Config, ConfigError> {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("agent.toml");
        std::fs::write(&path, text).unwrap();
        Config::load(&path, [])
    }

    #[test]
    fn only_the_data_directory_must_be_given() {
        let config = load("data_dir = '/var/lib/novacron'\nname = 'h1'").unwrap();
        assert_eq!(config.images_dir(), Path::new("/var/lib/novacron/images"));
        assert_eq!(config.vms_dir(), Path::new("/var/lib/novacron/vms"));
        assert_eq!(config.hypervisor, "qemu:///system");
        assert_eq!(config.heartbeat_interval(), Duration::from_secs(1));
        assert_eq!(config.host_name().unwrap().as_str(), "h1");
        assert!(load("name = 'h1'").is_err());
    }

    #[test]
    fn what_the_host_keeps_is_not_handed_out() {
        let config = load(
            "data_dir = '/d'\nname = 'h1'\ncpu_overcommit = 2\nlabels = { zone = 'a' }\n\
             pools = { fast = '/p' }\n[reserve]\ncpus = 1\nmemory = '1GiB'\ndisk = 1024",
        )
        .unwrap();
        let fast = Room { file_system: 1, disk: ByteCount(2048) };
        let about = About {
            description: String::new(),
            cpus: VcpuCount(4),
            memory: ByteCount::gib(8),
            disk: Some(ByteCount(4096)),
            pools: [("fast".parse().unwrap(), fast)].into(),
            networks: None,
        };
        let capacity = config.capacity(&about);
        let expected =
            HostCapacity { cpus: VcpuCount(6), memory: ByteCount::gib(7), disk: ByteCount(3072) };
        assert_eq!(capacity, expected);
        let labels = config.all_labels(&config.rooms(&about), None);
        assert_eq!(labels.to_string(), "pool/fast=1024:1,zone=a");
    }

    #[test]
    fn what_cannot_be_is_refused_with_its_key() {
        for (line, key) in [
            ("heartbeat_interval_ms = 1", "heartbeat_interval_ms"),
            ("metrics_interval_ms = 99999999", "metrics_interval_ms"),
            ("cpu_overcommit = 0", "cpu_overcommit"),
            ("hypervisor = 'qemu'", "hypervisor"),
            ("acceleration = 'fast'", "acceleration"),
            ("labels = { 'a b' = 'c' }", "labels"),
            ("link_caps = 'as much as it takes'", "link_caps"),
            ("watchdog = '/dev/sda'", "watchdog"),
            ("multifd = 5", "multifd"),
            ("no_such_key = 1", "no_such_key"),
            ("pools = { 'a/b' = '/p' }", "pools"),
            ("bridge = 'a/b'", "bridge"),
            ("reserve = { memory = '1 parsec' }", "memory"),
            ("name = 'Not A Name'", "name"),
        ] {
            let name = if key == "name" { "" } else { "name = 'h1'\n" };
            let error = load(&format!("data_dir = '/d'\n{name}{line}")).unwrap_err().to_string();
            assert!(error.contains(key), "{line}: {error}");
        }
    }
}
