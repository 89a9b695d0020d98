//! The agent's configuration file, `agent.toml`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroU16};
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_daemon::config::ConfigError;
use novacron_http::proxy::ProxySettings;
use novacron_protocol::host::{HostCapacity, PoolCapacity};
use novacron_protocol::scheduling::dedicated::DedicatedInventory;
use novacron_protocol::wire::agent::HEARTBEAT_INTERVAL_MAX;
use novacron_protocol::{ByteCount, Labels, LocalName, Name, VcpuCount};
use novacron_transport::pba::BandwidthCaps;
use novacron_transport::uplinks::UplinkConfig;
use serde::{Deserialize, Deserializer, de};

use crate::fencing::daemon::is_watchdog;
use crate::hypervisor::topology::{self, DedicatedConfig, TopologyError};
use crate::hypervisor::{Acceleration, HostInfo};

/// Contents of `agent.toml`. Only `data_dir` is required.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Directory for the agent's certificates, journal and, by default, images and VM disks.
    pub data_dir: PathBuf,
    /// Name of this host in the cluster. Defaults to the machine's hostname.
    pub name: Option<Name>,
    /// Hypervisor to use: a libvirt URI, or `sim://` for simulated VMs.
    #[serde(default = "default_hypervisor")]
    pub hypervisor: String,
    /// Whether this machine only votes on the leases of its site, and uses no hypervisor.
    #[serde(default)]
    pub witness: bool,
    /// Whether guests use KVM or software emulation.
    #[serde(default)]
    pub acceleration: Acceleration,
    /// Labels that the host proposes for itself. Only an admin can assign them.
    #[serde(default)]
    pub labels: Labels,
    /// Interval between metrics samples, in milliseconds.
    #[serde(default = "default_metrics_interval_ms")]
    metrics_interval_ms: u64,
    /// Limits of the metrics samples that this host keeps on disk.
    #[serde(default)]
    pub telemetry: SpoolConfig,
    /// Interval between heartbeats to the control plane, in milliseconds.
    #[serde(default = "default_heartbeat_interval_ms")]
    heartbeat_interval_ms: u64,
    /// Bandwidth caps of the site's link, shared by its hosts. Unlimited by default.
    #[serde(default, deserialize_with = "caps")]
    pub link_caps: Option<BandwidthCaps>,
    /// The host's ways to the members, if it has several.
    #[serde(default)]
    pub uplinks: Vec<UplinkConfig>,
    /// URL of the HTTP proxy. Defaults to the variables `https_proxy` and `http_proxy`.
    proxy: Option<String>,
    /// Comma-separated domains, addresses and subnets that are reached without `proxy`.
    #[serde(default)]
    no_proxy: String,
    /// Resources reserved for the host OS.
    #[serde(default)]
    pub reserve: ReservedResources,
    /// CPUs and PCI devices that VMs can have for themselves.
    #[serde(default)]
    pub dedicated: DedicatedConfig,
    /// Number of vCPUs that may be allocated per host CPU.
    #[serde(default = "default_cpu_overcommit")]
    pub cpu_overcommit: u32,
    /// UDP port on which this host accepts migrations and replicas from other hosts.
    #[serde(default = "default_port")]
    pub port: u16,
    /// Address at which other hosts reach this one, if it differs from the address that the control
    /// plane sees.
    pub advertise: Option<SocketAddr>,
    /// Address on which this host serves the site page over HTTPS. Off by default.
    pub site_page: Option<SocketAddr>,
    /// Number of parallel connections, each with its own compressor, that carry guest memory in an
    /// outgoing migration.
    pub multifd: Option<NonZeroU8>,
    /// Directory for cached images. Defaults to `images` in `data_dir`.
    images_dir: Option<PathBuf>,
    /// Directory for VM files and for disks outside any pool. Defaults to `vms` in `data_dir`.
    vms_dir: Option<PathBuf>,
    /// Maximum size of the cache of pages from VMs that migrated away, which speeds up a migration
    /// back.
    #[serde(default = "default_migration_cache")]
    pub migration_cache: ByteCount,
    /// Default bridge for NICs that do not name a network.
    pub bridge: Option<LocalName>,
    /// Watchdog device that resets this machine if an HA VM would otherwise keep running after the
    /// host's lease expires.
    pub watchdog: Option<PathBuf>,
    /// The TPM that seals the host's keys: `auto`, `none`, or a TCTI such as `device:/dev/tpmrm1`.
    #[serde(default = "default_tpm")]
    pub tpm: String,
    /// Paths of the agent binary and its configuration file. The agent uses them to spawn the
    /// fencer, the process that kills HA VMs when the host's lease runs out. `None` if a service
    /// manager starts the fencer.
    #[serde(skip)]
    pub fencer_program: Option<(PathBuf, PathBuf)>,
}

/// The `[telemetry]` section: limits of the metric samples that are kept on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SpoolConfig {
    /// Days of samples to keep.
    pub spool_days: NonZeroU16,
    /// Disk space for the samples in MiB.
    pub spool_mib: NonZeroU16,
}

impl Default for SpoolConfig {
    fn default() -> Self {
        let nonzero = |value| NonZeroU16::new(value).expect("the defaults are positive");
        Self { spool_days: nonzero(7), spool_mib: nonzero(256) }
    }
}

/// Host resources that are not offered to VMs.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ReservedResources {
    /// Number of host CPUs reserved for the host OS.
    pub cpus: u32,
    pub memory: ByteCount,
    pub disk: ByteCount,
}

/// Shortest configurable metrics or heartbeat interval, in milliseconds. Shorter intervals waste
/// CPU time.
const INTERVAL_MS_MIN: u64 = 100;
/// Longest metrics interval; graphs need at least one sample per hour.
const INTERVAL_MS_MAX: u64 = 3_600_000;
/// Upper bound for `cpu_overcommit`, well above any practical value.
const CPU_OVERCOMMIT_MAX: u32 = 64;
/// Upper bound for `multifd`, equal to the maximum number of compression threads.
const MULTIFD_MAX: u8 = 4;
const UPLINKS_MAX: usize = 8;

impl Config {
    /// Loads and validates the file at `path`, applying overrides from the environment `variables`.
    ///
    /// # Errors
    /// If the file cannot be read or parsed, or a value is out of range.
    pub fn load(
        path: &Path,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Result<Self, ConfigError> {
        novacron_daemon::config::load::<Self>(path, variables)?.validated(path)
    }

    /// Validates the settings that were read from `path`, and makes their paths absolute.
    ///
    /// # Errors
    /// If a value is out of range.
    pub fn validated(self, path: &Path) -> Result<Self, ConfigError> {
        let mut config = self;
        let invalid = |detail| ConfigError::Invalid { path: path.to_owned(), detail };
        config.check().map_err(invalid)?;
        let absolute = |dir: &Path| {
            std::path::absolute(dir).map_err(|error| invalid(format!("{}: {error}", dir.display())))
        };
        config.data_dir = absolute(&config.data_dir)?;
        // Make the storage paths absolute, because the hypervisor has a different working
        // directory.
        config.images_dir = Some(absolute(&config.images_dir())?);
        config.vms_dir = Some(absolute(&config.vms_dir())?);
        Ok(config)
    }

    /// Returns the configured proxy settings, which replace those of the environment.
    ///
    /// # Errors
    /// If `proxy` is invalid.
    pub fn proxy(&self) -> Result<Option<ProxySettings>, String> {
        let settings = self.proxy.as_ref().map(|url| ProxySettings::new(url, &self.no_proxy));
        settings.transpose().map_err(|error| format!("proxy {error}"))
    }

    pub fn images_dir(&self) -> PathBuf {
        self.images_dir.clone().unwrap_or_else(|| self.data_dir.join("images"))
    }

    pub fn vms_dir(&self) -> PathBuf {
        self.vms_dir.clone().unwrap_or_else(|| self.data_dir.join("vms"))
    }

    pub fn migration_cache_dir(&self) -> PathBuf {
        self.data_dir.join("migration-cache")
    }

    pub fn metrics_interval(&self) -> Duration {
        Duration::from_millis(self.metrics_interval_ms)
    }

    pub fn heartbeat_interval(&self) -> Duration {
        Duration::from_millis(self.heartbeat_interval_ms)
    }

    /// Returns the configured name, or the first label of the machine's hostname.
    ///
    /// # Errors
    /// If no name is configured and the hostname is not a valid [`Name`].
    pub fn host_name(&self) -> Result<Name, String> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let machine = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
        let label = machine.split('.').next().unwrap_or_default();
        label.parse().map_err(|error| {
            format!("cannot use hostname {label:?} as the host's name ({error}): set `name`")
        })
    }

    /// Returns each storage pool's capacity for VM disks, excluding the space reserved for the host
    /// OS.
    pub fn pool_capacities(&self, host_info: &HostInfo) -> BTreeMap<Name, PoolCapacity> {
        let left = |pool: &PoolCapacity| pool.disk.saturating_sub(self.reserve.disk);
        let pool = |(name, pool): (&Name, &PoolCapacity)| {
            (name.clone(), PoolCapacity { disk: left(pool), ..*pool })
        };
        host_info.pools.iter().map(pool).collect()
    }

    /// Whether guests run on this machine, and so can use its CPUs and devices.
    pub(crate) fn has_hardware(&self) -> bool {
        !self.witness && self.hypervisor.starts_with("qemu")
    }

    /// Reads the machine's NUMA nodes and dedicated resources. A test hypervisor has none.
    ///
    /// # Errors
    /// If the `[dedicated]` section does not match the machine.
    pub fn topology(&self) -> Result<DedicatedInventory, TopologyError> {
        match self.has_hardware() {
            true => topology::read(Path::new("/sys"), &self.dedicated),
            false => Ok(DedicatedInventory::default()),
        }
    }

    /// Returns the vCPUs, memory and default-pool disk space available to VMs, excluding the
    /// resources reserved for the host OS and the `dedicated` CPUs and hugepages.
    pub fn capacity(&self, host_info: &HostInfo, dedicated: &DedicatedInventory) -> HostCapacity {
        let cpus = host_info
            .cpus
            .0
            .saturating_sub(self.reserve.cpus)
            .saturating_sub(dedicated.cpu_count());
        HostCapacity {
            cpus: VcpuCount(cpus.saturating_mul(self.cpu_overcommit)),
            memory: host_info
                .memory
                .saturating_sub(self.reserve.memory + dedicated.hugepage_memory()),
            disk: host_info.disk.unwrap_or_default().saturating_sub(self.reserve.disk),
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
        let interfaces = BTreeSet::from_iter(self.uplinks.iter().map(|it| &it.interface));
        if interfaces.len() < self.uplinks.len() || interfaces.len() > UPLINKS_MAX {
            return Err(format!("uplinks must name at most {UPLINKS_MAX} interfaces, each once"));
        }
        if !self.hypervisor.contains(':') {
            return Err(format!("hypervisor must be a URI, not {:?}", self.hypervisor));
        }
        if let Some(path) = self.watchdog.as_deref().filter(|path| !is_watchdog(path)) {
            return Err(format!("watchdog must be a device such as /dev/watchdog0, not {path:?}"));
        }
        self.proxy()?;
        self.host_name().map(drop)
    }
}

impl Default for ReservedResources {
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

fn default_tpm() -> String {
    "auto".to_owned()
}

fn default_port() -> u16 {
    7412
}

fn default_migration_cache() -> ByteCount {
    ByteCount::gib(16)
}

fn default_cpu_overcommit() -> u32 {
    4
}

/// Deserializes [`BandwidthCaps`] from its text form.
fn caps<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<BandwidthCaps>, D::Error> {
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
    fn reserve_is_subtracted_from_capacity() {
        let config = load(
            "data_dir = '/d'\nname = 'h1'\ncpu_overcommit = 2\nlabels = { zone = 'a' }\n\
             [reserve]\ncpus = 1\nmemory = '1GiB'\ndisk = 1024",
        )
        .unwrap();
        let fast = PoolCapacity { file_system: 1, disk: ByteCount(2048) };
        let host_info = HostInfo {
            description: String::new(),
            cpus: VcpuCount(4),
            memory: ByteCount::gib(8),
            disk: Some(ByteCount(4096)),
            pools: [("fast".parse().unwrap(), fast)].into(),
            networks: None,
            platform: None,
        };
        let capacity = config.capacity(&host_info, &DedicatedInventory::default());
        let expected =
            HostCapacity { cpus: VcpuCount(6), memory: ByteCount::gib(7), disk: ByteCount(3072) };
        assert_eq!(capacity, expected);
        let pools: Vec<_> = config.pool_capacities(&host_info).into_values().collect();
        assert_eq!(pools, [PoolCapacity { disk: ByteCount(1024), ..fast }]);
    }

    #[test]
    fn invalid_value_is_rejected_with_its_key() {
        for (line, key) in [
            ("heartbeat_interval_ms = 1", "heartbeat_interval_ms"),
            ("metrics_interval_ms = 99999999", "metrics_interval_ms"),
            ("cpu_overcommit = 0", "cpu_overcommit"),
            ("hypervisor = 'qemu'", "hypervisor"),
            ("acceleration = 'fast'", "acceleration"),
            ("labels = { 'a b' = 'c' }", "labels"),
            ("link_caps = 'as much as it takes'", "link_caps"),
            ("watchdog = '/dev/sda'", "watchdog"),
            ("dedicated = { cpus = '7-2' }", "cpus"),
            ("proxy = 'socks5://proxy:1080'", "proxy"),
            ("multifd = 5", "multifd"),
            ("no_such_key = 1", "no_such_key"),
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
