//! Point-in-time copies of VM disks, for backups, cloning, replication and export.
//!
//! A copy has the same backing image as its source. The disks of a running guest are read from a
//! [`capture`]. Those of a stopped VM are read as files, and the VM is not started until the copy ends.

pub(crate) mod capture;
mod claims;
mod disk_move;
mod export;
pub(crate) mod replica;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use capture::CaptureResult;
use claims::{DiskClaim, DiskClaims};
use novacron_agent_core::TaskOutcome;
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::storage::replica::ReplicaFile;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{ByteCount, VmId};
use tokio_util::sync::CancellationToken;

use crate::backend::PoolDisk;
use crate::blocking;
use crate::disk::{StorageError, StorageResult, qemu_img, require_space};
use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::images::ImageStore;
use crate::storage::layout::{CopyPlan, FirmwareState, VmFiles};

/// Copies VM disks within this host, for cloning, replication and export.
#[derive(Debug, Clone)]
pub struct DiskCopier {
    pub(crate) hypervisor: Arc<dyn Hypervisor>,
    pub(crate) vms: VmFiles,
    pub(crate) images: Arc<ImageStore>,
    claims: DiskClaims,
    /// Locks on the files that are made for replicas, which outlive the claims on the disks.
    outgoing: DiskClaims,
}

/// Modification time and size of a file, used to detect changes without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileStamp {
    file: ReplicaFile,
    written_at: SystemTime,
    len: ByteCount,
}

/// Status message of a VM that cannot start yet because its disks are being cloned.
const CLONE_IN_PROGRESS: &str = "VM is being cloned and will start when the clone completes";

impl DiskCopier {
    pub fn new(hypervisor: &Arc<dyn Hypervisor>, vms: VmFiles, images: Arc<ImageStore>) -> Self {
        let (claims, outgoing) = Default::default();
        Self { hypervisor: Arc::clone(hypervisor), vms, images, claims, outgoing }
    }

    /// Keeps disk replication from copying the VM's disks while the VM starts. Fails with `Busy` if
    /// the disks are being cloned.
    pub(crate) fn hold_to_start(&self, vm: VmId) -> HypervisorResult<DiskClaim> {
        match self.claims.is_cloned(vm) {
            true => Err(HypervisorError::Busy(CLONE_IN_PROGRESS.to_owned())),
            false => Ok(self.hold(vm)),
        }
    }

    /// Interrupts any backup, replication or export that is reading the disks of `vm`, and blocks
    /// new ones until the returned guard is dropped.
    pub(crate) fn hold(&self, vm: VmId) -> DiskClaim {
        let claim = self.claims.hold(vm);
        self.end_stale_capture(vm);
        claim
    }

    /// Keeps clones from reading the disks of `vm`. Returns `None` if one is reading them.
    pub(crate) fn exclude_clones(&self, vm: VmId) -> Option<DiskClaim> {
        self.claims.clone_from(vm)
    }

    /// Returns the modification time and size of each replicated file of `vm`. Comparing two
    /// results detects any change, including replacement by an older file.
    pub(crate) fn file_stamps(&self, vm: &DesiredVm) -> StorageResult<Vec<FileStamp>> {
        self.vms.require_files(vm.id)?;
        let files = self.vms.copied_files(vm)?.into_iter().filter(|(_, path)| path.exists());
        let stamp = |(file, path): (ReplicaFile, PathBuf)| {
            let metadata = fs::metadata(path)?;
            Ok(FileStamp { file, written_at: metadata.modified()?, len: ByteCount(metadata.len()) })
        };
        let file_stamps: io::Result<Vec<FileStamp>> = files.map(stamp).collect();
        match file_stamps.map_err(disk)? {
            file_stamps if file_stamps.is_empty() => {
                Err(StorageError::Unavailable("the VM has no disks yet".to_owned()))
            }
            file_stamps => Ok(file_stamps),
        }
    }

    /// Deletes the temporary disk copies made to replicate `vm`, unless a copy is in progress.
    pub(crate) fn remove_replication_copy(&self, vm: VmId) {
        if let Some(_writer) = self.outgoing.between_copies(vm)
            && let Err(error) = self.vms.remove_outgoing(vm)
        {
            tracing::warn!(%vm, %error, "cannot remove replication copy");
        }
    }

    /// Removes the copies that a previous agent process began for replication or export.
    pub(crate) fn abort_stale_copies(&self) -> HypervisorResult<()> {
        for vm in self.vms.left_outgoing() {
            let _claim = self.hold(vm);
            self.end_mirrors(vm)?;
            let removed = self.vms.remove_outgoing(vm).and_then(|()| self.vms.remove_export(vm));
            removed.map_err(|error| HypervisorError::Refused(error.to_string()))?;
        }
        Ok(())
    }

    /// Ends the mirror jobs with which an agent of release 0.2.0 was copying the disks when it stopped.
    fn end_mirrors(&self, vm: VmId) -> HypervisorResult<()> {
        self.hypervisor.migrations().map_or(Ok(()), |driver| driver.end_block_copies(vm).map(drop))
    }

    /// Fences the previous writers of the disks in the spec of `vm`.
    pub(crate) fn claim_disks(&self, vm: &DesiredVm) -> HypervisorResult<()> {
        let disks: Vec<_> = self.vms.disks(vm)?.iter().map(PoolDisk::location).collect();
        // A hypervisor without this interface opens no disks.
        self.hypervisor.block().map_or(Ok(()), |driver| match vm.migration_role {
            MigrationRole::Destination { .. } => driver.share_disks(vm.id, vm.epoch, &disks),
            _ => driver.claim_disks(vm.id, vm.epoch, &disks),
        })
    }

    /// Claims the VM's shared disks. If it has failed over to this host, also fetches its firmware
    /// state and snapshot metadata.
    pub(crate) async fn load_shared_state(&self, vm: &DesiredVm) -> StorageResult<()> {
        if self.vms.shared_pools(vm).is_empty() {
            return Ok(());
        }
        let copier = self.clone();
        let load = move |vms: &VmFiles, vm: &DesiredVm| {
            let claimed = copier.claim_disks(vm);
            claimed.map_err(|error| StorageError::Unavailable(error.to_string()))?;
            match vm.migration_role {
                MigrationRole::Destination { .. } => Ok(()),
                _ => vms.load_shared_state(vm, &copier.images),
            }
        };
        self.vms.run_blocking(vm, load).await
    }

    /// Copies the VM's changed snapshot metadata to its shared pool, if it has one. A failed copy
    /// is repeated in the background.
    pub(crate) fn share_snapshots(&self, vm: &DesiredVm) {
        let _ = self.vms.mark_state_changed(vm.id);
        if self.hypervisor.needs_images() {
            let _ = self.vms.save_shared_state(vm, &*self.hypervisor, &self.images);
        }
    }

    /// Clones the disks of `source` for `vm`, unless `vm` already has disks.
    pub(crate) async fn copy(
        &self,
        vm: &DesiredVm,
        source: VmId,
        cancellation: &CancellationToken,
    ) -> StorageResult<TaskOutcome> {
        let (copier, vm, cancellation) = (self.clone(), vm.clone(), cancellation.clone());
        let copied =
            blocking::run_long(move || copier.clone_disks(&vm, source, &cancellation)).await;
        copied.unwrap_or_else(|error| Err(StorageError::Unavailable(error.to_string())))
    }

    fn clone_disks(
        &self,
        vm: &DesiredVm,
        source: VmId,
        cancellation: &CancellationToken,
    ) -> StorageResult<TaskOutcome> {
        let Some(claim) = self.claims.clone_from(source) else {
            return Err(StorageError::Unavailable(
                "another clone of the source VM is in progress".to_owned(),
            ));
        };
        let copied = self.clone_claimed(vm, &Arc::new(claim), cancellation);
        if cancellation.is_cancelled() { Ok(TaskOutcome::Abandoned) } else { copied }
    }

    fn clone_claimed(
        &self,
        vm: &DesiredVm,
        claim: &Arc<DiskClaim>,
        cancellation: &CancellationToken,
    ) -> StorageResult<TaskOutcome> {
        let source = claim.vm();
        if self.vms.copied_from(vm.id).is_some() || self.vms.has_partial_shared_clone(vm)? {
            self.discard_partial_clone(vm, source)?;
        }
        let copies = self.vms.copies(vm, source, &self.images)?;
        if copies.is_empty() {
            return Ok(TaskOutcome::Done);
        }
        check_free_space(&copies, ByteCount::ZERO)?;
        self.vms.mark_copying(vm.id, source).map_err(disk)?;
        self.vms.mark_shared_clone(vm, true)?;
        let filled = self.fill(&copies, claim, vm.id, cancellation, &|| false);
        // The firmware state holds the boot entries and the keys of encrypted disks.
        let whole = filled.map_err(StorageError::from).and_then(|firmware| {
            sync(&copies)?;
            self.vms
                .set_firmware(vm.id, &firmware)
                .and_then(|()| self.vms.mark_copied(vm.id))
                .map_err(disk)
        });
        if whole.is_err() {
            // The clone probably failed because the disk is full, so delete its partial files.
            let _ = self.discard_partial_clone(vm, source);
        }
        whole.and_then(|()| self.vms.mark_shared_clone(vm, false)).map(|()| TaskOutcome::Done)
    }

    /// Deletes the files of a failed attempt to clone `source` as `vm`.
    fn discard_partial_clone(&self, vm: &DesiredVm, source: VmId) -> StorageResult<()> {
        self.end_mirrors(source).map_err(|error| StorageError::Unavailable(error.to_string()))?;
        if self.vms.has_partial_shared_clone(vm)? {
            let disks = self.vms.disks(vm)?;
            disks.iter().try_for_each(|disk| disk.backend.remove(&disk.key))?;
        }
        self.vms.remove(vm.id)
    }

    /// Makes `copies` of the claimed VM's disks at one instant, and returns its firmware state at that
    /// instant. The progress is listed under `subject`.
    fn fill(
        &self,
        copies: &[CopyPlan],
        claim: &Arc<DiskClaim>,
        subject: VmId,
        cancellation: &CancellationToken,
        should_abort: &dyn Fn() -> bool,
    ) -> CaptureResult<FirmwareState> {
        let should_abort = || cancellation.is_cancelled() || should_abort();
        let running = self.vms.dirs().copies.begin(subject.as_uuid(), &should_abort);
        let (open, capture) = self.capture_open(copies, claim, cancellation)?;
        for (index, copy @ CopyPlan { from, to, base }) in copies.iter().enumerate() {
            running.begin_disk(index, copies.len());
            let Some(at) = open.iter().position(|other| std::ptr::eq(*other, copy)) else {
                to.backend.import(&to.key, &from.location(), base.as_ref(), &running)?;
                continue;
            };
            copy.make_empty()?;
            let written = capture.disks[at].write_to(&to.location(), base.is_some(), &running);
            // The capture knows whether a failure is worth a retry.
            written.or_else(|error| capture.check().and(Err(error.into())))?;
        }
        Ok(capture.firmware)
    }
}

fn sync(copies: &[CopyPlan]) -> StorageResult<()> {
    let sync = |copy: &CopyPlan| {
        copy.to.location().file().map_or(Ok(()), |path| File::open(path)?.sync_all())
    };
    copies.iter().try_for_each(sync).map_err(disk)
}

/// Fails unless each pool has room for its `copies`, and `reserve` besides.
fn check_free_space(copies: &[CopyPlan], reserve: ByteCount) -> StorageResult<()> {
    let mut needed: BTreeMap<&Path, ByteCount> = BTreeMap::new();
    for copy in copies {
        if let (Some(pool), Some(from)) = (copy.to.backend.dir(), copy.from.location().any_file()) {
            *needed.entry(pool).or_insert(reserve) += ByteCount(qemu_img::copy_bytes(from));
        }
    }
    needed.into_iter().try_for_each(|(pool, bytes)| require_space(pool, bytes))
}

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot copy the disks: {error}"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;
    use std::time::Duration;

    use novacron_daemon::Clock;
    use novacron_protocol::vm::DataDisk;

    use super::*;
    use crate::hypervisor::testing::recorded;
    use crate::hypervisor::{Acceleration, Libvirt};
    use crate::testing::{desired_vm, vm_files};

    /// Test fixture with a source VM and its clone, each with one data disk. Only the source's disk
    /// file exists: 1 MiB of bytes with value 7.
    struct CopyFixture {
        copier: DiskCopier,
        vms: [DesiredVm; 2],
        dir: tempfile::TempDir,
    }

    impl CopyFixture {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let node = dir.path().join("node.xml");
            fs::write(&node, "<node/>").unwrap();
            let uri = format!("test://{}", node.display());
            let libvirt = Libvirt::new(&uri, Acceleration::Auto, recorded().0);
            let hypervisor: Arc<dyn Hypervisor> = Arc::new(libvirt);
            let files = vm_files(dir.path());
            let images = Arc::new(ImageStore::open(dir.path().join("images")).unwrap());
            let data = DataDisk::new("data".parse().unwrap(), ByteCount::mib(1));
            let vms = [1, 2].map(|id| {
                let mut vm = desired_vm(id);
                vm.spec.disks = vec![data.clone()];
                vm
            });
            let disks = Self { copier: DiskCopier::new(&hypervisor, files, images), vms, dir };
            let raw = disks.dir.path().join("raw");
            fs::write(&raw, vec![7; 1 << 20]).unwrap();
            fs::create_dir(disks.disk(0).parent().unwrap()).unwrap();
            disks.convert(&raw, "qcow2", &disks.disk(0));
            disks
        }

        fn disk(&self, at: usize) -> std::path::PathBuf {
            let vm = self.vms[at].id.to_string();
            self.dir.path().join("vms").join(vm).join("data-data.qcow2")
        }

        fn convert(&self, from: &Path, format: &str, to: &Path) {
            let mut command = Command::new("qemu-img");
            assert!(
                command
                    .args(["convert", "-O", format])
                    .args([from, to])
                    .status()
                    .unwrap()
                    .success()
            );
        }

        /// Returns the guest-visible content of the clone's disk.
        fn content(&self) -> Vec<u8> {
            let raw = self.dir.path().join("read");
            self.convert(&self.disk(1), "raw", &raw);
            fs::read(raw).unwrap()
        }

        fn copy(&self) -> StorageResult<TaskOutcome> {
            let [source, vm] = &self.vms;
            self.copier.clone_disks(vm, source.id, &CancellationToken::new())
        }
    }

    #[test]
    fn clone_is_complete_and_never_overwrites_a_disk() {
        let disks = CopyFixture::new();
        let files = &disks.copier.vms;
        files.save_nvram(disks.vms[0].id, b"boot from its disk").unwrap();
        assert_eq!(disks.copy(), Ok(TaskOutcome::Done));
        assert_eq!(disks.content(), vec![7; 1 << 20]);
        assert_eq!(files.nvram(disks.vms[1].id).unwrap().unwrap(), b"boot from its disk");
        let later = disks.dir.path().join("later");
        fs::write(&later, vec![8; 1 << 20]).unwrap();
        disks.convert(&later, "qcow2", &disks.disk(1));
        assert_eq!(disks.copy(), Ok(TaskOutcome::Done));
        assert_eq!(disks.content(), vec![8; 1 << 20], "the guest's writes were lost");
    }

    #[test]
    fn interrupted_clone_restarts() {
        let disks = CopyFixture::new();
        let [source, vm] = &disks.vms;
        disks.copier.vms.mark_copying(vm.id, source.id).unwrap();
        fs::write(disks.disk(1), "half a disk").unwrap();
        assert_eq!(disks.copy(), Ok(TaskOutcome::Done));
        assert_eq!(disks.content(), vec![7; 1 << 20]);
        assert_eq!(disks.copier.vms.copied_from(vm.id), None);
    }

    #[test]
    fn failed_clone_cleans_up_and_reports_the_cause() {
        let disks = CopyFixture::new();
        fs::write(disks.disk(0), vec![0; 1 << 20]).unwrap();
        let failed = disks.copy();
        assert!(matches!(&failed, Err(StorageError::Refused(_))), "{failed:?}");
        assert!(!disks.disk(1).parent().unwrap().exists());
        fs::remove_dir_all(disks.disk(0).parent().unwrap()).unwrap();
        let text = disks.copy().unwrap_err().to_string();
        assert!(text.contains("no longer on this host"), "{text}");
    }

    #[test]
    fn a_copy_waits_for_a_disk_that_its_source_does_not_have_yet() {
        let disks = CopyFixture::new();
        fs::remove_file(disks.disk(0)).unwrap();
        assert!(matches!(disks.copy(), Err(StorageError::Unavailable(_))));
        assert!(!disks.disk(1).exists(), "an empty disk would be mistaken for a finished clone");
    }

    #[test]
    fn a_disk_that_does_not_fit_is_refused_before_it_fills_the_file_system() {
        let disks = CopyFixture::new();
        let [source, vm] = &disks.vms;
        let copies = disks.copier.vms.copies(vm, source.id, &disks.copier.images).unwrap();
        assert_eq!(check_free_space(&copies, ByteCount::ZERO), Ok(()));
        let text = check_free_space(&copies, ByteCount(1 << 60)).unwrap_err().to_string();
        assert!(text.starts_with("not enough disk space") && text.ends_with(" left"), "{text}");
    }

    #[test]
    fn replication_copy_is_removed_while_vm_is_held() {
        let disks = CopyFixture::new();
        let (copier, vm) = (&disks.copier, &disks.vms[0]);
        let point_in_time =
            copier.take_replication_copy(vm, None, Clock::start(), &CancellationToken::new());
        assert_eq!(point_in_time.unwrap().unwrap().files.len(), 1);
        let _migration = copier.hold(vm.id);
        copier.remove_replication_copy(vm.id);
        assert_eq!(copier.vms.left_outgoing(), []);
    }

    fn qemu_io(path: &Path, commands: &[&str]) -> bool {
        let commands = commands.iter().flat_map(|command| ["-c", command]);
        Command::new("qemu-io").args(commands).arg(path).output().unwrap().status.success()
    }

    #[test]
    fn patch_has_only_the_changes_including_discards() {
        let disks = CopyFixture::new();
        let take = |parent| {
            let (vm, token) = (&disks.vms[0], CancellationToken::new());
            disks.copier.take_replication_copy(vm, parent, Clock::start(), &token).unwrap().unwrap()
        };
        let first = take(None);
        fs::create_dir(disks.disk(1).parent().unwrap()).unwrap();
        fs::rename(&first.files[0].1, disks.disk(1)).unwrap();
        assert!(qemu_io(&disks.disk(0), &["discard 0 64k"]));
        // This update never reaches the replica.
        take(Some(first.point));
        assert!(qemu_io(&disks.disk(0), &["write -P 9 200k 1k"]));
        let update = take(Some(first.point));
        assert_eq!(update.parent, Some(first.point));
        assert!(fs::metadata(&update.files[0].1).unwrap().len() < 512 << 10);
        qemu_img::apply_patch(&update.files[0].1, &disks.disk(1)).unwrap();
        let mut expected = vec![7; 1 << 20];
        expected[..64 << 10].fill(0);
        expected[200 << 10..201 << 10].fill(9);
        assert!(disks.content() == expected);
        // A killed writer leaves the bitmaps inconsistent.
        let crash = || assert!(!qemu_io(&disks.disk(0), &["write 0 1k", "flush", "sigraise 9"]));
        crash();
        assert_eq!(take(Some(update.point)).parent, None);
        crash();
        qemu_img::grow(&disks.disk(0), ByteCount::mib(2)).unwrap();
    }

    #[test]
    fn start_interrupts_a_capture_whose_reader_is_idle() {
        use capture::{CaptureError, Tracking};
        use novacron_repository::DiskSource as _;

        let disks = CopyFixture::new();
        let (copier, vm, token) = (&disks.copier, &disks.vms[0], CancellationToken::new());
        let claim = copier.claims.copy(vm.id, &token).unwrap();
        let point = novacron_protocol::ObjectId::from_uuid(uuid::Uuid::nil());
        let tracked = copier.track(vm, &Tracking { consumer: "a".to_owned(), parent: None }, point);
        let tokens = [CancellationToken::new(), token];
        let capture = copier.serve(claim, point, tracked.unwrap(), tokens).unwrap();
        let mut sector = [0; 512];
        capture.disks[0].read_at(512, &mut sector).unwrap();
        assert_eq!(sector, [7; 512]);
        assert!(!qemu_io(&disks.disk(0), &["write 0 1k"]), "the capture locks the disk");
        let _start = copier.hold_to_start(vm.id).unwrap();
        assert!(qemu_io(&disks.disk(0), &["write 0 1k"]));
        capture.disks[0].read_at(512, &mut sector).unwrap_err();
        assert!(matches!(capture.check(), Err(CaptureError::Interrupted(_))));
    }

    #[test]
    fn replaced_disk_is_detected_even_if_older() {
        let disks = CopyFixture::new();
        let mut vm = disks.vms[0].clone();
        let mut second = vm.spec.disks[0].clone();
        second.name = "second".parse().unwrap();
        vm.spec.disks.push(second);
        let path = disks.disk(0).with_file_name("data-second.qcow2");
        let put = |written_at| {
            fs::write(&path, "a disk").unwrap();
            File::options().write(true).open(&path).unwrap().set_modified(written_at).unwrap();
            disks.copier.file_stamps(&vm).unwrap()
        };
        let since_1970 = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(days * 86_400);
        let before = put(since_1970(2));
        assert_eq!(disks.copier.file_stamps(&vm).unwrap(), before);
        assert_ne!(put(since_1970(1)), before);
    }

    #[test]
    fn start_waits_for_clone() {
        let disks = CopyFixture::new();
        let [source, _] = &disks.vms;
        disks.copier.hold_to_start(source.id).unwrap();
        let _claim = disks.copier.claims.clone_from(source.id).unwrap();
        let refused = disks.copier.hold_to_start(source.id);
        assert!(matches!(refused, Err(HypervisorError::Busy(_))));
        assert!(matches!(disks.copy(), Err(StorageError::Unavailable(_))), "one copy at a time");
    }
}
