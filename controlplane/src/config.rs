//! The member's configuration file, `controlplane.toml`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_controlplane_core::apply::CERTIFICATE_TTL_MAX;
use novacron_daemon::config::ConfigError;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::{DialAddress, Millis, Name};
use serde::Deserialize;

/// Configuration of a control-plane member. Only `data_dir` is required.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    /// Directory for the Raft log, certificates and images.
    pub data_dir: PathBuf,
    /// Name of this member. Defaults to the machine's host name.
    pub name: Option<Name>,
    /// QUIC listen address for members and agents.
    #[serde(default = "default_listen")]
    pub listen: SocketAddr,
    /// HTTPS listen address of the API.
    #[serde(default = "default_api_listen")]
    pub api_listen: SocketAddr,
    /// Address that members and agents dial. Required if `listen` is a wildcard address.
    pub advertise: Option<DialAddress>,
    /// Address that API clients dial. Required if `api_listen` is a wildcard address.
    pub api_advertise: Option<DialAddress>,
    #[serde(default)]
    pub raft: RaftConfig,
    #[serde(default)]
    pub agents: AgentsConfig,
    #[serde(default)]
    pub certificates: CertificatesConfig,
    /// Scheduled backups. Disabled if absent.
    pub backup: Option<BackupConfig>,
}

/// The `[raft]` section: election, heartbeat and snapshot timing.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RaftConfig {
    /// Raft tick length in milliseconds on a LAN. It grows automatically with the RTT between
    /// members.
    pub tick_ms: u64,
    /// Minimum election timeout in ticks.
    pub election_ticks: u32,
    /// Interval between leader heartbeats in ticks.
    pub heartbeat_ticks: u32,
    /// Duration of the leader's read lease in milliseconds; 0 disables the lease. After each
    /// heartbeat, a follower refuses to vote for this long. No other leader can be elected in that
    /// time, so the leader can serve reads without contacting a quorum.
    pub read_lease_ms: u64,
    /// Minimum number of log entries between snapshots.
    pub snapshot_every: u64,
}

/// The `[agents]` section: host liveness.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AgentsConfig {
    /// Milliseconds without a heartbeat after which a host is marked `disconnected`.
    pub disconnect_after_ms: u64,
}

/// The `[certificates]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CertificatesConfig {
    /// Lifetime of host and member certificates in seconds. A certificate is renewed after two
    /// thirds of its lifetime.
    pub ttl_s: u64,
    /// Seconds after its certificate's expiry during which a host may re-enrol without a token; 0
    /// disables re-enrolment.
    pub grace_s: u64,
}

/// The `[backup]` section: scheduled control-plane backups.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupConfig {
    /// Directory that backups are written to.
    pub directory: PathBuf,
    /// File with the key that encrypts backups.
    pub key_file: PathBuf,
    /// Hours between backups.
    #[serde(default = "default_interval_h")]
    pub interval_h: u64,
    /// Number of most recent backups to keep.
    #[serde(default = "default_keep")]
    pub keep: usize,
    /// Whether backups include image contents.
    #[serde(default)]
    pub images: bool,
}

/// Error from loading or validating the configuration.
#[derive(Debug, thiserror::Error)]
pub enum MemberConfigError {
    #[error(transparent)]
    Load(#[from] ConfigError),
    #[error("`{key}` {message}")]
    Value { key: &'static str, message: String },
}

impl Default for RaftConfig {
    /// With these defaults, three members get election timeouts of 150-200 ms, 200-250 ms and
    /// 250-300 ms. A failed leader is thus replaced within half a second.
    fn default() -> Self {
        Self {
            tick_ms: 10,
            election_ticks: 15,
            heartbeat_ticks: 3,
            read_lease_ms: 0,
            snapshot_every: 10_000,
        }
    }
}

impl Default for AgentsConfig {
    fn default() -> Self {
        Self { disconnect_after_ms: 10_000 }
    }
}

impl Default for CertificatesConfig {
    /// The default certificate lifetime is a week, to outlast most outages. The long lifetime does
    /// not delay revocation, which takes effect immediately.
    fn default() -> Self {
        Self { ttl_s: 7 * 24 * 3600, grace_s: 90 * 24 * 3600 }
    }
}

impl Config {
    /// Loads the file at `path`, applies environment overrides and validates the result.
    ///
    /// # Errors
    /// If the file is unreadable or a value is invalid.
    pub fn load(path: &Path) -> Result<Self, MemberConfigError> {
        let config: Self = novacron_daemon::config::load(path, std::env::vars())?;
        config.check()?;
        Ok(config)
    }

    /// Returns this member's advertised addresses.
    ///
    /// # Errors
    /// If an address is a wildcard or has port 0.
    pub fn addresses(&self) -> Result<MemberAddresses, MemberConfigError> {
        Ok(MemberAddresses {
            cluster: reachable("advertise", self.advertise.as_ref(), self.listen)?,
            api: reachable("api_advertise", self.api_advertise.as_ref(), self.api_listen)?,
        })
    }

    /// Returns the configured name, or the machine's short host name.
    ///
    /// # Errors
    /// If the host name is not a valid member name.
    pub fn member_name(&self) -> Result<Name, MemberConfigError> {
        if let Some(name) = &self.name {
            return Ok(name.clone());
        }
        let host = rustix::system::uname();
        let host = host.nodename().to_string_lossy().to_ascii_lowercase();
        let short = host.split('.').next().unwrap_or_default();
        short.parse().map_err(|error| MemberConfigError::Value {
            key: "name",
            message: format!("must be set: the host name {short:?} cannot be used: {error}"),
        })
    }

    pub fn tick(&self) -> Duration {
        Duration::from_millis(self.raft.tick_ms)
    }

    pub fn certificate_ttl(&self) -> Duration {
        Duration::from_secs(self.certificates.ttl_s)
    }

    fn check(&self) -> Result<(), MemberConfigError> {
        let value =
            |key, message: &str| Err(MemberConfigError::Value { key, message: message.into() });
        if !(5..=1_000).contains(&self.raft.tick_ms) {
            return value("raft.tick_ms", "must be 5 to 1000");
        }
        if !(1..=100).contains(&self.raft.heartbeat_ticks) {
            return value("raft.heartbeat_ticks", "must be 1 to 100");
        }
        if self.raft.election_ticks < self.raft.heartbeat_ticks * 3 {
            return value("raft.election_ticks", "must be at least 3 times raft.heartbeat_ticks");
        }
        if self.raft.read_lease_ms > 2_000 {
            return value(
                "raft.read_lease_ms",
                "must be 0 to 2000, because the lease delays leader failover",
            );
        }
        if self.raft.snapshot_every < 100 {
            return value("raft.snapshot_every", "must be at least 100");
        }
        if !(1_000..=3_600_000).contains(&self.agents.disconnect_after_ms) {
            return value("agents.disconnect_after_ms", "must be 1000 to 3600000");
        }
        let ttl = Millis(self.certificates.ttl_s.saturating_mul(1000));
        if !(Millis(10_000)..=CERTIFICATE_TTL_MAX).contains(&ttl) {
            return value("certificates.ttl_s", "must be 10 s to 366 days");
        }
        if let Some(backup) = &self.backup {
            if !(1..=8_784).contains(&backup.interval_h) {
                return value("backup.interval_h", "must be 1 to 8784");
            }
            if backup.keep == 0 {
                return value("backup.keep", "must be at least 1");
            }
        }
        self.addresses().map(|_| ())
    }
}

fn reachable(
    key: &'static str,
    advertise: Option<&DialAddress>,
    listen: SocketAddr,
) -> Result<DialAddress, MemberConfigError> {
    let address = advertise.cloned().unwrap_or_else(|| listen.into());
    if address.literal().is_some_and(|addr| addr.ip().is_unspecified()) || address.port() == 0 {
        let message = format!("must be set to an address that others can dial, not {address}");
        return Err(MemberConfigError::Value { key, message });
    }
    Ok(address)
}

fn default_interval_h() -> u64 {
    24
}

fn default_keep() -> usize {
    7
}

fn default_listen() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 7410))
}

fn default_api_listen() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 7411))
}
