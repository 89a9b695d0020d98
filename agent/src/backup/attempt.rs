//! One attempt at a backup: captures a VM's disks and writes them to a repository. It blocks.

use novacron_protocol::backup::catalog::{
    BackupDisk, BackupMetadata, BackupMetadataError, DesiredBackup, NVRAM_ATTACHMENT, ROOT_DISK,
    TPM_ATTACHMENT, USER_DATA_ATTACHMENT, VOLUME_DISK,
};
use novacron_protocol::backup::keys::StoredManifest;
use novacron_protocol::backup::repository::RepositoryAccess;
use novacron_protocol::storage::replica::ReplicaFileRole;
use novacron_protocol::vm::{DataDisk, VmSpec};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, Name, ObjectId, VcpuCount, VolumeId};
use novacron_repository::access::OpenError;
use novacron_repository::access::StoreClient;
use novacron_repository::{
    BackupRequest, DiskSource, Manifest, Progress, Repository, RepositoryError,
};
use tokio_util::sync::CancellationToken;

use crate::blocking::WorkerError;
use crate::storage::copy::DiskCopier;
use crate::storage::copy::capture::{Capture, CaptureError, CapturedDisk, Tracking};

/// The inputs of an attempt.
pub(super) struct BackupAttempt {
    pub(super) request: DesiredBackup,
    /// `None` for a volume.
    pub(super) vm: Option<DesiredVm>,
    pub(super) access: RepositoryAccess,
    pub(super) copier: DiskCopier,
    pub(super) client: StoreClient,
    pub(super) cancel: CancellationToken,
}

/// A backup whose manifest is in the repository.
pub(super) struct StoredBackup {
    pub(super) metadata: BackupMetadata,
    pub(super) manifest: StoredManifest,
    /// Why at least one disk was read completely.
    pub(super) full_read: Option<String>,
    /// False if an earlier attempt stored it, and this host has made another backup since.
    pub(super) is_latest: bool,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum AttemptError {
    #[error("the VM was deleted or has left the host")]
    VmGone,
    #[error("a restore or revert replaced the VM's data before it was backed up")]
    DataReplaced,
    #[error("the VM is migrating or fenced, or its disks are not ready")]
    VmBusy,
    #[error("the host no longer has access to the repository")]
    NoRepository,
    #[error("the backup was cancelled or timed out")]
    Cancelled,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Repository(#[from] RepositoryError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    Metadata(#[from] BackupMetadataError),
    #[error(transparent)]
    Worker(#[from] WorkerError),
}

impl AttemptError {
    /// Whether a later attempt can succeed without an operator's help.
    pub(super) fn is_transient(&self) -> bool {
        match self {
            Self::VmBusy | Self::Capture(CaptureError::Interrupted(_)) => true,
            Self::Open(error) => error.is_transient(),
            Self::Repository(error) => error.is_transient(),
            _ => false,
        }
    }
}

impl BackupAttempt {
    /// Makes the backup. `latest` is the last manifest that this host wrote for the VM.
    pub(super) fn run(
        &self,
        latest: Option<ObjectId>,
        progress: &Progress,
    ) -> Result<StoredBackup, AttemptError> {
        let request = &self.request;
        let repository = novacron_repository::access::open(&self.access, &self.client)?;
        // An earlier attempt may have succeeded without learning of it.
        if repository.confirm_backup(&request.manifest.to_string())?
            && let Some((manifest, metadata)) = self.load(&repository, request.manifest)?
        {
            let is_full = manifest.disks.iter().any(|disk| !disk.incremental);
            let full_read = is_full.then(|| "no dirty bitmap was used".to_owned());
            let later = latest.map(|id| self.load(&repository, id)).transpose()?.flatten();
            let is_latest = later.is_none_or(|(_, later)| later.sequence() <= metadata.sequence());
            return Ok(StoredBackup {
                metadata,
                manifest: self.stored(&manifest),
                full_read,
                is_latest,
            });
        }
        let mut parents = Vec::new();
        for id in latest.into_iter().chain(request.parent.filter(|id| Some(*id) != latest)) {
            parents.extend(self.load(&repository, id)?);
        }
        // The VM has come from another host, or its latest backup was deleted. Without a parent,
        // most of its data would be sent again. The request's parent may be older than that host's last backup.
        if parents.is_empty() || latest.is_none() {
            let found = repository.find_parent(&self.request.origin.vm.to_string(), progress)?;
            parents.extend(found.and_then(|manifest| self.with_metadata(manifest)));
        }
        let parent = parents.into_iter().max_by_key(|(_, metadata)| metadata.sequence());
        let point = parent.as_ref().filter(|_| !request.full).map(|(_, metadata)| metadata.point);
        let tracking = Tracking { consumer: request.repository.to_string(), parent: point };
        let (spec, capture) = self.capture(&tracking)?;
        let metadata = self.describe(spec, &capture, parent.as_ref().map(|(_, metadata)| metadata));
        metadata.check()?;
        let parent = parent.as_ref().map(|(manifest, _)| manifest);
        let manifest = match self.write(&repository, &capture, &metadata, parent, progress) {
            Ok(manifest) => self.stored(&manifest),
            Err(error) => {
                // A read error is only a symptom if the capture was interrupted.
                capture.check()?;
                return Err(error.into());
            }
        };
        let full_read = match request.full {
            true => Some("a full read was requested".to_owned()),
            false if self.vm.is_none() => {
                Some("the changes of a volume are not tracked".to_owned())
            }
            false => {
                self.saved_disks(&capture).find_map(|it| Some(it.full_read.as_ref()?.to_string()))
            }
        };
        Ok(StoredBackup { metadata, manifest, full_read, is_latest: true })
    }

    fn stored(&self, manifest: &Manifest) -> StoredManifest {
        StoredManifest { scope: self.access.scope, digest: Some(manifest.digest()) }
    }

    /// Captures the VM or volume. Returns it with the spec of a VM that can take its disks.
    fn capture(&self, tracking: &Tracking) -> Result<(VmSpec, Capture), CaptureError> {
        if let Some(vm) = &self.vm {
            return Ok((vm.spec.clone(), self.copier.capture(vm, tracking, &self.cancel)?));
        }
        let name: Name = VOLUME_DISK.parse().expect("the constant is a valid name");
        let id = VolumeId::from_uuid(self.request.origin.vm.as_uuid());
        let (volume, capture) = self.copier.capture_volume(id, name.clone(), &self.cancel)?;
        let disks = vec![DataDisk { pool: volume.pool, ..DataDisk::new(name, volume.size) }];
        Ok((
            VmSpec {
                disks,
                networks: Vec::new(),
                ..VmSpec::new(VcpuCount(1), ByteCount::mib(64), None)
            },
            capture,
        ))
    }

    /// Returns the captured disks that belong in a backup.
    fn saved_disks<'a>(&'a self, capture: &'a Capture) -> impl Iterator<Item = &'a CapturedDisk> {
        capture.disks.iter().filter(|captured| {
            let mut skipped =
                self.vm.iter().flat_map(|vm| &vm.spec.disks).filter(|disk| disk.skip_backup);
            skipped.all(|disk| captured.role != ReplicaFileRole::Data(disk.name.clone()))
        })
    }

    /// Reads a manifest of this VM. Returns `None` if it is missing or damaged.
    fn load(
        &self,
        repository: &Repository,
        id: ObjectId,
    ) -> Result<Option<(Manifest, BackupMetadata)>, RepositoryError> {
        match repository.manifest(&id.to_string()) {
            Err(RepositoryError::BackupNotFound(_)) => Ok(None),
            Err(error) if error.is_damage() => Ok(None),
            other => Ok(self.with_metadata(other?)),
        }
    }

    fn with_metadata(&self, manifest: Manifest) -> Option<(Manifest, BackupMetadata)> {
        let metadata = BackupMetadata::from_bytes(&manifest.metadata).ok()?;
        (metadata.origin.vm == self.request.origin.vm).then_some((manifest, metadata))
    }

    fn describe(
        &self,
        mut spec: VmSpec,
        capture: &Capture,
        parent: Option<&BackupMetadata>,
    ) -> BackupMetadata {
        let vm = self.vm.as_ref();
        spec.cloud_init.user_data = None;
        spec.cloud_init.user_data_secret = None;
        spec.cloud_init.sealed_user_data = None;
        let disk = |disk: &CapturedDisk| BackupDisk {
            name: match &disk.role {
                ReplicaFileRole::Data(name) => name.clone(),
                _ => ROOT_DISK.parse().expect("the root disk has a valid name"),
            },
            size: ByteCount(DiskSource::size(disk)),
        };
        BackupMetadata {
            origin: self.request.origin.clone(),
            taken_at: capture.at,
            sequence: Some(BackupMetadata::sequence_after(parent, capture.at))
                .max(self.request.parent_sequence.map(|it| it.saturating_add(1))),
            point: capture.point,
            spec,
            pin: vm.and_then(|vm| vm.pin.clone()),
            disk_ids: vm.map(|vm| vm.disk_ids.clone()).unwrap_or_default(),
            addresses: vm
                .iter()
                .flat_map(|vm| &vm.ports)
                .map(|port| (port.slot, port.addresses.clone()))
                .collect(),
            boot: vm.and_then(|vm| vm.boot.clone()),
            disks: self.saved_disks(capture).map(disk).collect(),
            consistency: capture.consistency,
        }
    }

    fn write(
        &self,
        repository: &Repository,
        capture: &Capture,
        metadata: &BackupMetadata,
        parent: Option<&Manifest>,
        progress: &Progress,
    ) -> Result<Manifest, RepositoryError> {
        let names = metadata.disks.iter().map(|disk| disk.name.as_str());
        let disks = names.zip(self.saved_disks(capture).map(|disk| -> &dyn DiskSource { disk }));
        let user_data = self.vm.as_ref().and_then(|vm| vm.spec.cloud_init.user_data.as_deref());
        let attachments = [
            (NVRAM_ATTACHMENT, capture.firmware.nvram.as_deref()),
            (TPM_ATTACHMENT, capture.firmware.tpm.as_deref()),
            (USER_DATA_ATTACHMENT, user_data.map(str::as_bytes)),
        ];
        let attachments = attachments.into_iter().filter_map(|(name, data)| Some((name, data?)));
        let request = BackupRequest {
            id: &self.request.manifest.to_string(),
            group: &self.request.origin.vm.to_string(),
            created_ms: metadata.taken_at.0,
            parent,
            verify: self.request.full,
            metadata: &metadata.to_bytes(),
            disks: &disks.collect::<Vec<_>>(),
            attachments: &attachments.collect::<Vec<_>>(),
        };
        repository.backup(&request, progress)
    }
}
