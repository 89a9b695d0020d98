//! Signed packages, and the messages with which the leader upgrades a member or a host.
//!
//! A daemon passes each [`NodeRequest`] on to `novacron-updater`, the privileged service that
//! installs packages. Every request is idempotent, and the leader repeats it until it has an effect.

use bincode::{Decode, Encode};
use minisign_verify::{PublicKey, Signature};
use semver::Version;
use serde::{Deserialize, Serialize};

use crate::ObjectId;
use crate::storage::image::ImageBoot;

/// The socket of `novacron-updater`. A request is one line of JSON, an [`UpdaterRequest`]. For
/// [`NodeAction::Stage`] the package follows. The response is a `Result<UpdateStatus, String>`.
pub const UPDATER_SOCKET: &str = "/run/novacron-updater/socket";
/// The directory whose `*.pub` files are the minisign keys that a machine trusts.
pub const RELEASE_KEYS_DIR: &str = "/etc/novacron/release-keys";
/// Maximum size of a package, in bytes.
pub const PACKAGE_BYTES_MAX: u64 = 512 << 20;

/// A program that the cluster can upgrade. `Display` gives the name of its package.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::EnumString, utoipa::ToSchema)]
pub enum UpgradeComponent {
    #[strum(serialize = "novacron-agent")]
    Agent,
    #[strum(serialize = "novacron-controlplane")]
    ControlPlane,
}

/// The description of a package in the trusted comment of its [minisign] signature, such as
/// `package=novacron-agent version=0.3.0 arch=amd64 upgrades-from=0.2.0`.
///
/// [minisign]: https://jedisct1.github.io/minisign/#signature-format
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PackageInfo {
    pub component: UpgradeComponent,
    pub version: Version,
    /// Debian's name of the CPU architecture, such as `amd64`.
    pub architecture: String,
    /// The oldest version that may upgrade to this one.
    pub upgrades_from: Version,
}

/// The reason why a package must not be installed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PackageError {
    #[error("the signature is not a minisign signature")]
    Malformed,
    #[error("the signature's trusted comment has no valid `{0}`")]
    Comment(&'static str),
    #[error("only novacron-agent and novacron-controlplane can be upgraded this way, not {0}")]
    OtherPackage(String),
    #[error("the package is not signed with a trusted release key")]
    UntrustedKey,
    #[error("the package or its signature was changed after signing")]
    Tampered,
    #[error("the package is for {package}, but the machine is {machine}")]
    Architecture { package: String, machine: String },
    #[error("the package's version {package} is not newer than the installed {installed}")]
    TooOld { package: Version, installed: Version },
    #[error("the installed version {installed} is too old; upgrade to {needed} first")]
    SkipsRelease { installed: Version, needed: Version },
    #[error("the installed version `{0}` is not a semantic version")]
    UnknownVersion(String),
}

impl PackageInfo {
    /// Reads the description in `signature` without verifying it.
    ///
    /// # Errors
    /// If the signature or its comment is malformed, or describes another package.
    pub fn unverified(signature: &str) -> Result<Self, PackageError> {
        let signature = Signature::decode(signature).map_err(|_| PackageError::Malformed)?;
        let field = |key: &'static str| {
            let mut words = signature.trusted_comment().split_whitespace();
            let value = words.find_map(|word| word.strip_prefix(key)?.strip_prefix('='));
            value.ok_or(PackageError::Comment(key))
        };
        let version = |key| parse_version(field(key)?).map_err(|_| PackageError::Comment(key));
        let package = field("package")?;
        Ok(Self {
            component: package.parse().map_err(|_| PackageError::OtherPackage(package.into()))?,
            version: version("version")?,
            architecture: field("arch")?.to_owned(),
            upgrades_from: version("upgrades-from")?,
        })
    }

    /// Verifies `package` and its description with any of `keys`, which are the contents of minisign
    /// public key files. Malformed keys are ignored.
    ///
    /// # Errors
    /// If no key made the signature, the content differs, or [`Self::unverified`] fails.
    pub fn verify(package: &[u8], signature: &str, keys: &[String]) -> Result<Self, PackageError> {
        let decoded = Signature::decode(signature).map_err(|_| PackageError::Malformed)?;
        for key in keys.iter().filter_map(|key| PublicKey::decode(key).ok()) {
            match key.verify(package, &decoded, false) {
                Ok(()) => return Self::unverified(signature),
                Err(minisign_verify::Error::UnexpectedKeyId) => {}
                Err(_) => return Err(PackageError::Tampered),
            }
        }
        Err(PackageError::UntrustedKey)
    }

    /// Checks that this package may replace version `installed` on a machine of `architecture`.
    ///
    /// # Errors
    /// If the architecture differs, or the step is a downgrade or skips a release.
    pub fn check_replaces(&self, installed: &str, architecture: &str) -> Result<(), PackageError> {
        if self.architecture != debian_architecture(architecture) {
            let (package, machine) = (self.architecture.clone(), architecture.to_owned());
            return Err(PackageError::Architecture { package, machine });
        }
        let installed = parse_version(installed)?;
        if self.version <= installed {
            return Err(PackageError::TooOld { package: self.version.clone(), installed });
        }
        if installed < self.upgrades_from {
            let needed = self.upgrades_from.clone();
            return Err(PackageError::SkipsRelease { installed, needed });
        }
        Ok(())
    }
}

/// Parses a semantic version. Debian writes a pre-release with `~` instead of `-`.
fn parse_version(text: &str) -> Result<Version, PackageError> {
    Version::parse(&text.replace('~', "-")).map_err(|_| PackageError::UnknownVersion(text.into()))
}

/// Translates the kernel's name of a CPU architecture to Debian's. Other names are unchanged.
pub fn debian_architecture(name: &str) -> &str {
    match name {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// A request of the leader to a member or a host.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct NodeRequest {
    pub upgrade: ObjectId,
    pub action: NodeAction,
}

/// What a node should do before it reports its state.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum NodeAction {
    Report,
    /// Downloads and verifies a package, and saves the installed one for a rollback.
    Stage {
        package: ImageBoot,
        signature: String,
    },
    /// Installs the staged package. Until [`Self::Confirm`], the node rolls back by itself if this
    /// request is not repeated within `timeout_s` seconds.
    Install {
        timeout_s: u32,
    },
    Confirm,
    RollBack,
    /// Reboots the machine, once per upgrade.
    Reboot,
    /// Downloads the updates of the operating system.
    StageSystem,
    /// Installs those updates and reboots. Until [`Self::Confirm`], a host that can do so returns to its
    /// previous system if this request is not repeated within `timeout_s` seconds.
    UpdateSystem {
        timeout_s: u32,
    },
}

/// A request of a daemon to the updater on its machine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdaterRequest {
    pub component: UpgradeComponent,
    pub request: NodeRequest,
}

/// The progress of one upgrade on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum UpdatePhase {
    #[default]
    NotStarted,
    Staged,
    /// The package failed verification, or apt failed.
    Refused,
    Installing,
    /// The package is installed, and is rolled back unless the leader confirms it.
    Unconfirmed,
    Confirmed,
    RollingBack,
    RolledBack,
    Rebooting,
    Rebooted,
    Downloading,
    /// The operating system needs neither an update nor a reboot.
    UpToDate,
}

/// The updater's response.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct UpdateStatus {
    pub phase: UpdatePhase,
    /// The cause of a refusal, a rollback or a delay. Otherwise empty.
    pub reason: String,
}

/// A node's response to a [`NodeRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct NodeReport {
    /// Version of the running daemon.
    pub version: String,
    /// CPU architecture, such as `x86_64`.
    pub architecture: String,
    /// A random number that changes whenever the daemon restarts.
    pub process: u64,
    /// The duration of the daemon's health check in microseconds, or the reason why it failed.
    pub check: Result<u32, String>,
    /// The API requests that this process has answered. Zero for a host.
    pub requests: u64,
    /// Those of `requests` that ended with a server error.
    pub errors: u64,
    /// The updater's status, or the reason why it did not answer.
    pub update: Result<UpdateStatus, String>,
}
