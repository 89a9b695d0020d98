//! VM backups as stored in manifests and the catalog, and as exchanged with agents.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::keys::StoredManifest;
use crate::encoding::codec::CodecError;
use crate::encoding::tagged::{self, is_default};
use crate::limits::{COMMAND_BYTES_MAX, DISKS_MAX, TEXT_LEN_MAX};
use crate::storage::image::ImageBoot;
use crate::storage::missing::DiskIds;
use crate::vm::{PlatformPin, VmSpec};
use crate::{ByteCount, Millis, Name, ObjectId, Timestamp, VmId, VolumeId};

/// Name of the manifest attachment that holds the UEFI variables.
pub const NVRAM_ATTACHMENT: &str = "nvram";
/// Name of the manifest attachment that holds the TPM's permanent state.
pub const TPM_ATTACHMENT: &str = "tpm";
/// Name of the manifest attachment that holds the cloud-init user-data, in UTF-8.
pub const USER_DATA_ATTACHMENT: &str = "user-data";
/// Name of the root disk in a backup. Data disks have their names from the VM's spec.
pub const ROOT_DISK: &str = "root";
/// Name of the only disk in the backup of a volume.
pub const VOLUME_DISK: &str = "volume";

/// The VM that a backup belongs to, and what started the backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupOrigin {
    pub vm: VmId,
    pub vm_name: Name,
    pub project: Name,
    /// `None` for a manual backup.
    pub schedule: Option<Name>,
    pub started_at: Timestamp,
    /// Whether `vm` and `vm_name` are the id and name of a detached volume. Its backup describes a
    /// VM that has only the disk [`VOLUME_DISK`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_volume: bool,
}

impl BackupOrigin {
    /// The volume that was backed up, unless it was a VM.
    pub fn volume(&self) -> Option<VolumeId> {
        self.is_volume.then(|| VolumeId::from_uuid(self.vm.as_uuid()))
    }
}

/// The description of a complete backup. A manifest stores it as CBOR.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupMetadata {
    pub origin: BackupOrigin,
    /// The instant that the disks reflect.
    pub taken_at: Timestamp,
    /// See [`Self::sequence`]. `None` in the backups of release 0.2.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sequence: Option<u64>,
    /// Identifies the dirty bitmaps that track the changes since that instant.
    pub point: ObjectId,
    /// The VM's spec without its user-data, which is in [`USER_DATA_ATTACHMENT`].
    pub spec: VmSpec,
    pub pin: Option<PlatformPin>,
    /// The addresses that managed networks had assigned, by the slot of their NIC.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<u8, Vec<IpAddr>>,
    /// The VM's image. The backup has the whole root disk, but no kernel or initrd.
    pub boot: Option<ImageBoot>,
    pub disks: Vec<BackupDisk>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub disk_ids: DiskIds,
    pub consistency: BackupConsistency,
}

impl BackupMetadata {
    /// Orders the backups of a VM in one repository, whatever the clocks of its hosts showed.
    pub fn sequence(&self) -> u64 {
        self.sequence.unwrap_or(self.taken_at.0)
    }

    /// Returns the sequence number of a backup that follows `parent`. It is at least the time in
    /// milliseconds, so that a backup whose parent is unknown still has a sensible place.
    pub fn sequence_after(parent: Option<&Self>, taken_at: Timestamp) -> u64 {
        taken_at.0.max(parent.map_or(0, |parent| parent.sequence().saturating_add(1)))
    }

    /// Encodes the metadata for a manifest.
    pub fn to_bytes(&self) -> Vec<u8> {
        tagged::encode(self).expect("backup metadata always encodes")
    }

    /// Decodes and validates the metadata of a manifest.
    ///
    /// # Errors
    /// If `bytes` is malformed, or [`Self::check`] fails.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, BackupMetadataError> {
        let metadata: Self = tagged::decode(bytes, COMMAND_BYTES_MAX / 2)?;
        metadata.check().map(|()| metadata)
    }

    /// Checks that the metadata may enter the Raft log.
    ///
    /// # Errors
    /// If the spec is invalid or has user-data, or there are too many disks.
    pub fn check(&self) -> Result<(), BackupMetadataError> {
        if let Some(error) = self.spec.errors().pop() {
            return Err(BackupMetadataError::Invalid(format!("spec/{}", error.field)));
        }
        let cloud_init = &self.spec.cloud_init;
        let has_secret = cloud_init.user_data.is_some() || cloud_init.sealed_user_data.is_some();
        require(!has_secret, "spec/cloud_init")?;
        // A NIC has at most one address of each family.
        require(self.addresses.values().all(|it| it.len() <= 2), "addresses")?;
        require(self.disks.len() <= DISKS_MAX + 1, "disks")
    }

    /// Returns the sum of the disks' virtual sizes.
    pub fn size(&self) -> ByteCount {
        ByteCount(self.disks.iter().fold(0, |sum, disk| sum.saturating_add(disk.size.0)))
    }
}

/// Error decoding or validating the description of a backup.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackupMetadataError {
    #[error("cannot decode the backup's metadata: {0}")]
    Codec(#[from] CodecError),
    #[error("field {0} of the backup's metadata is invalid")]
    Invalid(String),
}

fn require(is_valid: bool, field: &str) -> Result<(), BackupMetadataError> {
    is_valid.then_some(()).ok_or_else(|| BackupMetadataError::Invalid(field.to_owned()))
}

/// A disk in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupDisk {
    /// `root`, or the name of a data disk.
    pub name: Name,
    /// Virtual size.
    pub size: ByteCount,
}

impl BackupDisk {
    /// Describes the data disk `name`, or the root disk for `None`.
    pub fn new(name: Option<Name>, size: ByteCount) -> Self {
        Self {
            name: name.unwrap_or_else(|| ROOT_DISK.parse().expect("the constant is a valid name")),
            size,
        }
    }
}

/// The state of the guest's file systems in a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum BackupConsistency {
    /// The VM was stopped.
    Stopped,
    /// The guest agent had flushed and frozen the file systems.
    Frozen,
    /// The disks are as after a power failure.
    Crash,
}

/// The cost of making a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BackupStatistics {
    /// Bytes read from the VM's disks.
    pub read: ByteCount,
    /// Bytes added to the repository, after deduplication and compression.
    pub stored: ByteCount,
    #[schema(value_type = u64)]
    pub duration_ms: Millis,
    /// Why at least one disk was read completely; `null` if only changes were read.
    pub full_read: Option<String>,
}

/// The progress of a running backup. It never enters the Raft log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupProgress {
    /// The share of the disks' address space that the current attempt has covered.
    pub percent: u8,
    pub read: ByteCount,
    pub stored: ByteCount,
    /// Why the backup is not transferring data at the moment.
    pub waiting: Option<String>,
}

impl fmt::Display for BackupProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.waiting {
            Some(reason) => f.write_str(reason),
            None => write!(f, "{} %, read {}, stored {}", self.percent, self.read, self.stored),
        }
    }
}

/// A backup that a host must make, for the control plane or for one of its schedules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredBackup {
    /// Id of the backup in its repository.
    pub manifest: ObjectId,
    pub repository: ObjectId,
    pub origin: BackupOrigin,
    /// The VM's latest manifest according to the catalog. The host may know a newer one.
    pub parent: Option<ObjectId>,
    /// The sequence number of `parent`, which may be in a scope that the host cannot read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_sequence: Option<u64>,
    /// Whether to ignore the dirty bitmaps, and to verify the stored data that is reused.
    pub full: bool,
}

/// A host's report on a finished job. The host repeats it until a member has committed it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    pub request: DesiredBackup,
    pub outcome: BackupOutcome,
}

crate::impl_tagged!(BackupReport, BackupMetadata);

/// The result of a [`DesiredBackup`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BackupOutcome {
    /// The manifest is durable in the repository.
    Complete {
        metadata: Box<BackupMetadata>,
        statistics: BackupStatistics,
        #[serde(default, skip_serializing_if = "is_default")]
        stored: StoredManifest,
    },
    Failed {
        reason: String,
    },
}

impl BackupReport {
    /// Checks that the report may enter the Raft log.
    ///
    /// # Errors
    /// If a text is too long, or the metadata is invalid or belongs to another request.
    pub fn check(&self) -> Result<(), BackupMetadataError> {
        let text = match &self.outcome {
            BackupOutcome::Complete { metadata, statistics, .. } => {
                metadata.check()?;
                require(metadata.origin == self.request.origin, "origin")?;
                statistics.full_read.as_ref()
            }
            BackupOutcome::Failed { reason } => Some(reason),
        };
        require(text.is_none_or(|text| text.len() <= TEXT_LEN_MAX), "reason")
    }
}

/// The state of a backup in the catalog.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum BackupState {
    #[default]
    Running,
    Complete,
    Failed,
    /// Verification found that some of the backup's data is missing or corrupt.
    Damaged,
    Deleting,
}

/// How well backups protect a VM. The first variant that applies is reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[derive(strum::Display, strum::VariantArray, utoipa::ToSchema)]
#[strum(serialize_all = "kebab-case")]
pub enum CoverageStatus {
    /// The latest backup, or the VM if it has none, is older than the recovery point objective, or
    /// the VM's host has not reported a scheduled backup that was due.
    Overdue,
    /// The latest backup in a repository is failed or damaged.
    Failing,
    /// The VM has no complete backup.
    NoBackup,
    /// No active schedule backs the VM up.
    Unscheduled,
    Protected,
}
