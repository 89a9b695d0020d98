//! Stores disk replicas of other hosts' VMs.
//!
//! Each `<dir>/replicas/<vm>/` contains:
//!
//! - `whole`: the manifest, which lists the replica's files and its timestamp
//! - `<number>.disk.qcow2`: a committed disk; each version has a new number
//! - `new.disk.qcow2`: a disk that is received, verified and fsynced, but not committed
//! - `draft.disk.qcow2`: a disk that is being received
//! - `part.disk.qcow2`: data of an aborted transfer, which the next transfer reuses
//! - `<point>.patch.disk.qcow2`: committed changes that are not yet written to their disk
//!
//! The manifest is replaced atomically, so a crash leaves the old replica or the new one. Patches
//! are applied only after that, and again before the disks are used if applying was interrupted.
//!
//! On failover the replica is promoted: its files are moved into the VM's directory. The manifest
//! is removed last. After a crash, a remaining manifest lets an unfinished promotion continue. A
//! finished promotion leaves no manifest, so it cannot run again.

mod peer;
mod promotion;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};
use bytes::Bytes;
use novacron_daemon::Clock;
use novacron_protocol::encoding::record;
use novacron_protocol::limits::REPLICA_FILES_MAX;
use novacron_protocol::storage::missing::DiskIds;
use novacron_protocol::storage::replica::{
    ReplicaFile, ReplicaFileRole, ReplicaVersion, ReplicatedDisks, ReplicationSide,
};
use novacron_protocol::storage::trash::{TrashKind, TrashPart, derived_id};
use novacron_protocol::vm::{DiskOrigin, TargetState};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm};
use novacron_protocol::{
    ByteCount, ClusterId, Digest, Generation, HostId, Millis, Name, ObjectId, Timestamp, VmId,
};
use novacron_transport::{IncomingCall, SessionError};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use self::volumes::VOLUME;
use super::delta;
use crate::disk::{StorageError, StorageResult, qemu_img, require_space};
use crate::files::{self, make_dir};
use crate::storage::layout::{VmFiles, file_name};
use crate::{blocking, watched};

/// Stores replicas of the disks of other hosts' VMs, so that those VMs can fail over to this host.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaStore {
    files: VmFiles,
    clock: Clock,
    state: Arc<Mutex<StoreState>>,
    timestamps: Arc<watch::Sender<ReplicaTimes>>,
}

/// Each VM's replica, or `None` if it has no complete one. VMs on unmounted storage are omitted.
pub(crate) type ReplicaTimes = BTreeMap<VmId, Option<StoredReplica>>;

/// A complete replica on this host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredReplica {
    pub(crate) at: Timestamp,
    /// `None` for a replica of release 0.2.0.
    pub(crate) disks: Option<ReplicatedDisks>,
}

/// A host that sends a replica. A peer cluster chooses the ids of its hosts, so an id alone does not
/// identify one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplicaSource {
    Local(HostId),
    Peer(ClusterId, HostId),
}

/// In-memory state of the disk replicas stored on this host. Never hold its mutex during I/O: the
/// agent's event loop also takes the mutex and must not block.
#[derive(Debug, Default)]
struct StoreState {
    /// The VMs whose disk replicas this host must store. Each maps to the host that is allowed to
    /// send the disks, if any.
    wanted: BTreeMap<VmId, Option<ReplicaSource>>,
    /// The VMs in `wanted` that belong to a peer cluster, with their disks and virtual sizes.
    peer_disks: BTreeMap<VmId, Vec<(ReplicaFile, ByteCount)>>,
    /// VMs that are failing over to this host. Their disk replicas must be kept, because the VMs
    /// will start from them.
    promoting: BTreeSet<VmId>,
    /// The VMs in `wanted` whose disk replicas must be kept in the trash, with their projects.
    retaining: BTreeMap<VmId, Option<Name>>,
    /// VMs whose replica files are locked.
    busy: BTreeSet<VmId>,
    /// VMs for which this host has checked its storage for a disk replica. Any other VM may still
    /// have a replica, for example on a file system that is not mounted.
    loaded: BTreeSet<VmId>,
    manifests: BTreeMap<VmId, ReplicaManifest>,
    /// VMs whose replicas lack files, for example because a failover was interrupted while moving
    /// them.
    incomplete: BTreeSet<VmId>,
    /// The pairs of the disks of each synchronous replica, unless it is being connected again.
    pairs: BTreeMap<VmId, Vec<ObjectId>>,
    /// Whether a replica that is no longer needed is waiting to be removed.
    must_clear: bool,
}

#[derive(Debug, Clone, Encode, Decode)]
struct ReplicaManifest {
    /// When the disks were copied, by the clock of the host that sent the replica.
    at: Timestamp,
    /// When the replica was committed, by this host's clock.
    received_at: Timestamp,
    /// Identifies the content, so that the sender can find the matching dirty bitmaps.
    point: ObjectId,
    /// The files of this disk replica. Each is paired with its version number, which is the prefix
    /// of its file name.
    files: Vec<(ReplicaFile, u64)>,
    disk_ids: DiskIds,
    disks: Option<ReplicatedDisks>,
}

/// Exclusive access to one VM's replica files.
#[derive(Debug)]
struct ReplicaLock {
    store: ReplicaStore,
    vm: VmId,
}

const MANIFEST: &str = "whole";
const MANIFEST_FORMAT: u16 = 2;
const NEW: &str = "new";
const DRAFT: &str = "draft";
const PART: &str = "part";
/// Maximum received chunks queued for the disk writer.
const PIECES_MAX: usize = 16;
/// Error message for a sender that is not authorized to replicate the VM to this host.
const UNEXPECTED: &str = "no replica of this VM is expected from this host";
/// While receiving a disk replica, this host checks at this interval that the control plane still
/// authorizes the sender.
const EXPECTED_POLL: Duration = Duration::from_secs(1);
/// Interval between attempts to load replicas whose storage was not mounted.
const MOUNT_POLL: Duration = Duration::from_secs(5);

impl ReplicaStore {
    /// Opens the store and loads the metadata of the disk replicas already on this host.
    pub(crate) fn open(files: VmFiles, clock: Clock) -> Self {
        let store = Self { files, clock, state: Arc::default(), timestamps: Arc::default() };
        for vm in store.files.replicated() {
            store.try_load(vm);
        }
        store
    }

    /// Periodically retries loading the disk replicas that could not be read because their file
    /// system was not mounted. Also retries setting replicas aside.
    pub(crate) async fn monitor_mounts(self) {
        loop {
            sleep(MOUNT_POLL).await;
            if !self.state.lock().unloaded().is_empty() {
                let store = self.clone();
                blocking::run(move || store.load_pending()).await;
            }
            if !self.state.lock().retaining.is_empty() {
                let store = self.clone();
                blocking::run(move || store.retain_pending()).await;
            }
            if std::mem::take(&mut self.state.lock().must_clear) {
                let store = self.clone();
                blocking::run(move || store.clear()).await;
            }
        }
    }

    /// Returns a watch channel that holds, for each VM, the time at which its stored disk replica
    /// was taken.
    pub(crate) fn watch(&self) -> watch::Receiver<ReplicaTimes> {
        self.timestamps.subscribe()
    }

    /// Applies the desired state `set` from the control plane. Deletes the disk replicas that this
    /// host no longer needs to store.
    pub(crate) fn handle_desired(&self, set: &DesiredSet) {
        if set.generation == Generation(0) {
            // Generation 0 means that this host's desired state is unknown: it was never received,
            // or the saved copy was lost. Any disk replica may still be needed, so delete none.
            return;
        }
        let wanted = set.replicas.iter().filter_map(|replica| match replica.side {
            ReplicationSide::Receiver { from } => {
                Some((replica.vm, from.map(ReplicaSource::Local)))
            }
            ReplicationSide::PeerReceiver { cluster, from, .. } => {
                Some((replica.vm, from.map(|host| ReplicaSource::Peer(cluster, host))))
            }
            ReplicationSide::Retain(_) => Some((replica.vm, None)),
            ReplicationSide::Sender { .. } | ReplicationSide::PeerSender { .. } => None,
        });
        let wanted: BTreeMap<VmId, Option<ReplicaSource>> = wanted.collect();
        let is_promoted =
            |vm: &&DesiredVm| vm.origin == DiskOrigin::Replica && vm.target != TargetState::Absent;
        let promoting = set.vms.iter().filter(is_promoted).map(|vm| vm.id).collect();
        let mut state = self.state.lock();
        (state.wanted, state.promoting) = (wanted, promoting);
        let retaining = set.replicas.iter().filter_map(|it| match &it.side {
            ReplicationSide::Retain(project) => Some((it.vm, project.clone())),
            _ => None,
        });
        state.retaining = retaining.collect();
        let peer_disks = set.replicas.iter().filter_map(|it| match &it.side {
            ReplicationSide::PeerReceiver { disks, .. } => Some((it.vm, disks.clone())),
            _ => None,
        });
        state.peer_disks = peer_disks.collect();
        state.forget_gone();
        self.notify(&state);
        drop(state);
        let store = self.clone();
        blocking::detach(move || {
            store.load_pending();
            store.retain_pending();
            store.clear();
        });
    }

    fn load_pending(&self) {
        let unloaded = self.state.lock().unloaded();
        for vm in unloaded {
            if let Some(_lock) = self.try_lock(vm, |state| !state.loaded.contains(&vm)) {
                self.try_load(vm);
            }
        }
    }

    fn try_load(&self, vm: VmId) {
        if let Err(error) = self.load(vm) {
            tracing::debug!(%vm, %error, "cannot read replica yet");
        }
    }

    /// Loads the manifest (file list and timestamp) of the VM's disk replica, unless it is already
    /// loaded. The caller must have exclusive access to the replica's files.
    fn load(&self, vm: VmId) -> StorageResult<()> {
        if self.state.lock().loaded.contains(&vm) {
            return Ok(());
        }
        let manifest = read(&self.files, vm)?;
        let is_complete =
            manifest.as_ref().map(|manifest| is_complete(&self.files, vm, manifest)).transpose()?;
        manifest.iter().for_each(|manifest| self.note_pairs(vm, manifest));
        let mut state = self.state.lock();
        state.loaded.insert(vm);
        state.manifests.extend(manifest.map(|manifest| (vm, manifest)));
        if is_complete == Some(false) {
            state.incomplete.insert(vm);
        }
        self.notify(&state);
        Ok(())
    }

    fn manifest(&self, vm: VmId) -> StorageResult<Option<ReplicaManifest>> {
        self.load(vm)?;
        Ok(self.state.lock().manifests.get(&vm).cloned())
    }

    fn notify(&self, state: &StoreState) {
        watched::publish(&self.timestamps, state.timestamps());
    }

    /// Trashes the disk replicas that this host no longer needs. A replica that is locked by a
    /// running transfer is deleted later, when that transfer ends.
    fn clear(&self) {
        for vm in self.files.replicated() {
            let Some(lock) = self.try_lock(vm, |state| !state.needs(vm)) else { continue };
            if let Err(error) = self.move_to_trash(&lock, None, false) {
                tracing::warn!(%vm, %error, "cannot remove unneeded replica");
                self.state.lock().must_clear = matches!(error, StorageError::Unavailable(_));
            }
        }
    }

    /// Sets disk replicas aside as requested by the control plane. Skips a replica from
    /// which its VM is about to start.
    fn retain_pending(&self) {
        let retaining = self.state.lock().retaining.clone();
        for (vm, project) in retaining {
            let is_due = |state: &StoreState| {
                state.retaining.contains_key(&vm) && !state.promoting.contains(&vm)
            };
            let Some(lock) = self.try_lock(vm, is_due) else { continue };
            if let Err(error) = self.move_to_trash(&lock, project, true) {
                tracing::warn!(%vm, %error, "cannot set replica aside");
            }
        }
    }

    /// Moves the remaining committed files of a replica to the trash, then removes the replica.
    fn move_to_trash(
        &self,
        lock: &ReplicaLock,
        project: Option<Name>,
        is_kept: bool,
    ) -> StorageResult<()> {
        if self.is_relied_on(lock.vm) {
            return Err(StorageError::Unavailable("the VM runs from its replica".to_owned()));
        }
        let save = || {
            self.apply_patches(lock.vm)?;
            let Some(manifest) = self.manifest(lock.vm)? else { return Ok(()) };
            let is_kept = self.isolate_volumes(lock.vm, &manifest)? || is_kept;
            // The disks have become the VM's, and the firmware state alone is of no use.
            if manifest.volumes().next().is_some() && self.files.replica_disks(lock.vm).is_empty() {
                return Ok(());
            }
            // Two hosts can have replicas at the same point.
            let id = derived_id(manifest.point.as_uuid(), &manifest.received_at.0.to_le_bytes());
            let mut part = TrashPart::new(ObjectId::from_uuid(id), TrashKind::Replica);
            part.disk_ids.clone_from(&manifest.disk_ids);
            let files =
                manifest.files.iter().map(|(file, number)| (file.clone(), numbered(*number, file)));
            self.files.trash_replica(lock.vm, TrashPart { project, is_kept, ..part }, files)
        };
        match save() {
            // The replica's pool may have been deleted.
            Err(StorageError::Refused(error)) if !is_kept => {
                tracing::warn!(vm = %lock.vm, error, "deleting a replica that cannot move to the trash");
            }
            saved => saved?,
        }
        self.remove(lock).map_err(disk)?;
        self.files.remove_replica_disks(lock.vm, |_| true)
    }

    fn remove(&self, ReplicaLock { vm, .. }: &ReplicaLock) -> io::Result<()> {
        // A disk replica is valid only while its manifest file exists. Remove that file first, so
        // that a partly deleted replica is never used.
        for dir in self.files.replica_dirs(*vm) {
            files::remove(&dir.join(MANIFEST))?;
        }
        let mut state = self.state.lock();
        state.manifests.remove(vm);
        state.pairs.remove(vm);
        state.incomplete.remove(vm);
        state.forget_gone();
        self.notify(&state);
        drop(state);
        self.files.replica_dirs(*vm).iter().try_for_each(|dir| files::remove_all(dir))
    }

    /// Handles a replication RPC from the agent of `host`.
    pub(crate) async fn handle(
        &self,
        host: ReplicaSource,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let mut request = call.request().clone();
        let vm = match request {
            CallRequest::Replica { vm, .. }
            | CallRequest::ReplicaBase { vm, .. }
            | CallRequest::ReplicaFile { vm, .. }
            | CallRequest::CommitReplica { vm, .. } => vm,
            CallRequest::ConnectReplica(ref it) if matches!(host, ReplicaSource::Local(_)) => it.vm,
            _ => {
                let text = "not a replication request".to_owned();
                return call.respond(&CallResponse::Rejected(CallRejection::Rejected(text))).await;
            }
        };
        let lock = match self.lock_for_host(host, vm) {
            Ok(lock) => lock,
            Err(rejection) => return call.respond(&CallResponse::Rejected(rejection)).await,
        };
        if matches!(host, ReplicaSource::Peer(..))
            && let Err(error) = self.confine(vm, &mut request)
        {
            drop(lock);
            let rejection = CallRejection::Rejected(error.to_string());
            return call.respond(&CallResponse::Rejected(rejection)).await;
        }
        let store = self.clone();
        let result = match request {
            CallRequest::ReplicaBase { file, is_patch, len, .. } => {
                let signed =
                    blocking::run(move || store.sign((host, vm), &file, is_patch, len)).await;
                match signed {
                    Ok(signature) => {
                        let response =
                            CallResponse::DeltaSignature { signature_len: signature.len() as u64 };
                        drop(lock);
                        return call.respond_with_bytes(&response, signature.into()).await;
                    }
                    Err(error) => Err(error),
                }
            }
            CallRequest::ReplicaFile { file, is_patch, len, digest, .. } => {
                let (bytes_tx, bytes_rx) = mpsc::channel(PIECES_MAX);
                let written = blocking::run(move || {
                    store.write((host, vm), &file, is_patch, (len, digest), bytes_rx)
                });
                let fed = async {
                    // Stream errors can be ignored here, because a truncated file fails digest
                    // verification.
                    let fed = async {
                        while let Ok(Some(bytes)) = call.body().chunk().await {
                            if bytes_tx.send(bytes).await.is_err() {
                                break;
                            }
                        }
                    };
                    tokio::select! {
                        () = fed => {}
                        () = self.unexpected(host, vm) => {}
                    }
                    drop(bytes_tx);
                };
                tokio::join!(written, fed).0.map(|()| CallResponse::Done)
            }
            CallRequest::CommitReplica { at, files, version, disk_ids, disks, .. } => {
                blocking::run(move || {
                    store.publish(vm, at, &files, (version, disk_ids, Some(disks)))
                })
                .await
                .map(|()| CallResponse::Done)
            }
            CallRequest::ConnectReplica(request) => {
                blocking::run(move || store.connect(&request)).await.map(CallResponse::ReplicaPorts)
            }
            CallRequest::Replica { current, .. } => {
                blocking::run(move || store.begin(vm, &current)).await
            }
            _ => Err(StorageError::Refused("not a replication request".to_owned())),
        };
        drop(lock);
        if !self.state.lock().needs(vm) {
            let store = self.clone();
            blocking::detach(move || store.clear());
        }
        let response = result.unwrap_or_else(|error| {
            CallResponse::Rejected(match error {
                StorageError::Unavailable(text) => CallRejection::Unavailable(text),
                StorageError::Refused(text) => CallRejection::Rejected(text),
            })
        });
        call.respond(&response).await
    }

    fn lock_for_host(&self, host: ReplicaSource, vm: VmId) -> Result<ReplicaLock, CallRejection> {
        if !self.expects(host, vm) {
            return Err(CallRejection::NotFound(UNEXPECTED.to_owned()));
        }
        let busy =
            || CallRejection::Unavailable("the previous transfer has not ended yet".to_owned());
        self.try_lock(vm, |_| true).ok_or_else(busy)
    }

    /// Whether `host` is allowed to replicate the disks of `vm` to this host.
    ///
    /// A running transfer checks this periodically and aborts once it is false. The transfer holds
    /// a lock on the replica's files, so letting it continue would block a failover of the VM.
    fn expects(&self, host: ReplicaSource, vm: VmId) -> bool {
        self.state.lock().wanted.get(&vm) == Some(&Some(host))
    }

    /// Waits until `host` loses its permission to replicate the disks of `vm` to this host.
    ///
    /// Polls on a timer. Checking only when data arrives would be too slow, because a mostly
    /// unchanged disk can produce no data for minutes.
    async fn unexpected(&self, host: ReplicaSource, vm: VmId) {
        while self.expects(host, vm) {
            sleep(EXPECTED_POLL).await;
        }
    }

    /// Tries to lock the files of the VM's disk replica. Returns `None` if they are already locked
    /// or `condition` returns false.
    fn try_lock(
        &self,
        vm: VmId,
        condition: impl FnOnce(&StoreState) -> bool,
    ) -> Option<ReplicaLock> {
        let mut state = self.state.lock();
        let is_free = condition(&state) && state.busy.insert(vm);
        is_free.then(|| ReplicaLock { store: self.clone(), vm })
    }

    /// Prepares to receive a new version of the VM's disk replica. Files from an earlier, aborted
    /// transfer are kept so that their data need not be sent again. The response holds the age of
    /// the version stored so far, if that is a copy of the `current` disks.
    fn begin(&self, vm: VmId, current: &ReplicatedDisks) -> StorageResult<CallResponse> {
        self.record_gap(vm, current)?;
        VmFiles::encrypt_existing(vm, &self.files.replica_dirs(vm));
        for dir in self.files.replica_dirs(vm) {
            for prefix in [DRAFT, NEW] {
                for (path, name) in named(&dir, prefix) {
                    fs::rename(path, dir.join(format!("{PART}.{name}"))).map_err(disk)?;
                }
            }
        }
        // If one of the disk replica's files is missing, report that there is no replica. The VM's
        // host then sends a new one immediately.
        let manifest = self
            .manifest(vm)?
            .filter(|manifest| is_complete(&self.files, vm, manifest) == Ok(true));
        // A replica that cannot be patched is replaced as a whole.
        let point = manifest.as_ref().map(|it| it.point).filter(|_| self.apply_patches(vm).is_ok());
        let same = manifest.as_ref().filter(|it| it.disks.as_ref() == Some(current));
        let age = same.and_then(|manifest| manifest.age(self.clock.timestamp()));
        Ok(CallResponse::Replica {
            age,
            point,
            disk_ids: manifest.map(|it| it.disk_ids).unwrap_or_default(),
        })
    }

    /// Durably records what the replica lacks of the `current` disks. This host's desired state does
    /// not tell of a local restore, or of an edit while the host is cut off from the control plane.
    fn record_gap(&self, vm: VmId, current: &ReplicatedDisks) -> StorageResult<()> {
        let Some(mut manifest) = self.manifest(vm)? else { return Ok(()) };
        let Some(disks) = &mut manifest.disks else { return Ok(()) };
        let gap = disks.gap_to(current);
        if std::mem::replace(&mut disks.known_gap, gap) != gap {
            self.write_manifest(vm, &manifest).map_err(disk)?;
            let mut state = self.state.lock();
            state.manifests.insert(vm, manifest);
            self.notify(&state);
        }
        Ok(())
    }

    fn sign(
        &self,
        (host, vm): (ReplicaSource, VmId),
        file: &ReplicaFile,
        is_patch: bool,
        len: ByteCount,
    ) -> StorageResult<Vec<u8>> {
        let base = self.base(vm, file, is_patch)?;
        let signed = delta::sign(base.as_deref(), len, || self.expects(host, vm));
        signed.map_err(disk)
    }

    /// Returns the local file against which a new version of `file` is delta-encoded: the committed
    /// version, or else the data of an aborted transfer.
    fn base(&self, vm: VmId, file: &ReplicaFile, is_patch: bool) -> StorageResult<Option<PathBuf>> {
        let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
        let number = self.manifest(vm)?.and_then(|manifest| manifest.number(file));
        let path = match number.filter(|_| !is_patch) {
            Some(number) => dir.join(numbered(number, file)),
            None => dir.join(format!("{PART}.{}", sent_name(file, is_patch))),
        };
        Ok(path.exists().then_some(path))
    }

    fn write(
        &self,
        (host, vm): (ReplicaSource, VmId),
        file: &ReplicaFile,
        is_patch: bool,
        (len, digest): (ByteCount, Digest),
        mut bytes_rx: mpsc::Receiver<Bytes>,
    ) -> StorageResult<()> {
        let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
        make_dir(&dir).map_err(disk)?;
        // Applying a patch can grow the disk by the size of the patch.
        require_space(&dir, ByteCount(len.0.saturating_mul(if is_patch { 2 } else { 1 })))?;
        let (base, name) = (self.base(vm, file, is_patch)?, sent_name(file, is_patch));
        let temp_path = dir.join(format!("{DRAFT}.{name}"));
        let options = File::options().write(true).create(true).truncate(true).mode(0o600).clone();
        let mut written = options.open(&temp_path).map_err(disk)?;
        let next = || bytes_rx.blocking_recv();
        let is_wanted = || self.expects(host, vm);
        let decoded = delta::decode(base.as_deref(), (len, digest), &mut written, next, is_wanted);
        decoded.map_err(|error| {
            StorageError::Unavailable(format!("cannot receive {name}: {error}"))
        })?;
        self.check_received((host, vm), &file.role, &temp_path)?;
        written.sync_all().map_err(disk)?;
        let new = dir.join(format!("{NEW}.{name}"));
        files::rename_durably(&temp_path, &new).map_err(disk)
    }

    /// Makes the received `files` the current version of the VM's disk replica. `at` is the time at
    /// which the VM's disks had this content.
    fn publish(
        &self,
        vm: VmId,
        at: Timestamp,
        files: &[ReplicaFile],
        (version, disk_ids, disks): (ReplicaVersion, DiskIds, Option<ReplicatedDisks>),
    ) -> StorageResult<()> {
        let ReplicaVersion { point, parent } = version;
        let unique: BTreeSet<&ReplicaFile> = files.iter().collect();
        if files.is_empty()
            || files.len().max(disk_ids.0.len()) > REPLICA_FILES_MAX
            || disks.as_ref().is_some_and(|it| it.hashes.len() > REPLICA_FILES_MAX)
            || unique.len() < files.len()
        {
            return Err(StorageError::Refused("invalid list of replica files".to_owned()));
        }
        let before = self.manifest(vm)?;
        if parent.is_some() && parent != before.as_ref().map(|manifest| manifest.point) {
            let text = "the update is for another version of the replica";
            return Err(StorageError::Refused(text.to_owned()));
        }
        let next = before.as_ref().map_or(1, |manifest| manifest.last_number() + 1);
        let mut numbers = Vec::new();
        for file in files {
            if self.files.is_volume(file) {
                self.check_in_sync(vm, file)?;
                numbers.push((file.clone(), VOLUME));
                continue;
            }
            let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
            let new = dir.join(format!("{NEW}.{}", file_name(&file.role)));
            if new.exists() {
                let path = dir.join(numbered(next, file));
                files::rename_durably(&new, &path).map_err(disk)?;
                numbers.push((file.clone(), next));
                continue;
            }
            let number = before.as_ref().and_then(|manifest| manifest.number(file));
            let number = number.filter(|number| dir.join(numbered(*number, file)).exists());
            let missing = || StorageError::Refused(format!("{} is missing", file_name(&file.role)));
            numbers.push((file.clone(), number.ok_or_else(missing)?));
            let patch = |prefix: &str| dir.join(format!("{prefix}.{}", sent_name(file, true)));
            if parent.is_some_and(|parent| parent != point) && file.role.is_disk() {
                qemu_img::check_base(&patch(NEW))?;
                files::rename_durably(&patch(NEW), &patch(&point.to_string())).map_err(disk)?;
            }
        }
        let manifest = ReplicaManifest {
            at,
            received_at: self.clock.timestamp(),
            point,
            files: numbers,
            disk_ids,
            disks,
        };
        self.write_manifest(vm, &manifest).map_err(disk)?;
        self.note_pairs(vm, &manifest);
        let mut state = self.state.lock();
        state.manifests.insert(vm, manifest.clone());
        state.incomplete.remove(&vm);
        self.notify(&state);
        drop(state);
        self.apply_patches(vm)?;
        self.remove_others(vm, &manifest);
        self.tidy_volumes(vm, &manifest)
    }

    /// Writes the committed patches of the VM's replica to its disks, and deletes them.
    fn apply_patches(&self, vm: VmId) -> StorageResult<()> {
        let Some(manifest) = self.manifest(vm)? else { return Ok(()) };
        for (file, number) in manifest.files.iter().filter(|(_, number)| *number != VOLUME) {
            let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
            let patch = dir.join(format!("{}.{}", manifest.point, sent_name(file, true)));
            let target = dir.join(numbered(*number, file));
            if patch.try_exists().map_err(disk)? && target.try_exists().map_err(disk)? {
                qemu_img::apply_patch(&patch, &target).map_err(|error| {
                    StorageError::Unavailable(format!("cannot update the replica: {error}"))
                })?;
                files::remove(&patch).map_err(disk)?;
            }
        }
        Ok(())
    }

    fn write_manifest(&self, vm: VmId, manifest: &ReplicaManifest) -> io::Result<()> {
        let dir = self.files.replica_dir(vm, None).map_err(io::Error::other)?;
        make_dir(&dir)?;
        let bytes = record::encode(MANIFEST_FORMAT, manifest).map_err(io::Error::other)?;
        files::replace(&dir.join(MANIFEST), &bytes, files::Fsync::Yes)
    }

    /// Deletes the files of the VM's disk replica that `manifest` does not list, such as older
    /// versions. Errors are ignored, because a leftover file only wastes space.
    fn remove_others(&self, vm: VmId, manifest: &ReplicaManifest) {
        let names: Vec<String> =
            manifest.files.iter().map(|(file, number)| numbered(*number, file)).collect();
        let is_other = |path: &PathBuf| {
            let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
            name != MANIFEST && !names.iter().any(|its| its == name)
        };
        let dirs = self.files.replica_dirs(vm);
        let entries = dirs.iter().flat_map(|dir| fs::read_dir(dir).into_iter().flatten().flatten());
        for path in entries.map(|entry| entry.path()).filter(is_other) {
            let _ = files::remove(&path);
        }
    }
}

impl StoreState {
    fn timestamps(&self) -> ReplicaTimes {
        // Keep reporting a replica that is partly set aside. Otherwise the control plane
        // would consider that work finished, and the remaining files would be deleted.
        let at = |vm| {
            self.manifests
                .get(vm)
                .filter(|_| !self.incomplete.contains(vm) || self.retaining.contains_key(vm))
                .map(|it| StoredReplica { at: it.at, disks: it.disks.clone() })
        };
        self.loaded.iter().map(|vm| (*vm, at(vm))).collect()
    }

    /// Returns the VMs for which this host must store a disk replica, but has not yet checked its
    /// storage for an existing one.
    fn unloaded(&self) -> Vec<VmId> {
        self.wanted.keys().filter(|vm| !self.loaded.contains(vm)).copied().collect()
    }

    /// Stops tracking VMs for which this host neither has a disk replica nor must store one.
    fn forget_gone(&mut self) {
        let Self { loaded, manifests: manifest, wanted, .. } = self;
        loaded.retain(|vm| manifest.contains_key(vm) || wanted.contains_key(vm));
    }

    fn needs(&self, vm: VmId) -> bool {
        self.wanted.contains_key(&vm) || self.promoting.contains(&vm)
    }
}

impl ReplicaManifest {
    /// Whether the replica has `file`, and not an earlier disk of `vm` with the same name.
    fn has_current(&self, vm: &DesiredVm, file: &ReplicaFile) -> bool {
        self.number(file).is_some()
            && match &file.role {
                ReplicaFileRole::Data(name) => vm.disk_ids.is_same_disk(&self.disk_ids, name),
                _ => true,
            }
    }

    fn number(&self, file: &ReplicaFile) -> Option<u64> {
        self.files.iter().find(|(its, _)| its == file).map(|(_, number)| *number)
    }

    /// Returns the time since the replica was committed, or `None` if the clock has gone backwards.
    fn age(&self, now: Timestamp) -> Option<Millis> {
        (self.received_at <= now).then(|| now - self.received_at)
    }

    fn last_number(&self) -> u64 {
        self.files.iter().map(|(_, number)| *number).max().unwrap_or(0)
    }
}

impl Drop for ReplicaLock {
    fn drop(&mut self) {
        self.store.state.lock().busy.remove(&self.vm);
    }
}

/// Reads the manifest of a VM's replica. A corrupt manifest counts as missing, so that a new
/// replica is sent.
fn read(files: &VmFiles, vm: VmId) -> StorageResult<Option<ReplicaManifest>> {
    match fs::read(files.replica_dir(vm, None)?.join(MANIFEST)) {
        Ok(bytes) => Ok(record::decode(MANIFEST_FORMAT, &bytes).ok().or_else(|| {
            // Release 0.2.0 wrote format 1.
            let (at, received_at, point, files) = record::decode(1, &bytes).ok()?;
            Some(ReplicaManifest {
                at,
                received_at,
                point,
                files,
                disk_ids: DiskIds::default(),
                disks: None,
            })
        })),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(StorageError::Unavailable(format!("cannot read replica manifest: {error}")))
        }
    }
}

/// Whether all files listed in the manifest exist.
fn is_complete(files: &VmFiles, vm: VmId, manifest: &ReplicaManifest) -> StorageResult<bool> {
    for (file, number) in &manifest.files {
        let exists = match *number {
            VOLUME => files.replica_disk(vm, file).and_then(|it| Ok(it.size()?.is_some())),
            _ => files
                .replica_dir(vm, file.pool.as_ref())
                .map(|it| it.join(numbered(*number, file)).exists()),
        };
        match exists {
            Ok(true) => {}
            Err(error @ StorageError::Unavailable(_)) => return Err(error),
            // The replica file is missing, or its storage pool may no longer be configured.
            Ok(false) | Err(StorageError::Refused(_)) => return Ok(false),
        }
    }
    Ok(true)
}

/// Returns the name of a file or its patch, without the prefix that tells its state.
fn sent_name(file: &ReplicaFile, is_patch: bool) -> String {
    format!("{}{}", if is_patch { "patch." } else { "" }, file_name(&file.role))
}

fn numbered(number: u64, file: &ReplicaFile) -> String {
    let name = file_name(&file.role);
    if number == VOLUME { name } else { format!("{number}.{name}") }
}

/// Files in `dir` whose names begin with `prefix`, each with the rest of its name.
fn named(dir: &Path, prefix: &str) -> Vec<(PathBuf, String)> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let named = entries.filter_map(|entry| {
        let name = entry.file_name();
        let rest = name.to_str()?.strip_prefix(prefix)?.strip_prefix('.')?.to_owned();
        Some((entry.path(), rest))
    });
    named.collect()
}

fn disk(error: io::Error) -> StorageError {
    StorageError::Refused(format!("cannot store replica: {error}"))
}

#[cfg(test)]
mod tests;
