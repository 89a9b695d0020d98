//! Stores disk replicas of other hosts' VMs.
//!
//! Each `<dir>/replicas/<vm>/` contains:
//!
//! - `whole`: the manifest, with the replica's files and timestamp
//! - `<number>.disk.qcow2`: a file of the replica; each version has a new number
//! - `new.disk.qcow2`: received, verified and fsynced, but not committed
//! - `draft.disk.qcow2`: being received
//! - `part.disk.qcow2`: data of an aborted transfer, which the next transfer reuses
//!
//! The manifest is replaced atomically, so a crash leaves the old replica or the new one. Promotion
//! renames the files into the VM's directory and removes the manifest last, so it resumes after a
//! crash but never repeats.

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
use novacron_protocol::storage::image::ImageFile;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole, ReplicationSide};
use novacron_protocol::vm::{DesiredSet, DesiredVm, DiskOrigin, TargetState};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{ByteCount, Digest, Generation, HostId, Millis, Timestamp, VmId};
use novacron_transport::{IncomingCall, SessionError};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::delta;
use crate::disk::{StorageError, StorageResult, free_in, qemu_img};
use crate::files::make_dir;
use crate::storage::images::ImageStore;
use crate::storage::layout::{VmFiles, file_name};
use crate::watched;
use crate::{blocking, files};

/// All replicas stored on this host.
#[derive(Debug, Clone)]
pub(crate) struct ReplicaStore {
    files: VmFiles,
    clock: Clock,
    state: Arc<Mutex<StoreState>>,
    timestamps: Arc<watch::Sender<ReplicaTimes>>,
}

/// The timestamp of each VM's replica, or `None` if it has no complete one. VMs on unmounted
/// storage are omitted.
pub(crate) type ReplicaTimes = BTreeMap<VmId, Option<Timestamp>>;

/// In-memory state of the replica store. Never hold its lock during I/O, because the event loop
/// takes the same lock.
#[derive(Debug, Default)]
struct StoreState {
    /// The host that may send replicas of each VM.
    wanted: BTreeMap<VmId, Option<HostId>>,
    /// VMs that failed over to this host and whose replicas must still be turned into their disks.
    promoting: BTreeSet<VmId>,
    /// VMs whose replica files are locked.
    busy: BTreeSet<VmId>,
    /// VMs whose replica manifests have been read. Replicas of other VMs may be on unmounted
    /// storage.
    loaded: BTreeSet<VmId>,
    manifests: BTreeMap<VmId, ReplicaManifest>,
    /// VMs whose replicas lack files, for example because a failover was interrupted while moving
    /// them.
    incomplete: BTreeSet<VmId>,
}

#[derive(Debug, Clone, Encode, Decode)]
struct ReplicaManifest {
    /// When the disks were copied, by the clock of the host that sent the replica.
    at: Timestamp,
    /// When the replica was committed, by this host's clock.
    received_at: Timestamp,
    /// The replica's files with their version numbers.
    files: Vec<(ReplicaFile, u64)>,
}

/// Exclusive access to one VM's replica files.
#[derive(Debug)]
struct ReplicaLock {
    store: ReplicaStore,
    vm: VmId,
}

const MANIFEST: &str = "whole";
const MANIFEST_FORMAT: u16 = 1;
const NEW: &str = "new";
const DRAFT: &str = "draft";
const PART: &str = "part";
/// Maximum received chunks queued for the disk writer.
const PIECES_MAX: usize = 16;
/// Error message for a sender that is not authorized to replicate the VM to this host.
const UNEXPECTED: &str = "no replica of this VM is expected from this host";
/// Interval for checking that the desired set still allows an incoming replica transfer.
const EXPECTED_POLL: Duration = Duration::from_secs(1);
/// Interval between attempts to load replicas whose storage was not mounted.
const MOUNT_POLL: Duration = Duration::from_secs(5);

impl ReplicaStore {
    /// Opens the store and loads the existing manifests.
    pub(crate) fn open(files: VmFiles, clock: Clock) -> Self {
        let store = Self { files, clock, state: Arc::default(), timestamps: Arc::default() };
        for vm in store.files.replicated() {
            store.try_load(vm);
        }
        store
    }

    /// Periodically loads replicas whose storage was not mounted earlier.
    pub(crate) async fn monitor_mounts(self) {
        loop {
            sleep(MOUNT_POLL).await;
            if !self.state.lock().unloaded().is_empty() {
                let store = self.clone();
                blocking::run(move || store.load_pending()).await;
            }
        }
    }

    /// Subscribes to the replicas' timestamps.
    pub(crate) fn watch(&self) -> watch::Receiver<ReplicaTimes> {
        self.timestamps.subscribe()
    }

    /// Keeps the replicas that `set` names and removes all others.
    pub(crate) fn handle_desired(&self, set: &DesiredSet) {
        if set.generation == Generation(0) {
            // This host has no desired set yet, or has lost its journal; keep all replicas.
            return;
        }
        let wanted = set.replicas.iter().filter_map(|replica| match replica.side {
            ReplicationSide::Receiver { from } => Some((replica.vm, from)),
            ReplicationSide::Sender { .. } => None,
        });
        let wanted: BTreeMap<VmId, Option<HostId>> = wanted.collect();
        let is_promoted =
            |vm: &&DesiredVm| vm.origin == DiskOrigin::Replica && vm.target != TargetState::Absent;
        let promoting = set.vms.iter().filter(is_promoted).map(|vm| vm.id).collect();
        let mut state = self.state.lock();
        (state.wanted, state.promoting) = (wanted, promoting);
        state.forget_gone();
        self.notify(&state);
        drop(state);
        let store = self.clone();
        blocking::detach(move || {
            store.load_pending();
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

    /// Loads the manifest of the VM's replica if needed. The caller must have exclusive access to
    /// the replica's files.
    fn load(&self, vm: VmId) -> StorageResult<()> {
        if self.state.lock().loaded.contains(&vm) {
            return Ok(());
        }
        let manifest = read(&self.files, vm)?;
        let is_complete =
            manifest.as_ref().map(|manifest| is_complete(&self.files, vm, manifest)).transpose()?;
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

    /// Removes unneeded replicas. Locked ones are skipped and cleaned up when their transfer ends.
    fn clear(&self) {
        for vm in self.files.replicated() {
            let Some(lock) = self.try_lock(vm, |state| !state.needs(vm)) else { continue };
            if let Err(error) = self.remove(&lock) {
                tracing::warn!(%vm, %error, "cannot remove unneeded replica");
            }
        }
    }

    fn remove(&self, ReplicaLock { vm, .. }: &ReplicaLock) -> io::Result<()> {
        // Remove the manifest first, so that leftover files never count as a replica.
        for dir in self.files.replica_dirs(*vm) {
            files::remove(&dir.join(MANIFEST))?;
        }
        let mut state = self.state.lock();
        state.manifests.remove(vm);
        state.incomplete.remove(vm);
        state.forget_gone();
        self.notify(&state);
        drop(state);
        self.files.replica_dirs(*vm).iter().try_for_each(|dir| files::remove_all(dir))
    }

    /// Handles a replication RPC from the agent of `host`.
    pub(crate) async fn handle(
        &self,
        host: HostId,
        mut call: IncomingCall,
    ) -> Result<(), SessionError> {
        let request = call.request().clone();
        let (CallRequest::Replica { vm }
        | CallRequest::ReplicaBase { vm, .. }
        | CallRequest::ReplicaFile { vm, .. }
        | CallRequest::CommitReplica { vm, .. }) = request
        else {
            let text = "not a replication request".to_owned();
            return call.respond(&CallResponse::Rejected(CallRejection::Rejected(text))).await;
        };
        let lock = match self.lock_for_host(host, vm) {
            Ok(lock) => lock,
            Err(rejection) => return call.respond(&CallResponse::Rejected(rejection)).await,
        };
        let store = self.clone();
        let result = match request {
            CallRequest::ReplicaBase { file, len, .. } => {
                let signed = blocking::run(move || store.sign((host, vm), &file, len)).await;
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
            CallRequest::ReplicaFile { file, len, digest, .. } => {
                let (bytes_tx, bytes_rx) = mpsc::channel(PIECES_MAX);
                let written =
                    blocking::run(move || store.write((host, vm), &file, (len, digest), bytes_rx));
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
            CallRequest::CommitReplica { at, files, .. } => {
                blocking::run(move || store.publish(vm, at, &files))
                    .await
                    .map(|()| CallResponse::Done)
            }
            _ => blocking::run(move || store.begin(vm)).await,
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

    fn lock_for_host(&self, host: HostId, vm: VmId) -> Result<ReplicaLock, CallRejection> {
        if !self.expects(host, vm) {
            return Err(CallRejection::NotFound(UNEXPECTED.to_owned()));
        }
        let busy =
            || CallRejection::Unavailable("the previous transfer has not ended yet".to_owned());
        self.try_lock(vm, |_| true).ok_or_else(busy)
    }

    /// Whether `host` may send replicas of `vm`. A running transfer checks this periodically and
    /// aborts if the permission is withdrawn. Otherwise the transfer would keep the replica locked
    /// and block a failover.
    fn expects(&self, host: HostId, vm: VmId) -> bool {
        self.state.lock().wanted.get(&vm) == Some(&Some(host))
    }

    /// Completes once `host` may no longer send replicas of `vm`. Checks on a timer instead of per
    /// received chunk, because chunks of a mostly unchanged disk can arrive minutes apart.
    async fn unexpected(&self, host: HostId, vm: VmId) {
        while self.expects(host, vm) {
            sleep(EXPECTED_POLL).await;
        }
    }

    /// Locks the replica of `vm` if it is unlocked and `condition` holds.
    fn try_lock(
        &self,
        vm: VmId,
        condition: impl FnOnce(&StoreState) -> bool,
    ) -> Option<ReplicaLock> {
        let mut state = self.state.lock();
        let is_free = condition(&state) && state.busy.insert(vm);
        is_free.then(|| ReplicaLock { store: self.clone(), vm })
    }

    /// Starts receiving a replica. Keeps the files of an aborted transfer so that their data can be
    /// reused, and returns the current replica's age.
    fn begin(&self, vm: VmId) -> StorageResult<CallResponse> {
        for dir in self.files.replica_dirs(vm) {
            for prefix in [DRAFT, NEW] {
                for (path, name) in named(&dir, prefix) {
                    fs::rename(path, dir.join(format!("{PART}.{name}"))).map_err(disk)?;
                }
            }
        }
        // Report a replica with a missing file as absent, so that it is replaced immediately.
        let manifest = self
            .manifest(vm)?
            .filter(|manifest| is_complete(&self.files, vm, manifest) == Ok(true));
        let age = manifest.and_then(|manifest| manifest.age(self.clock.timestamp()));
        Ok(CallResponse::Replica { age })
    }

    fn sign(
        &self,
        (host, vm): (HostId, VmId),
        file: &ReplicaFile,
        len: ByteCount,
    ) -> StorageResult<Vec<u8>> {
        let base = self.base(vm, file)?;
        let signed = delta::sign(base.as_deref(), len, || self.expects(host, vm));
        signed.map_err(disk)
    }

    /// Returns the local file against which a new version of `file` is delta-encoded: the committed
    /// version, or else the data of an aborted transfer.
    fn base(&self, vm: VmId, file: &ReplicaFile) -> StorageResult<Option<PathBuf>> {
        let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
        let number = self.manifest(vm)?.and_then(|manifest| manifest.number(file));
        let path = match number {
            Some(number) => dir.join(numbered(number, file)),
            None => dir.join(format!("{PART}.{}", file_name(&file.role))),
        };
        Ok(path.exists().then_some(path))
    }

    fn write(
        &self,
        (host, vm): (HostId, VmId),
        file: &ReplicaFile,
        (len, digest): (ByteCount, Digest),
        mut bytes_rx: mpsc::Receiver<Bytes>,
    ) -> StorageResult<()> {
        let dir = self.files.replica_dir(vm, file.pool.as_ref())?;
        make_dir(&dir).map_err(disk)?;
        let free = ByteCount(free_in(&dir).map_err(disk)?);
        if len > free {
            let text = format!(
                "not enough disk space: the replica needs {len}, but {} has {free} left",
                dir.display()
            );
            return Err(StorageError::Refused(text));
        }
        let (base, name) = (self.base(vm, file)?, file_name(&file.role));
        let temp_path = dir.join(format!("{DRAFT}.{name}"));
        let options = File::options().write(true).create(true).truncate(true).mode(0o600).clone();
        let mut written = options.open(&temp_path).map_err(disk)?;
        let next = || bytes_rx.blocking_recv();
        let is_wanted = || self.expects(host, vm);
        let decoded = delta::decode(base.as_deref(), (len, digest), &mut written, next, is_wanted);
        decoded.map_err(|error| {
            StorageError::Unavailable(format!("cannot receive {name}: {error}"))
        })?;
        written.sync_all().map_err(disk)?;
        let new = dir.join(format!("{NEW}.{name}"));
        files::rename_durably(&temp_path, &new).map_err(disk)
    }

    /// Commits `files` as the VM's replica.
    fn publish(&self, vm: VmId, at: Timestamp, files: &[ReplicaFile]) -> StorageResult<()> {
        let unique: BTreeSet<&ReplicaFile> = files.iter().collect();
        if files.is_empty() || files.len() > REPLICA_FILES_MAX || unique.len() < files.len() {
            return Err(StorageError::Refused("invalid list of replica files".to_owned()));
        }
        let before = self.manifest(vm)?;
        let next = before.as_ref().map_or(1, |manifest| manifest.last_number() + 1);
        let mut numbers = Vec::new();
        for file in files {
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
        }
        let manifest = ReplicaManifest { at, received_at: self.clock.timestamp(), files: numbers };
        self.write_manifest(vm, &manifest).map_err(disk)?;
        self.remove_others(vm, &manifest);
        let mut state = self.state.lock();
        state.manifests.insert(vm, manifest);
        state.incomplete.remove(&vm);
        self.notify(&state);
        Ok(())
    }

    fn write_manifest(&self, vm: VmId, manifest: &ReplicaManifest) -> io::Result<()> {
        let dir = self.files.replica_dir(vm, None).map_err(io::Error::other)?;
        make_dir(&dir)?;
        let bytes = record::encode(MANIFEST_FORMAT, manifest).map_err(io::Error::other)?;
        files::replace(&dir.join(MANIFEST), &bytes, files::Fsync::Yes)
    }

    /// Deletes files that the manifest does not list. A failure only wastes disk space.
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

    /// Turns the replica of `vm` into the VM's disks during a failover. Idempotent: a repeated call
    /// never overwrites the guest's later writes.
    pub(crate) fn promote(&self, vm: &DesiredVm, images: &ImageStore) -> StorageResult<()> {
        let targets = self.files.copied_files(vm)?;
        let busy = || StorageError::Unavailable("the VM's replica is in use".to_owned());
        let lock = self.try_lock(vm.id, |_| true).ok_or_else(busy)?;
        let Some(manifest) = self.manifest(vm.id)? else {
            let is_disk = |file: &ReplicaFile| file.role != ReplicaFileRole::Nvram;
            if targets.iter().any(|(file, path)| is_disk(file) && path.exists()) {
                return Ok(());
            }
            let text = "the VM's replica is no longer on this host";
            return Err(StorageError::Refused(text.to_owned()));
        };
        for (file, number) in &manifest.files {
            // Skip disks that were removed from the VM's spec.
            let Some((_, target)) = targets.iter().find(|(its, _)| its == file) else { continue };
            let dir = self.files.replica_dir(vm.id, file.pool.as_ref())?;
            let base = vm.boot_disk().filter(|_| file.role == ReplicaFileRole::Root);
            let base = base.map(|image| (image, images.path(image.digest)));
            move_into_place(&dir.join(numbered(*number, file)), target, base)?;
        }
        self.remove(&lock).map_err(disk)
    }
}

impl StoreState {
    fn timestamps(&self) -> ReplicaTimes {
        let at = |vm| {
            self.manifests
                .get(vm)
                .filter(|_| !self.incomplete.contains(vm))
                .map(|manifest| manifest.at)
        };
        self.loaded.iter().map(|vm| (*vm, at(vm))).collect()
    }

    /// Returns the VMs whose replicas are assigned to this host but not yet loaded from disk.
    fn unloaded(&self) -> Vec<VmId> {
        self.wanted.keys().filter(|vm| !self.loaded.contains(vm)).copied().collect()
    }

    /// Removes a VM from `loaded` if this host neither stores nor is assigned a replica of it.
    fn forget_gone(&mut self) {
        let Self { loaded, manifests: manifest, wanted, .. } = self;
        loaded.retain(|vm| manifest.contains_key(vm) || wanted.contains_key(vm));
    }

    fn needs(&self, vm: VmId) -> bool {
        self.wanted.contains_key(&vm) || self.promoting.contains(&vm)
    }
}

impl ReplicaManifest {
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

/// Moves a replica file into the VM's directory, unless that was already done.
fn move_into_place(
    from: &Path,
    to: &Path,
    base: Option<(&ImageFile, PathBuf)>,
) -> StorageResult<()> {
    match (from.exists(), to.exists()) {
        (false, true) => return Ok(()),
        (true, false) => {}
        (true, true) => {
            let text = format!("cannot promote replica: a file already exists at {}", to.display());
            return Err(StorageError::Refused(text));
        }
        (false, false) => {
            let text = format!("cannot promote replica: a file is missing: {}", from.display());
            return Err(StorageError::Refused(text));
        }
    }
    if let Some((image, base)) = base {
        qemu_img::set_backing_file(from, image, &base)?;
        File::open(from).and_then(|file| file.sync_all()).map_err(disk)?;
    }
    files::restrict_access(from);
    if let Some(dir) = to.parent() {
        make_dir(dir).map_err(disk)?;
    }
    files::rename_durably(from, to).map_err(disk)
}

/// Reads the manifest of a VM's replica. A corrupt manifest counts as missing, so that a new
/// replica is sent.
fn read(files: &VmFiles, vm: VmId) -> StorageResult<Option<ReplicaManifest>> {
    match fs::read(files.replica_dir(vm, None)?.join(MANIFEST)) {
        Ok(bytes) => Ok(record::decode(MANIFEST_FORMAT, &bytes).ok()),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => {
            Err(StorageError::Unavailable(format!("cannot read replica manifest: {error}")))
        }
    }
}

/// Whether all files listed in the manifest exist.
fn is_complete(files: &VmFiles, vm: VmId, manifest: &ReplicaManifest) -> StorageResult<bool> {
    for (file, number) in &manifest.files {
        match files.replica_dir(vm, file.pool.as_ref()) {
            Ok(dir) if dir.join(numbered(*number, file)).exists() => {}
            Err(error @ StorageError::Unavailable(_)) => return Err(error),
            // The pool may have been removed from the configuration.
            Ok(_) | Err(StorageError::Refused(_)) => return Ok(false),
        }
    }
    Ok(true)
}

fn numbered(number: u64, file: &ReplicaFile) -> String {
    format!("{number}.{}", file_name(&file.role))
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
