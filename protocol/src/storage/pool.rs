//! Storage pools: their settings, what hosts are told and report about them, and their API types.
//!
//! One host of a shared pool is its *manager*. Only that host initialises the pool, measures it,
//! lists its volumes and removes the disks of deleted VMs, so the work and the number of reports do
//! not grow with the fleet. Guests do not depend on the manager.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use crate::encoding::tagged::is_default;
use crate::identity::secret::Sealed;
use crate::{Bounded as _, ByteCount, ClusterId, Labels, LocalName, Name, ObjectId, VmId};

/// Where a pool stores disks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr)]
#[serde(tag = "kind", rename_all = "kebab-case", deny_unknown_fields)]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum PoolBackend {
    /// A separate directory on each host.
    LocalDirectory {
        /// An absolute path, or one relative to the agent's data directory.
        path: String,
    },
    /// A directory on NFS or a cluster file system that the hosts have mounted.
    SharedDirectory {
        /// An absolute path that leads to the same directory on every host.
        path: String,
    },
    /// Images in a Ceph pool.
    Rbd {
        /// Ceph monitors, each as `HOST` or `HOST:PORT`. An IPv6 address is in brackets.
        monitors: Vec<String>,
        /// Name of the Ceph pool.
        pool: LocalName,
        /// The Ceph user, without `client.`.
        user: LocalName,
    },
    /// Thin volumes in a separate LVM thin pool on each host.
    LvmThin { volume_group: LocalName, thin_pool: LocalName },
    /// Sparse volumes (zvols) in a separate ZFS dataset on each host.
    Zfs {
        /// Such as `tank/vms`.
        dataset: String,
    },
    /// Shared LVM on an iSCSI LUN, which the hosts log in to.
    Iscsi {
        /// One address of the target for each path, as `IP` or `IP:PORT`. With a port, IPv6 is in brackets.
        portals: Vec<String>,
        /// The target's name, such as `iqn.2001-04.com.example:vms`.
        target: String,
        lun: u16,
        /// The CHAP user, whose password is the pool's key.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        user: Option<LocalName>,
    },
    /// Shared LVM on an NVMe/TCP namespace, which the hosts connect to.
    NvmeTcp {
        /// One address of the subsystem for each path, as `IP` or `IP:PORT`. With a port, IPv6 is in brackets.
        portals: Vec<String>,
        /// The subsystem's name, such as `nqn.2014-08.com.example:vms`.
        subsystem: String,
        namespace: u32,
    },
    /// Shared LVM on a SCSI or NVMe device that all hosts already see, such as a Fibre Channel LUN.
    SharedDevice {
        /// A link in `/dev/disk/by-id` that leads to the same device on every host.
        device: String,
    },
}

/// Ends the problem that the manager of a SAN pool reports until the device is formatted.
pub const UNFORMATTED: &str = "the device holds no pool; see `novacron pool format`";
/// The port of an iSCSI portal that names none (RFC 7143, section 12).
const ISCSI_PORT: u16 = 3260;
/// The same for NVMe/TCP, as assigned by IANA.
const NVME_PORT: u16 = 4420;
/// The limit on the name of an iSCSI target or an NVMe subsystem, in both specifications.
const TARGET_LEN_MAX: usize = 223;
/// Hosts derive keys from a passphrase without a delay, so it must be too long to guess.
const PASSPHRASE_LEN: RangeInclusive<usize> = 32..=128;
/// The signs that a CHAP password may have. In open-iscsi's files, `#` begins a comment.
const CHAP_SIGNS: &str = r#"!"$%&'()*+,-./:;<=>?@[\]^_`{|}~"#;

/// Something that only some backends can do. `Display` describes it for users.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumIter)]
pub enum PoolFeature {
    #[strum(to_string = "Migration copies no disk, and failover needs no replica")]
    Sharing,
    #[strum(to_string = "Periodic replicas on other hosts")]
    Replicas,
    #[strum(to_string = "Synchronous replicas")]
    SyncReplicas,
    #[strum(to_string = "Snapshots include the memory")]
    MemorySnapshots,
    #[strum(to_string = "A VM with snapshots can migrate")]
    MigratingSnapshots,
    #[strum(to_string = "Backups read only the changes, also after the VM was off")]
    PersistentBitmaps,
    #[strum(to_string = "A VM runs while it is restored")]
    LiveRestore,
    #[strum(to_string = "A stopped VM is cloned without a copy")]
    InstantClones,
}

impl PoolBackend {
    pub const fn supports(&self, feature: PoolFeature) -> bool {
        use PoolFeature as F;
        match self {
            Self::LocalDirectory { .. } => {
                !matches!(feature, F::Sharing | F::SyncReplicas | F::InstantClones)
            }
            Self::SharedDirectory { .. } => matches!(
                feature,
                F::Sharing | F::MemorySnapshots | F::MigratingSnapshots | F::PersistentBitmaps
            ),
            Self::Rbd { .. }
            | Self::Iscsi { .. }
            | Self::NvmeTcp { .. }
            | Self::SharedDevice { .. } => matches!(feature, F::Sharing | F::MigratingSnapshots),
            Self::LvmThin { .. } | Self::Zfs { .. } => {
                matches!(feature, F::SyncReplicas | F::InstantClones)
            }
        }
    }

    /// Whether all hosts of the pool see the same disks.
    pub const fn is_shared(&self) -> bool {
        self.supports(PoolFeature::Sharing)
    }

    /// Whether the pool can be made from [drives](super::drive::FormatDrives).
    pub const fn is_made_of_drives(&self) -> bool {
        matches!(self, Self::LvmThin { .. } | Self::Zfs { .. })
    }

    /// Whether the pool is a volume group on one shared block device.
    pub const fn is_san(&self) -> bool {
        matches!(self, Self::Iscsi { .. } | Self::NvmeTcp { .. } | Self::SharedDevice { .. })
    }

    /// Returns the addresses that hosts connect to for a SAN pool, or `None` if one is invalid.
    pub fn portals(&self) -> Option<Vec<SocketAddr>> {
        let (portals, port) = match self {
            Self::Iscsi { portals, .. } => (&portals[..], ISCSI_PORT),
            Self::NvmeTcp { portals, .. } => (&portals[..], NVME_PORT),
            _ => return Some(Vec::new()),
        };
        let parse = |text: &String| {
            let address =
                text.parse().or_else(|_| text.parse().map(|it| SocketAddr::new(it, port)));
            address.ok().filter(|it| it.port() != 0 && is_plain(text, 48, ".:[]"))
        };
        portals.iter().map(parse).collect()
    }

    /// Whether the storage itself cuts off a previous host. Otherwise only file locks do.
    pub const fn fences_writers(&self) -> bool {
        matches!(self, Self::Rbd { .. }) || self.is_san()
    }

    /// Whether hosts need [`PoolSettings::key`] to use the pool.
    pub const fn needs_key(&self) -> bool {
        matches!(self, Self::Rbd { .. } | Self::Iscsi { user: Some(_), .. })
    }

    /// Identifies the storage, leaving out the addresses that lead to it, which may change.
    pub fn location(&self) -> (&'static str, String) {
        match self {
            Self::Rbd { pool, .. } => (self.kind(), pool.to_string()),
            _ => (self.kind(), self.to_string()),
        }
    }

    /// The backend's name in the API, such as `shared-directory`.
    pub fn kind(&self) -> &'static str {
        self.into()
    }

    /// The pool's directory, if its disks are files.
    pub fn path(&self) -> Option<&str> {
        match self {
            Self::LocalDirectory { path } | Self::SharedDirectory { path } => Some(path),
            _ => None,
        }
    }
}

impl fmt::Display for PoolBackend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::LocalDirectory { path } | Self::SharedDirectory { path } => f.write_str(path),
            Self::Rbd { monitors, pool, user } => write!(f, "{user}@{}/{pool}", monitors.join(",")),
            Self::LvmThin { volume_group, thin_pool } => write!(f, "{volume_group}/{thin_pool}"),
            Self::Zfs { dataset } => f.write_str(dataset),
            Self::Iscsi { target, lun, .. } => write!(f, "{target}/{lun}"),
            Self::NvmeTcp { subsystem, namespace, .. } => write!(f, "{subsystem}/{namespace}"),
            Self::SharedDevice { device } => f.write_str(device),
        }
    }
}

/// See [`PoolSettings::key`] and [`PoolSettings::passphrase`]. `Debug` does not show it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[serde(transparent)]
#[debug("PoolSecret(..)")]
pub struct PoolSecret(pub String);

/// The directory in which hosts mount NFS exports. Elsewhere, a mount could hide files of the system.
pub const NFS_MOUNT_ROOT: &str = "/var/lib/novacron/pools/";

/// An NFS export that the hosts of a shared directory mount.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NfsExport {
    /// `SERVER:/PATH`. An IPv6 address is in brackets.
    pub source: String,
    /// The default is the newest version 4 that the server has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<NfsVersion>,
}

/// A version of NFS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[derive(strum::Display, strum::EnumString)]
pub enum NfsVersion {
    #[serde(rename = "4.1")]
    #[strum(serialize = "4.1")]
    V41,
    #[serde(rename = "4.2")]
    #[strum(serialize = "4.2")]
    V42,
}

impl NfsExport {
    fn is_valid(&self) -> bool {
        self.source.split_once(":/").is_some_and(|(server, path)| {
            is_host(server) && is_plain(&format!("/{path}"), 160, "/._-+@")
        })
    }
}

/// A pool's spec, as API clients send and read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PoolSettings {
    pub backend: PoolBackend,
    /// The pool is on the hosts that have all of these labels.
    #[serde(default)]
    pub host_labels: Labels,
    /// The projects that may put disks in the pool; all if empty.
    #[serde(default)]
    pub projects: Vec<Name>,
    /// Total size of the disks that a shared pool accepts, in percent of its capacity. The default
    /// is 100.
    #[serde(default)]
    pub overcommit_percent: Option<u32>,
    /// Cache mode of the disks whose own is `auto`, from their VM's next start. Cannot be `unsafe`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub cache: DiskCache,
    /// Has the hosts mount this export at the shared directory, which must be `/var/lib/novacron/pools/NAME`.
    /// A host that is using the export follows a change when it next boots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<NfsExport>,
    /// The Ceph user's key, the CHAP password, or the hosts' NVMe key from `nvme gen-dhchap-key`.
    /// Write-only; an update that omits it keeps the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub key: Option<PoolSecret>,
    /// Has the hosts encrypt a new shared pool with this random text, such as from `openssl rand -base64 32`.
    /// It cannot change once the pool is in use. It reads as `<redacted>`; that value or none keeps it in an update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub passphrase: Option<PoolSecret>,
    /// Lets a new shared pool use the storage of the cluster with this id, whose hosts then stop using it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take_over_from: Option<ClusterId>,
}

impl PoolSettings {
    /// Returns the settings of a pool for all hosts and projects.
    pub fn new(backend: PoolBackend) -> Self {
        let (host_labels, projects) = Default::default();
        Self {
            backend,
            host_labels,
            projects,
            overcommit_percent: None,
            cache: DiskCache::Auto,
            nfs: None,
            key: None,
            passphrase: None,
            take_over_from: None,
        }
    }

    /// Returns the path of the first invalid field, and what is wrong with it.
    ///
    /// Hosts write these values into Ceph configuration files and QEMU's file names, so the
    /// separators of those formats are invalid.
    pub fn first_error(&self) -> Option<(String, String)> {
        let (path, monitors) = match &self.backend {
            PoolBackend::Rbd { monitors, .. } => (None, Some(monitors)),
            directory => (directory.path(), None),
        };
        let is_path = |path: &str| {
            let parts = path.strip_prefix('/').unwrap_or(path).trim_end_matches('/');
            is_plain(path, 256, "/._-+@")
                && parts.split('/').all(|it| !matches!(it, "" | "." | ".."))
        };
        let is_mount_point = |path: &str| {
            path.strip_prefix(NFS_MOUNT_ROOT).is_some_and(|it| it.parse::<LocalName>().is_ok())
        };
        let are_monitors = |all: &Vec<String>| all.iter().all(|it| is_monitor(it));
        let location = self.backend.to_string();
        let (target, key_signs) = match &self.backend {
            PoolBackend::Iscsi { target, .. } => (Some(("backend/target", target)), CHAP_SIGNS),
            PoolBackend::NvmeTcp { subsystem, .. } => {
                (Some(("backend/subsystem", subsystem)), "+/=:-")
            }
            _ => (None, "+/="),
        };
        let is_target = |name: &str| {
            is_plain(name, TARGET_LEN_MAX, ".:-_") && name.starts_with(char::is_alphanumeric)
        };
        let is_device = |path: &str| {
            let name = path.strip_prefix("/dev/disk/by-id/");
            name.is_some_and(|it| is_plain(it, 200, ".:-_") && !it.starts_with('.'))
        };
        let checks = [
            (
                self.backend.portals().is_some(),
                "backend/portals",
                "must have entries of the form IP or IP:PORT",
            ),
            (
                target.is_none_or(|(_, name)| is_target(name)),
                target.map_or("", |(field, _)| field),
                "must have at most 223 letters, digits and `.:-_`",
            ),
            (
                !matches!(self.backend, PoolBackend::SharedDevice { .. }) || is_device(&location),
                "backend/device",
                "must be a link in /dev/disk/by-id, because other names differ between hosts",
            ),
            (
                // The device mapper doubles each hyphen, and allows 127 bytes with the volume's name.
                !matches!(self.backend, PoolBackend::LvmThin { .. })
                    || location.len() + location.matches('-').count() <= 64,
                "backend/thin_pool",
                "must have at most 63 characters together with the volume group; a hyphen counts twice",
            ),
            (
                !matches!(self.backend, PoolBackend::Zfs { .. }) || is_dataset(&location),
                "backend/dataset",
                "must be a dataset of at most 128 letters, digits and `/._-`, such as `tank/vms`",
            ),
            (self.cache != DiskCache::Unsafe, "cache", "can be `unsafe` only for single disks"),
            (
                path.is_none_or(is_path),
                "backend/path",
                "must be a directory of at most 256 letters, digits and `/._-+@`, without `..`",
            ),
            (
                path.is_none_or(|path| path.starts_with('/') || !self.backend.is_shared()),
                "backend/path",
                "must be an absolute path",
            ),
            (
                monitors.is_none_or(are_monitors),
                "backend/monitors",
                "must have entries of the form HOST or HOST:PORT, each of at most 64 bytes",
            ),
            (
                self.nfs.as_ref().is_none_or(NfsExport::is_valid),
                "nfs/source",
                "must have the form SERVER:/PATH, with at most 160 letters, digits and `/._-+@` in the path",
            ),
            (
                self.nfs.is_none()
                    || (self.backend.is_shared() && path.is_some_and(is_mount_point)),
                "nfs",
                "needs a shared directory of the form /var/lib/novacron/pools/NAME",
            ),
            (
                self.key.is_none()
                    || self.backend.needs_key()
                    || matches!(self.backend, PoolBackend::NvmeTcp { .. }),
                "key",
                "applies only to Ceph, NVMe/TCP, and iSCSI with a user",
            ),
            (
                self.key.as_ref().is_none_or(|key| is_plain(&key.0, 128, key_signs)),
                "key",
                match self.backend {
                    PoolBackend::Iscsi { .. } => {
                        "must have at most 128 ASCII characters, without spaces and `#`"
                    }
                    PoolBackend::NvmeTcp { .. } => "must be as `nvme gen-dhchap-key` prints it",
                    _ => "must be base64, as `ceph auth get-key` prints it",
                },
            ),
            (
                self.passphrase.is_none() || self.backend.is_shared(),
                "passphrase",
                "applies only to shared pools",
            ),
            (
                self.passphrase.as_ref().is_none_or(|PoolSecret(text)| {
                    PASSPHRASE_LEN.contains(&text.len())
                        && text.bytes().all(|it| it.is_ascii_graphic())
                }),
                "passphrase",
                "must have 32 to 128 random ASCII characters without spaces, such as from `openssl rand -base64 32`",
            ),
            (self.host_labels.to_string().len() <= 256, "host_labels", "must be at most 256 bytes"),
            (
                self.overcommit_percent.is_none() || self.backend.is_shared(),
                "overcommit_percent",
                "applies only to shared pools",
            ),
        ];
        let broken = checks.into_iter().find(|(is_valid, ..)| !is_valid);
        self.first_breach().or(broken.map(|(_, field, cause)| (field.to_owned(), cause.to_owned())))
    }

    pub fn allows(&self, project: &Name) -> bool {
        self.projects.is_empty() || self.projects.contains(project)
    }

    /// Whether a host with `labels` has the pool.
    pub fn selects(&self, labels: &Labels) -> bool {
        self.host_labels.first_missing_on_host(labels).is_none()
    }
}

/// Whether `text` has 1 to `len_max` ASCII letters, digits and characters of `others`.
fn is_plain(text: &str, len_max: usize, others: &str) -> bool {
    (1..=len_max).contains(&text.len())
        && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
}

fn is_dataset(text: &str) -> bool {
    is_plain(text, 128, "/._-") && text.split('/').all(|part| part.parse::<LocalName>().is_ok())
}

fn is_monitor(text: &str) -> bool {
    let with_port = text.rsplit_once(':').filter(|(_, port)| port.parse::<NonZeroU16>().is_ok());
    is_host(with_port.map_or(text, |(host, _)| host)) && is_plain(text, 64, ".-_:[]")
}

fn is_host(text: &str) -> bool {
    match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => text.parse::<LocalName>().is_ok(),
    }
}

/// A pool in a host's desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredPool {
    pub id: ObjectId,
    pub name: Name,
    pub backend: PoolBackend,
    /// The control plane reads this back after it was restored from a backup.
    pub host_labels: Labels,
    /// `None` until a member has decrypted `sealed`, and for a pool without a key.
    pub key: Option<PoolSecret>,
    /// The encrypted key. It is never sent to a host.
    pub sealed: Option<Sealed>,
    /// The random value that is stored in a shared pool and identifies its storage. While it is
    /// `None`, the manager reads or creates the value, and other hosts do not use the pool.
    pub token: Option<ObjectId>,
    /// Whether this host is the manager of the shared pool.
    pub is_manager: bool,
    /// Whether the storage keeps a second host from writing to a disk. It never becomes false
    /// again: a host whose locks fail is excluded instead.
    pub fences: bool,
    /// Deleted VMs whose disks the manager must remove.
    pub removals: Vec<DiskRemoval>,
    /// See [`PoolSettings::cache`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub cache: DiskCache,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nfs: Option<NfsExport>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub passphrase: Option<DesiredPassphrase>,
    /// The id of this cluster, with which hosts mark the storage of a shared pool.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterId>,
    /// See [`PoolSettings::take_over_from`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub take_over_from: Option<ClusterId>,
}

/// The [`PoolSettings::passphrase`] in a desired state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum DesiredPassphrase {
    /// As the cluster stores it. It stays so if a member cannot decrypt it, so that no host takes the pool for a plain one.
    Sealed(Sealed),
    Plain(PoolSecret),
}

impl DesiredPool {
    /// Returns a pool that is not initialised and that another host manages.
    pub fn new(id: ObjectId, name: Name, backend: PoolBackend) -> Self {
        let (host_labels, key, sealed, token, is_manager, fences, removals) = Default::default();
        Self {
            id,
            name,
            backend,
            host_labels,
            key,
            sealed,
            token,
            is_manager,
            fences,
            removals,
            cache: DiskCache::Auto,
            nfs: None,
            passphrase: None,
            cluster: None,
            take_over_from: None,
        }
    }
}

/// An idempotent request to remove everything of a deleted VM from a shared pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskRemoval {
    pub vm: VmId,
    /// The VM's last epoch. Disks of a later epoch belong to a restored VM, and are left alone.
    pub epoch: u64,
    /// The VM's name, after which volumes are named.
    pub name: Name,
    /// The project of the volumes; `None` for the default project.
    pub project: Option<Name>,
    /// Whether to delete the root disk and firmware state. Otherwise they are kept.
    pub deletes_root: bool,
    /// The data disks to delete. Every other disk of the VM becomes a volume.
    pub deleted_disks: Vec<Name>,
    /// The trash entry that gets what is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trash: Option<ObjectId>,
}

/// Whether a host can use a pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum PoolHealth {
    Ready,
    /// The pool has not been checked or initialised yet.
    Pending,
    /// The storage is unmounted, unreachable or hung, or it rejects the credentials.
    Unavailable,
    /// The host sees different storage than the pool's other hosts.
    Mismatched,
}

/// Whether a host sees the locks that other hosts take in a shared directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum LockSupport {
    /// There was no other host to test with.
    #[default]
    Unknown,
    Working,
    Broken,
}

/// The space of a shared pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolSpace {
    /// Free space plus the space that the pool's disks occupy.
    pub capacity: ByteCount,
    pub free: ByteCount,
}

/// A host's report on one pool. Each change costs a Raft entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PoolReport {
    pub id: ObjectId,
    pub health: PoolHealth,
    /// Why the pool is not ready. At most `POOL_MESSAGE_LEN_MAX` bytes.
    pub message: String,
    /// The [`DesiredPool::token`] that the host found in the storage.
    pub token: Option<ObjectId>,
    pub locks: LockSupport,
    /// Set only by the manager, and only if its inventory lists all volumes of the pool.
    pub space: Option<PoolSpace>,
    /// The VMs of [`DesiredPool::removals`] whose disks are removed.
    pub removed: Vec<VmId>,
    /// Stands for the host's iSCSI initiator name or NVMe host ID, which no other host may have.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub initiator: Option<crate::Digest>,
}

impl PoolReport {
    /// Returns a report with only the health set.
    pub fn new(id: ObjectId, health: PoolHealth) -> Self {
        let (message, token, locks, space, removed, initiator) = Default::default();
        Self { id, health, message, token, locks, space, removed, initiator }
    }
}

/// The health of a pool over all of its connected hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum PoolState {
    /// Hosts are still checking the pool.
    Pending,
    Ready,
    /// Some hosts cannot use the pool.
    Degraded,
    /// The storage has no space for new disks.
    Full,
    /// No host can use the pool.
    Unavailable,
}

/// QEMU cache mode of a disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::EnumString, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum DiskCache {
    /// The mode of the disk's pool. If the pool sets none, `none` for a file that allows direct I/O,
    /// and `writeback` for other disks and in hardware version 1.
    #[default]
    Auto,
    Writeback,
    None,
    Writethrough,
    Directsync,
    /// Ignores the guest's flushes. Use only for disposable disks.
    Unsafe,
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::encoding::codec;
    use crate::limits::{DESIRED_POOLS_BYTES_MAX, DISK_REMOVALS_MAX, DISKS_MAX, POOLS_MAX};
    use crate::wire::desired::DesiredSet;

    fn rbd(monitor: &str) -> PoolBackend {
        let name: LocalName = "x".repeat(63).parse().unwrap();
        PoolBackend::Rbd { monitors: vec![monitor.to_owned(); 7], pool: name.clone(), user: name }
    }

    #[test]
    fn export_is_mounted_only_among_the_pools_and_takes_no_options() {
        let error = |path: &str, source: &str| {
            let nfs = Some(NfsExport { source: source.to_owned(), version: None });
            let backend = PoolBackend::SharedDirectory { path: path.to_owned() };
            PoolSettings { nfs, ..PoolSettings::new(backend) }.first_error().map(|it| it.0)
        };
        let path = format!("{NFS_MOUNT_ROOT}nas");
        for source in ["nas:/vms", "[fd00::1]:/", "10.0.0.1:/a/b"] {
            assert_eq!(error(&path, source), None);
        }
        for source in ["nas", "nas:vms", "-o:/x", "nas:/a b", "nas:/a,suid", "fd00::1:/a"] {
            assert_eq!(error(&path, source).as_deref(), Some("nfs/source"), "{source}");
        }
        for path in ["/etc", NFS_MOUNT_ROOT, &format!("{path}/inner")] {
            assert_eq!(error(path, "nas:/vms").as_deref(), Some("nfs"), "{path}");
        }
    }

    #[test]
    fn locations_cannot_escape_or_inject_options() {
        let is_valid = |backend| PoolSettings::new(backend).first_error().is_none();
        assert!(
            ["mon-1.example", "10.0.0.1:3300", "[::1]", "[::1]:6789"]
                .map(rbd)
                .into_iter()
                .all(is_valid)
        );
        for monitor in ["", "a:0", "a:b", "::1", "-a", "a,b", "a\nkey = b"] {
            assert!(!is_valid(rbd(monitor)), "{monitor}");
        }
        let shared = |path: &str| PoolBackend::SharedDirectory { path: path.to_owned() };
        assert!(is_valid(shared("/mnt/nfs-1/")));
        for path in ["", "/", "mnt", "/mnt/../etc", "/mnt//a", "/mnt/a,b"] {
            assert!(!is_valid(shared(path)), "{path}");
        }
        let zfs = |dataset: &str| PoolBackend::Zfs { dataset: dataset.to_owned() };
        assert!(is_valid(zfs("tank")) && is_valid(zfs("rpool/data/vms")));
        for dataset in ["", "/tank", "tank/", "-r", "tank/..", "tank@old", "tank/a b"] {
            assert!(!is_valid(zfs(dataset)), "{dataset}");
        }
    }

    #[test]
    fn san_pool_takes_only_addresses_and_plain_names() {
        let error = |portal: &str, target: &str, key: &str| {
            let (portals, target, user) =
                (vec![portal.to_owned()], target.to_owned(), "a".parse().ok());
            let backend = PoolBackend::Iscsi { portals, target, lun: 1, user };
            let key = Some(PoolSecret(key.to_owned()));
            PoolSettings { key, ..PoolSettings::new(backend) }.first_error().map(|it| it.0)
        };
        for portal in ["10.0.0.1", "10.0.0.1:3261", "fd00::1", "[fd00::1]:3261"] {
            assert_eq!(error(portal, "iqn.2001-04.com.example:vms", "s3cret!$"), None);
        }
        for portal in ["", "san", "10.0.0.1:0", "10.0.0.1,1"] {
            assert_eq!(error(portal, "iqn.a", "a").as_deref(), Some("backend/portals"), "{portal}");
        }
        for target in ["", "-a", "..", "iqn.a/b", "iqn.a,b=c"] {
            assert_eq!(error("::1", target, "a").as_deref(), Some("backend/target"), "{target}");
        }
        assert_eq!(error("::1", "iqn.a", "a\nb").as_deref(), Some("key"));
        let is_device = |path: &str| {
            PoolSettings::new(PoolBackend::SharedDevice { device: path.to_owned() })
                .first_error()
                .is_none()
        };
        assert!(is_device("/dev/disk/by-id/wwn-0x6001"));
        assert!(!is_device("/dev/sda") && !is_device("/dev/disk/by-id/../../sda"));
    }

    #[test]
    fn largest_pools_fit_in_their_part_of_a_desired_set() {
        let (name, id): (Name, _) = ("x".repeat(63).parse().unwrap(), Uuid::max());
        let labels = ["a", "b"].map(|key| format!("{}={name}", key.repeat(63)));
        let pool = DesiredPool {
            host_labels: Labels::from_pairs(labels.iter().map(String::as_str)).unwrap(),
            key: Some(PoolSecret("x".repeat(128))),
            passphrase: Some(DesiredPassphrase::Plain(PoolSecret("x".repeat(128)))),
            cluster: Some(ClusterId::from_uuid(id)),
            take_over_from: Some(ClusterId::from_uuid(id)),
            token: Some(ObjectId::from_uuid(id)),
            ..DesiredPool::new(ObjectId::from_uuid(id), name.clone(), rbd(&"x".repeat(64)))
        };
        let removal = DiskRemoval {
            trash: Some(ObjectId::from_uuid(uuid::Uuid::max())),
            vm: VmId::from_uuid(id),
            epoch: u64::MAX,
            name: name.clone(),
            project: Some(name.clone()),
            deletes_root: true,
            deleted_disks: vec![name; DISKS_MAX],
        };
        let mut set = DesiredSet { pools: vec![pool; POOLS_MAX], ..DesiredSet::default() };
        set.pools[0].removals = vec![removal; DISK_REMOVALS_MAX];
        assert!(codec::encode(&set).unwrap().len() as u64 <= DESIRED_POOLS_BYTES_MAX);
    }
}
