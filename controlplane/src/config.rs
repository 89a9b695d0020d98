//! The member's configuration file, `controlplane.toml`.

mod ldap;

use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use novacron_controlplane_core::apply::CERTIFICATE_TTL_MAX;
use novacron_controlplane_core::audit::AuditRetention;
use novacron_daemon::config::ConfigError;
use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::wire::join::MemberAddresses;
use novacron_protocol::{DialAddress, Millis, Name};
use rustls_pki_types::DnsName;
use serde::Deserialize;

pub use self::ldap::LdapConfig;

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
    /// HTTPS listen address for hosts that may only connect to port 443. The API's serves them too.
    pub tunnel_listen: Option<SocketAddr>,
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
    #[serde(default)]
    pub audit: AuditConfig,
    #[serde(default)]
    pub alerts: AlertsConfig,
    #[serde(default)]
    pub chaos: ChaosConfig,
    #[serde(default)]
    pub limits: LimitsConfig,
    #[serde(default)]
    pub telemetry: TelemetryConfig,
    /// An API certificate from files.
    pub tls: Option<TlsConfig>,
    /// An API certificate obtained by ACME.
    pub acme: Option<AcmeConfig>,
    /// Logins through an OpenID Connect provider. Disabled if absent.
    pub oidc: Option<OidcConfig>,
    /// Logins with the passwords of an LDAP directory. Disabled if absent.
    pub ldap: Option<LdapConfig>,
    /// Export of request traces. Disabled if absent.
    pub traces: Option<TracesConfig>,
    #[serde(default)]
    pub secrets: SecretsConfig,
    /// Unattended cluster formation. Disabled if absent.
    pub bootstrap: Option<BootstrapConfig>,
}

/// The `[bootstrap]` section: lets `run` create or join a cluster if the data directory is empty.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BootstrapConfig {
    /// Bootstrap addresses of all members, including this one, in the same order on each.
    pub members: Vec<DialAddress>,
    /// File with the secret that the members share.
    pub secret_file: PathBuf,
    /// TCP listen address for the requests of other members.
    pub listen: SocketAddr,
    /// Name of the cluster, if this member creates it.
    pub cluster_name: Name,
    /// Time in seconds since the Unix epoch until which the first member may create the cluster.
    #[serde(default)]
    pub create_until_unix_s: u64,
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
    /// Has no effect. Configuration files of release 0.2.0 may set it.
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

/// The `[limits]` section: how much of this member's API one client may use.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LimitsConfig {
    pub user_requests_per_second: NonZeroU32,
    /// Applies to projects that do not set their own rate.
    pub project_requests_per_second: NonZeroU32,
    pub user_requests_in_flight: NonZeroU32,
    /// Maximum open event streams and consoles per user.
    pub user_streams: NonZeroU32,
    /// Maximum connections per IPv4 address or IPv6 /64 prefix.
    pub connections_per_address: NonZeroU32,
}

/// The `[traces]` section: the collector that receives traces of API requests.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TracesConfig {
    /// URL of the OTLP/HTTP endpoint, usually ending in `/v1/traces`.
    pub url: String,
    /// PEM file of the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// File with a bearer token or the value of the `Authorization` header.
    pub authorization_file: Option<PathBuf>,
    /// Fraction of the requests without a `traceparent` header that are traced, from 0 to 1.
    #[serde(default = "default_sample_ratio")]
    pub sample_ratio: f64,
}

fn default_sample_ratio() -> f64 {
    1.0
}

/// The `[tls]` section: the operator's certificate for the API.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TlsConfig {
    /// PEM file with the server certificate, followed by any intermediate certificates.
    pub certificate_file: PathBuf,
    /// PEM file with the unencrypted private key.
    pub key_file: PathBuf,
}

/// The `[acme]` section: an automatically renewed certificate for the API.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcmeConfig {
    pub directory_url: String,
    /// DNS names of this member.
    pub names: Vec<String>,
    /// Whether the operator accepts the CA's terms of service.
    pub accept_terms: bool,
    /// Contact address of the ACME account.
    pub email: Option<String>,
    /// PEM file with the CAs that verify the ACME server. Defaults to the system's CAs.
    pub ca_file: Option<PathBuf>,
}

/// The `[secrets]` section: where the root key is kept.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SecretsConfig {
    /// File of root keys. Defaults to `secrets.key` in the data directory.
    pub key_file: Option<PathBuf>,
    /// If set, Vault wraps new data keys instead of the key file.
    pub vault: Option<VaultConfig>,
    /// Age in seconds at which the data key and the signing key of access tokens are replaced; 0 for never.
    pub rotate_s: u64,
}

impl Default for SecretsConfig {
    fn default() -> Self {
        Self { key_file: None, vault: None, rotate_s: 90 * 86_400 }
    }
}

/// The `[secrets.vault]` section: a root key in Vault's transit engine.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VaultConfig {
    /// URL of Vault.
    pub address: String,
    /// File with the Vault token, read for each request.
    pub token_file: PathBuf,
    /// Name of the transit key.
    pub key: String,
    /// Path of the transit engine, after its namespace if it has one.
    #[serde(default = "default_vault_mount")]
    pub mount: String,
    /// Whether Vault also protects the CA key. The member then cannot start without Vault.
    #[serde(default)]
    pub protect_ca: bool,
    /// PEM file of the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
}

/// The `[audit]` section: retention and forwarding of the audit log.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AuditConfig {
    /// Days for which audit records are kept.
    pub retention_days: u32,
    /// Maximum compressed size of all audit records in MiB.
    pub retention_mib: u32,
    /// TCP address of a syslog server that receives every audit record.
    pub syslog: Option<DialAddress>,
}

impl Default for AuditConfig {
    fn default() -> Self {
        Self { retention_days: 365, retention_mib: 1024, syslog: None }
    }
}

impl AuditConfig {
    pub fn retention(&self) -> AuditRetention {
        let age = Millis(u64::from(self.retention_days) * 24 * 3600 * 1000);
        AuditRetention { age, bytes: u64::from(self.retention_mib) << 20 }
    }
}

/// Configuration of a receiver of remote write or OTLP requests.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EndpointConfig {
    /// Identifies the receiver in logs, metrics and the saved progress.
    pub name: Name,
    /// Full `http` or `https` URL, including the path.
    pub url: String,
    /// PEM file of the CAs to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// File with a bearer token or a whole `Authorization` value, read for each request.
    pub authorization_file: Option<PathBuf>,
}

/// The `[alerts]` section.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AlertsConfig {
    /// Milliseconds between evaluations of the alert rules.
    pub interval_ms: u64,
}

impl Default for AlertsConfig {
    fn default() -> Self {
        Self { interval_ms: 15_000 }
    }
}

/// The `[chaos]` section: failure drills.
#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ChaosConfig {
    /// Whether this member starts drills, and lets a drill stop it.
    pub enabled: bool,
}

/// The `[telemetry]` section: retention and export of metrics.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TelemetryConfig {
    /// Directory of the history. Defaults to `telemetry` in the data directory.
    pub directory: Option<PathBuf>,
    /// Days for which every sample is kept.
    pub raw_days: NonZeroU32,
    /// Days for which hourly summaries are kept.
    pub hourly_days: NonZeroU32,
    /// Maximum size of the history in MiB.
    pub size_mib: NonZeroU32,
    /// Disk space in MiB to keep free, by deleting the oldest samples.
    pub reserve_mib: u32,
    /// Rate at which one host's samples are accepted.
    pub samples_per_second: NonZeroU32,
    /// Length of one sample of the forecasts.
    pub forecast_step_ms: u64,
    pub remote_write: Vec<EndpointConfig>,
    pub otlp_metrics: Vec<EndpointConfig>,
}

impl Default for TelemetryConfig {
    fn default() -> Self {
        Self {
            directory: None,
            raw_days: nonzero(7),
            hourly_days: nonzero(396),
            size_mib: nonzero(10_240),
            reserve_mib: 1024,
            samples_per_second: nonzero(200_000),
            forecast_step_ms: novacron_controlplane_core::forecast::STEP_DEFAULT.0,
            remote_write: Vec::new(),
            otlp_metrics: Vec::new(),
        }
    }
}

/// The `[oidc]` section: logins through an OpenID Connect provider.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct OidcConfig {
    /// The provider's issuer URL, exactly as in its discovery document.
    pub issuer: String,
    /// Id under which the cluster is registered at the provider.
    pub client_id: String,
    /// File with the client secret. Absent for a public client.
    pub client_secret_file: Option<PathBuf>,
    /// PEM file with the CAs to trust for the provider, instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// URL of the API's callback route. Without it, only the CLI can log in.
    pub redirect_url: Option<oauth2::RedirectUrl>,
    /// Scopes to request. Must include `openid`.
    #[serde(default = "OidcConfig::default_scopes")]
    pub scopes: Vec<String>,
    /// Name or JSON pointer of the claim from which a new user's name is derived.
    #[serde(default = "OidcConfig::default_username_claim")]
    pub username_claim: String,
    /// Name or JSON pointer of the claim that lists the user's groups.
    #[serde(default = "OidcConfig::default_groups_claim")]
    pub groups_claim: String,
    /// If not empty, only users in these groups may log in, and their other groups are ignored.
    #[serde(default)]
    pub allowed_groups: Vec<String>,
}

impl OidcConfig {
    fn check(&self) -> Result<(), MemberConfigError> {
        let value =
            |key, message: &str| Err(MemberConfigError::Value { key, message: message.into() });
        if !self.issuer.parse().is_ok_and(|uri| crate::outbound::is_secure(&uri)) {
            return value("oidc.issuer", "must be an https URL");
        }
        if self.client_id.is_empty() {
            return value("oidc.client_id", "must not be empty");
        }
        if !self.scopes.iter().any(|scope| scope == "openid") {
            return value("oidc.scopes", "must include \"openid\"");
        }
        if let Some(url) = self.redirect_url.as_ref().map(oauth2::RedirectUrl::url)
            && (url.scheme(), url.path()) != ("https", "/api/v1/auth/oidc/callback")
        {
            return value("oidc.redirect_url", "must be https://HOST/api/v1/auth/oidc/callback");
        }
        Ok(())
    }

    fn default_scopes() -> Vec<String> {
        vec!["openid".to_owned(), "profile".to_owned()]
    }

    fn default_username_claim() -> String {
        "preferred_username".to_owned()
    }

    fn default_groups_claim() -> String {
        "groups".to_owned()
    }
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

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            user_requests_per_second: nonzero(500),
            project_requests_per_second: nonzero(2_000),
            user_requests_in_flight: nonzero(256),
            user_streams: nonzero(128),
            connections_per_address: nonzero(256),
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

    /// Returns the directory of the metric history.
    pub fn telemetry_dir(&self) -> PathBuf {
        self.telemetry.directory.clone().unwrap_or_else(|| self.data_dir.join("telemetry"))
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
        if self.raft.snapshot_every < 100 {
            return value("raft.snapshot_every", "must be at least 100");
        }
        if !(5_000..=3_600_000).contains(&self.agents.disconnect_after_ms) {
            return value("agents.disconnect_after_ms", "must be 5000 to 3600000");
        }
        if !(1_000..=900_000).contains(&self.telemetry.forecast_step_ms) {
            return value("telemetry.forecast_step_ms", "must be 1000 to 900000");
        }
        if !(100..=300_000).contains(&self.alerts.interval_ms) {
            return value("alerts.interval_ms", "must be 100 to 300000");
        }
        let ttl = Millis(self.certificates.ttl_s.saturating_mul(1000));
        if !(Millis(10_000)..=CERTIFICATE_TTL_MAX).contains(&ttl) {
            return value("certificates.ttl_s", "must be 10 s to 366 days");
        }
        if let Some(acme) = &self.acme {
            let is_name = |name: &String| DnsName::try_from(name.as_str()).is_ok();
            if acme.names.is_empty() || !acme.names.iter().all(is_name) {
                return value("acme.names", "must list DNS names, without wildcards or ports");
            }
            if !acme.directory_url.starts_with("https://") {
                return value("acme.directory_url", "must start with https://");
            }
            if !acme.accept_terms {
                return value("acme.accept_terms", "must be true to register with the CA");
            }
        }
        if let Some(vault) = &self.secrets.vault
            && !["https://", "http://"].iter().any(|scheme| vault.address.starts_with(scheme))
        {
            return value("secrets.vault.address", "must be a URL such as https://vault:8200");
        }
        if let Some(traces) = &self.traces {
            if !["https://", "http://"].iter().any(|scheme| traces.url.starts_with(scheme)) {
                return value("traces.url", "must be a URL such as https://tempo:4318/v1/traces");
            }
            if !(0.0..=1.0).contains(&traces.sample_ratio) {
                return value("traces.sample_ratio", "must be 0 to 1");
            }
        }
        if self.telemetry.hourly_days < self.telemetry.raw_days {
            return value("telemetry.hourly_days", "must be at least telemetry.raw_days");
        }
        if self.audit.retention_days == 0 {
            return value("audit.retention_days", "must be at least 1");
        }
        if self.audit.retention_mib == 0 {
            return value("audit.retention_mib", "must be at least 1");
        }
        if self.bootstrap.as_ref().is_some_and(|it| !(1..=MEMBERS_MAX).contains(&it.members.len()))
        {
            return value("bootstrap.members", &format!("must list 1 to {MEMBERS_MAX} members"));
        }
        self.oidc.as_ref().map_or(Ok(()), OidcConfig::check)?;
        let ldap = self.ldap.as_ref().map_or(Ok(()), LdapConfig::check);
        ldap.map_err(|(key, message)| MemberConfigError::Value { key, message: message.into() })?;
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

/// Converts a built-in limit, which must be positive.
pub(crate) const fn nonzero(limit: u32) -> NonZeroU32 {
    NonZeroU32::new(limit).expect("built-in limits are positive")
}

fn default_vault_mount() -> String {
    "transit".to_owned()
}

fn default_listen() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 7410))
}

fn default_api_listen() -> SocketAddr {
    SocketAddr::from(([0, 0, 0, 0], 7411))
}
