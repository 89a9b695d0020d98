//! The journal, which is the agent's state on disk. It holds the VMs assigned to this host, the
//! progress of migrations and one-time actions such as snapshots, and this host's votes on leases.
//!
//! The journal is a sled database with separate records for each VM. Each change is one atomic
//! batch that increments a sequence number. The batch is fsynced before the agent acts on it.
//!
//! Opening the journal runs three checks:
//!
//! - A header record holds the sequence number and a digest of the content. The digest reveals
//!   missing records.
//! - A separate file, `mark`, repeats the sequence number. It reveals the loss of recent changes.
//! - The control plane signs the VM assignments for this host. The signature reveals a journal that
//!   was edited or copied from another host.
//!
//! A journal that fails a check is rejected, never repaired or reset. Acting on stale VM
//! assignments would undo user requests.
//!
//! VM assignments contain user-data and the keys of repositories and Ceph pools, so they are
//! encrypted. The key is the local file `journal.key`, because the agent must start VMs without the
//! control plane. That file is sealed to the host's TPM, if it has one.
//!
//! [`Ballast`] reserves disk space, so that the journal stays writable on a full disk.

pub mod ballast;
mod chunks;
pub mod signature;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use bincode::{Decode, Encode};
use novacron_agent_core::site::SiteState;
use novacron_agent_core::{JournalState, JournalUpdate};
use novacron_encryption::{self as encryption, key_file};
use novacron_protocol::encoding::codec::{self, CodecError};
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::identity::secret::SymmetricKey;
use novacron_protocol::site::register::Register;
use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::{Digest, VmId};
use uuid::Uuid;

use crate::files;
use crate::journal::ballast::Ballast;
use crate::journal::chunks::RecordBatch;

/// The journal on disk.
#[derive(Debug)]
pub struct JournalStore {
    dir: PathBuf,
    db: sled::Db,
    /// Encrypts the VM assignments.
    secret: SymmetricKey,
    /// In-memory copy of the journal's content on disk.
    persisted: JournalState,
    sequence: u64,
    /// This host's VM assignments, in the exact encoding that the control plane signed.
    signed: SignedDesiredSet,
    ballast: Ballast,
}

/// Failure to open or write the journal.
#[derive(Debug, thiserror::Error)]
pub enum JournalError {
    /// The journal is corrupt or incomplete.
    #[error(
        "the journal in {} is damaged ({detail}). No VM is touched. To recover, stop the \
         agent and move that directory away: the control plane resends the VM assignments",
        dir.display()
    )]
    Damaged { dir: PathBuf, detail: String },
    /// The journal is intact, but its signature is not valid for this host.
    #[error(
        "the journal in {} has an invalid signature: it belongs to another host or was \
         edited. No VM is touched. To recover, stop the agent and move that directory away: \
         the control plane resends the VM assignments",
        dir.display()
    )]
    BadSignature { dir: PathBuf },
    /// The journal was written by a newer release.
    #[error("the journal in {} has {detail}", dir.display())]
    TooNew { dir: PathBuf, detail: RecordError },
    /// The disk is full. Reopen the store and retry, because sled accepts no writes after a failed
    /// one.
    #[error("the disk with the journal in {} is full", dir.display())]
    Full { dir: PathBuf },
    /// An I/O error occurred, or another agent holds the lock.
    #[error("cannot use the journal in {}: {detail}", dir.display())]
    Io { dir: PathBuf, detail: String },
}

#[derive(Debug, Encode, Decode)]
struct JournalHeader {
    sequence: u64,
    /// Digest of the whole journal content.
    digest: Digest,
    signature: Vec<u8>,
}

/// Subdirectory of the agent's data directory that holds the journal.
pub const DIR: &str = "journal";
const FORMAT: u16 = 1;
const HEADER: &[u8] = b"header";
const SET_HEADER: &[u8] = b"set";
const VM: u8 = b'v';
const COUNTS: u8 = b'c';
const MIGRATION_OUTCOME: u8 = b'm';
const OVERRIDE: u8 = b'o';
const REBUILD: u8 = b'b';
const REGISTER: u8 = b'r';
const SITE_NOTES: &[u8] = b"site";
const STORE: &str = "store";
const MARK: &str = "mark";
pub(crate) const KEY_FILE: &str = "journal.key";
/// sled's page cache is small because the journal is read only at startup.
const CACHE_BYTES: u64 = 1 << 20;
/// Segment size of the journal's sled database. sled keeps a few buffers of this size in memory,
/// and stores large pages in separate files.
const SEGMENT_BYTES: usize = 64 << 10;
/// Time to wait for another process to release the journal's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
const LOCK_RETRY: Duration = Duration::from_millis(5);

impl JournalStore {
    /// Opens or creates the journal in `dir`. `verify` checks the cluster's signature of a desired
    /// set for this host.
    ///
    /// # Errors
    /// If the journal is damaged, wrongly signed, in another format, locked or unreadable.
    pub fn open(
        dir: &Path,
        verify: impl Fn(&SignedDesiredSet) -> bool,
    ) -> Result<(Self, JournalState), JournalError> {
        let is_full = |error: &JournalError| matches!(error, JournalError::Full { .. });
        Ballast::of(dir).retry_while_full(is_full, || Self::open_once(dir, &verify))
    }

    /// Returns the journal's directory.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    fn open_once(
        dir: &Path,
        verify: &impl Fn(&SignedDesiredSet) -> bool,
    ) -> Result<(Self, JournalState), JournalError> {
        let io = |error| io_error(dir, &error);
        // Mode 0700, because the journal contains cloud-init user data.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io)?;
        let mark = read_mark(dir)?;
        let config = sled::Config::new()
            .path(dir.join(STORE))
            .cache_capacity(CACHE_BYTES)
            .segment_size(SEGMENT_BYTES)
            .mode(sled::Mode::LowSpace)
            .flush_every_ms(None);
        let db = open_unlocked(&config).map_err(|error| store_error(dir, error))?;
        let secret = load_key(dir, db.is_empty())?;
        let (mut persisted, sequence, signed) = load(&db, dir, &secret)?;
        let ballast = Ballast::of(dir);
        ballast.fill();
        if signed != SignedDesiredSet::default() {
            if !verify(&signed) {
                return Err(JournalError::BadSignature { dir: dir.to_owned() });
            }
            persisted.desired = signed.decode().map_err(|error| damaged(dir, error.to_string()))?;
        }
        if mark.is_some_and(|mark| sequence < mark) {
            let detail = format!("the newest change is missing: the journal ends at {sequence}");
            return Err(damaged(dir, detail));
        }
        let mut store =
            Self { dir: dir.to_owned(), db, secret, persisted, sequence, signed, ballast };
        if mark.is_none() {
            store.persist(&JournalUpdate::default(), None)?;
        }
        let journal = store.persisted.clone();
        Ok((store, journal))
    }

    /// Writes `change` to the journal and fsyncs it. If `change` contains new VM assignments,
    /// `signed` must hold those assignments as the control plane signed them. Otherwise `signed`
    /// must be `None`.
    ///
    /// # Errors
    /// [`JournalError::Full`] if the disk is full, or [`JournalError::Io`].
    pub fn persist(
        &mut self,
        change: &JournalUpdate,
        signed: Option<SignedDesiredSet>,
    ) -> Result<(), JournalError> {
        assert_eq!(change.desired.is_some(), signed.is_some(), "every desired set is signed");
        let signed = signed.unwrap_or_else(|| self.signed.clone());
        let mut next = self.persisted.clone();
        next.apply(change);
        let batch = self.batch(&next, &signed).map_err(|error| self.unwritable(&error))?;
        batch.apply(&self.db).map_err(|error| store_error(&self.dir, error))?;
        self.db.flush().map_err(|error| store_error(&self.dir, error))?;
        self.sync().map_err(|error| io_error(&self.dir, &error))?;
        self.persisted = next;
        self.signed = signed;
        self.sequence += 1;
        let mark =
            record::encode(FORMAT, &self.sequence).map_err(|error| self.unwritable(&error))?;
        files::replace(&self.dir.join(MARK), &mark, files::Fsync::Yes)
            .map_err(|error| io_error(&self.dir, &error))?;
        self.ballast.fill();
        Ok(())
    }

    /// Fsyncs sled's files. sled's own flush uses `sync_file_range`, which does not cover the file
    /// length, the disk's write cache or the blob files of large records.
    fn sync(&self) -> io::Result<()> {
        let store = self.dir.join(STORE);
        File::open(store.join("db"))?.sync_data()?;
        for large in fs::read_dir(store.join("blobs")).into_iter().flatten() {
            File::open(large?.path())?.sync_data()?;
        }
        Ok(())
    }

    /// Builds the atomic sled batch that updates the journal to `next`. The batch contains the
    /// changed records and a new header.
    fn batch(
        &self,
        next: &JournalState,
        signed: &SignedDesiredSet,
    ) -> Result<RecordBatch, CodecError> {
        let mut batch = RecordBatch::default();
        let persisted = &self.persisted;
        if signed.header != self.signed.header {
            let encrypted = encryption::encrypt(&self.secret, SET_HEADER, &signed.header);
            batch.insert(SET_HEADER, record::encode(FORMAT, &encrypted)?);
        }
        put_encoded_changes(&mut batch, VM, &self.signed.vms, &signed.vms, |vm, plain| {
            record::encode(FORMAT, &encryption::encrypt(&self.secret, vm.as_bytes(), plain))
        })?;
        put_changes(&mut batch, COUNTS, &persisted.counts, &next.counts)?;
        put_changes(&mut batch, MIGRATION_OUTCOME, &persisted.outcomes, &next.outcomes)?;
        put_changes(&mut batch, OVERRIDE, &persisted.overrides, &next.overrides)?;
        put_changes(&mut batch, REBUILD, &persisted.rebuilds, &next.rebuilds)?;
        put_changes(&mut batch, REGISTER, &registers(persisted), &registers(next))?;
        if next.site.notes != persisted.site.notes {
            batch.insert(SITE_NOTES, record::encode(FORMAT, &next.site.notes)?);
        }
        let header = JournalHeader {
            sequence: self.sequence + 1,
            digest: digest(next, signed)?,
            signature: signed.signature.clone(),
        };
        batch.insert(HEADER, record::encode(FORMAT, &header)?);
        Ok(batch)
    }

    fn unwritable(&self, error: &CodecError) -> JournalError {
        JournalError::Io { dir: self.dir.clone(), detail: error.to_string() }
    }
}

/// The lease registers, under ids of the type that record keys have.
fn registers(journal: &JournalState) -> BTreeMap<VmId, &Register> {
    let all = journal.site.registers.iter();
    all.map(|(host, register)| (VmId::from_uuid(host.as_uuid()), register)).collect()
}

/// Adds the records of one `kind` that differ between `persisted` and `next` to `batch`.
fn put_changes<T: Encode + PartialEq>(
    batch: &mut RecordBatch,
    kind: u8,
    persisted: &BTreeMap<VmId, T>,
    next: &BTreeMap<VmId, T>,
) -> Result<(), CodecError> {
    put_encoded_changes(batch, kind, persisted, next, |_, value| record::encode(FORMAT, value))
}

/// Like [`put_changes`], but calls `encode` to build each record.
fn put_encoded_changes<T: PartialEq>(
    batch: &mut RecordBatch,
    kind: u8,
    persisted: &BTreeMap<VmId, T>,
    next: &BTreeMap<VmId, T>,
    encode: impl Fn(VmId, &T) -> Result<Vec<u8>, CodecError>,
) -> Result<(), CodecError> {
    for (vm, value) in next.iter().filter(|(vm, value)| persisted.get(vm) != Some(value)) {
        batch.insert(key(kind, *vm), encode(*vm, value)?);
    }
    for vm in persisted.keys().filter(|vm| !next.contains_key(vm)) {
        batch.remove(key(kind, *vm));
    }
    Ok(())
}

/// Opens the sled database, retrying while its file lock is held. The lock can linger in the
/// threads of a database handle that was just dropped, or in a child process between fork and exec.
fn open_unlocked(config: &sled::Config) -> sled::Result<sled::Db> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match config.open() {
            Err(sled::Error::Io(error))
                if error.to_string().contains("lock") && Instant::now() < deadline =>
            {
                thread::sleep(LOCK_RETRY);
            }
            opened => return opened,
        }
    }
}

/// Reads all journal records and verifies them against the digest in the header record. An empty
/// database counts as a new journal.
///
/// Returns the per-VM state, the journal's sequence number and the host's signed VM assignments.
/// The assignments are not decoded yet.
fn load(
    db: &sled::Db,
    dir: &Path,
    secret: &SymmetricKey,
) -> Result<(JournalState, u64, SignedDesiredSet), JournalError> {
    fn decode<T: Decode<()>>(dir: &Path, value: &[u8]) -> Result<T, JournalError> {
        record::decode(FORMAT, value).map_err(|error| bad_record(dir, error))
    }

    let (mut journal, mut signed) = (JournalState::default(), SignedDesiredSet::default());
    let mut header: Option<JournalHeader> = None;
    for (key, value) in chunks::read_records(db).map_err(|error| store_error(dir, error))? {
        let vm = key.get(1..).and_then(|id| Uuid::from_slice(id).ok()).map(VmId::from_uuid);
        match (&*key, vm) {
            (HEADER, _) => header = Some(decode(dir, &value)?),
            (SET_HEADER, _) => {
                let bytes: Vec<u8> = decode(dir, &value)?;
                signed.header =
                    encryption::decrypt(secret, SET_HEADER, &bytes).ok_or_else(|| {
                        damaged(dir, format!("{KEY_FILE} does not decrypt the host's settings"))
                    })?;
            }
            ([VM, ..], Some(vm)) => {
                let bytes: Vec<u8> = decode(dir, &value)?;
                let plain = encryption::decrypt(secret, vm.as_bytes(), &bytes)
                    .ok_or_else(|| damaged(dir, format!("{KEY_FILE} does not decrypt VM {vm}")))?;
                signed.vms.insert(vm, plain);
            }
            (SITE_NOTES, _) => Arc::make_mut(&mut journal.site).notes = decode(dir, &value)?,
            ([REGISTER, ..], Some(_)) => {
                let register: Register = decode(dir, &value)?;
                Arc::make_mut(&mut journal.site).registers.insert(register.record.host, register);
            }
            ([COUNTS, ..], Some(vm)) => _ = journal.counts.insert(vm, decode(dir, &value)?),
            ([OVERRIDE, ..], Some(vm)) => _ = journal.overrides.insert(vm, decode(dir, &value)?),
            ([REBUILD, ..], Some(vm)) => _ = journal.rebuilds.insert(vm, decode(dir, &value)?),
            ([MIGRATION_OUTCOME, ..], Some(vm)) => {
                journal.outcomes.insert(vm, decode(dir, &value)?);
            }
            _ => return Err(damaged(dir, "unknown record key".to_owned())),
        }
    }
    match header {
        None if db.is_empty() => Ok((journal, 0, signed)),
        None => Err(damaged(dir, "its header is missing".to_owned())),
        Some(header) if digest(&journal, &signed) == Ok(header.digest) => {
            signed.signature = header.signature;
            Ok((journal, header.sequence, signed))
        }
        Some(_) => Err(damaged(dir, "records are missing".to_owned())),
    }
}

/// Reads the journal's encryption key. A missing key is created only if the journal `is_new`.
fn load_key(dir: &Path, is_new: bool) -> Result<SymmetricKey, JournalError> {
    let (path, io) = (dir.join(KEY_FILE), |error| io_error(dir, &error));
    match files::optional(key_file::read(&path)).map_err(io)?.map(<[u8; 32]>::try_from) {
        Some(Ok(bytes)) => Ok(SymmetricKey(bytes)),
        None if is_new => {
            let secret = encryption::generate_key();
            key_file::write(&path, &secret.0).map_err(io)?;
            Ok(secret)
        }
        _ => Err(damaged(dir, format!("{KEY_FILE} is missing or has the wrong size"))),
    }
}

fn read_mark(dir: &Path) -> Result<Option<u64>, JournalError> {
    match fs::read(dir.join(MARK)) {
        Ok(bytes) => {
            record::decode(FORMAT, &bytes).map(Some).map_err(|error| bad_record(dir, error))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(io_error(dir, &error)),
    }
}

fn digest(journal: &JournalState, signed: &SignedDesiredSet) -> Result<Digest, CodecError> {
    let per_vm = (&journal.counts, &journal.outcomes, &journal.overrides);
    let mut bytes = codec::encode(&(&signed.header, &signed.vms, per_vm))?;
    // A journal of release 0.2.0 has nothing about the site.
    if *journal.site != SiteState::default() {
        bytes.extend(codec::encode(&(&journal.site.registers, &journal.site.notes))?);
    }
    if !journal.rebuilds.is_empty() {
        bytes.extend(codec::encode(&journal.rebuilds)?);
    }
    Ok(Digest::of(&bytes))
}

fn key(kind: u8, vm: VmId) -> Vec<u8> {
    std::iter::once(kind).chain(*vm.as_bytes()).collect()
}

fn bad_record(dir: &Path, error: RecordError) -> JournalError {
    match error {
        RecordError::Version { .. } => JournalError::TooNew { dir: dir.to_owned(), detail: error },
        other => damaged(dir, other.to_string()),
    }
}

fn store_error(dir: &Path, error: sled::Error) -> JournalError {
    match error {
        sled::Error::Corruption { .. } | sled::Error::Unsupported(_) => {
            damaged(dir, error.to_string())
        }
        sled::Error::Io(error) => io_error(dir, &error),
        other => JournalError::Io { dir: dir.to_owned(), detail: other.to_string() },
    }
}

fn io_error(dir: &Path, error: &io::Error) -> JournalError {
    match ballast::is_full(error) {
        true => JournalError::Full { dir: dir.to_owned() },
        false => JournalError::Io { dir: dir.to_owned(), detail: error.to_string() },
    }
}

fn damaged(dir: &Path, detail: String) -> JournalError {
    JournalError::Damaged { dir: dir.to_owned(), detail }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::desired_vm;
    use novacron_agent_core::VmProgress;
    use novacron_protocol::migration::MigrationOutcome;
    use novacron_protocol::storage::replica::{DesiredReplica, ReplicationSide};
    use novacron_protocol::vm::TargetState;
    use novacron_protocol::wire::desired::DesiredSet;
    use novacron_protocol::{Generation, HostId};
    use std::sync::Arc;

    const SIGNATURE: &[u8] = b"ours";

    fn open(dir: &Path) -> Result<(JournalStore, JournalState), JournalError> {
        JournalStore::open(dir, |signed| signed.signature == SIGNATURE)
    }

    fn persist(store: &mut JournalStore, change: &JournalUpdate, signature: &[u8]) {
        let signed = change.desired.as_deref().map(SignedDesiredSet::unsigned);
        let signed = signed.map(|set| SignedDesiredSet { signature: signature.to_vec(), ..set });
        store.persist(change, signed).unwrap();
    }

    #[test]
    fn signed_bytes_of_another_release_are_stored_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let change = set(1, &[1]);
        let desired = change.desired.as_deref().unwrap();
        let mut signed = SignedDesiredSet::unsigned(desired);
        // Simulate another NovaCron release that encodes the same VM differently. Add `restarts: 0`
        // to the VM's CBOR map; this release omits that field when it is 0.
        let vm = signed.vms.values_mut().next().unwrap();
        vm[0] += 1;
        vm.extend(b"\x68restarts\0");
        open(dir.path()).unwrap().0.persist(&change, Some(signed.clone())).unwrap();
        let (_, found) = JournalStore::open(dir.path(), |stored| *stored == signed).unwrap();
        assert_eq!(found.desired, *desired);
    }

    #[test]
    fn a_journal_that_the_cluster_has_not_signed_for_this_host_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path()).unwrap();
        persist(&mut store, &set(1, &[1]), b"theirs");
        drop(store);
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, JournalError::BadSignature { .. }), "{error}");
        assert!(error.to_string().contains("move that directory away"), "{error}");
    }

    fn set(generation: u64, ids: &[u64]) -> JournalUpdate {
        let vms = ids.iter().map(|id| desired_vm(*id)).collect();
        let set = DesiredSet { generation: Generation(generation), vms, ..DesiredSet::default() };
        let mut set = set;
        let part = |id: &u64| ReplicationSide::Receiver {
            from: Some(HostId::from_uuid(Uuid::from_u128((generation + id).into()))),
        };
        set.replicas = ids
            .iter()
            .map(|id| DesiredReplica { vm: desired_vm(*id).id, side: part(id) })
            .collect();
        let counts = set.vms.iter().map(|vm| (vm.id, VmProgress::default())).collect();
        JournalUpdate { desired: Some(Arc::new(set)), counts, ..JournalUpdate::default() }
    }

    fn restarted(id: u64, count: u32) -> JournalUpdate {
        let counts = VmProgress { restarts: count, ..VmProgress::default() };
        JournalUpdate { counts: [(desired_vm(id).id, counts)].into(), ..JournalUpdate::default() }
    }

    fn left(id: u64) -> JournalUpdate {
        let migration_outcome = MigrationOutcome::Completed { attempt: 4 };
        JournalUpdate {
            outcomes: [(desired_vm(id).id, migration_outcome)].into(),
            ..JournalUpdate::default()
        }
    }

    #[test]
    fn user_data_and_keys_are_readable_only_with_the_journal_key() {
        use novacron_protocol::ObjectId;
        use novacron_protocol::storage::pool::{DesiredPool, PoolBackend, PoolSecret};

        let dir = tempfile::tempdir().unwrap();
        let mut change = set(1, &[1]);
        let desired = Arc::make_mut(change.desired.as_mut().unwrap());
        desired.vms[0].spec.cloud_init.user_data = Some("root-password".to_owned());
        let backend = PoolBackend::SharedDirectory { path: "/mnt".to_owned() };
        let pool =
            DesiredPool::new(ObjectId::from_uuid(Uuid::nil()), "a".parse().unwrap(), backend);
        desired.pools =
            vec![DesiredPool { key: Some(PoolSecret("root-password".to_owned())), ..pool }];
        persist(&mut open(dir.path()).unwrap().0, &change, SIGNATURE);
        let stored = fs::read(dir.path().join("store/db")).unwrap();
        assert!(!String::from_utf8_lossy(&stored).contains("root-password"));
        assert_eq!(open(dir.path()).unwrap().1.desired, *change.desired.unwrap());

        fs::write(dir.path().join(KEY_FILE), [0; 32]).unwrap();
        assert!(open(dir.path()).unwrap_err().to_string().contains("does not decrypt"));
        fs::remove_file(dir.path().join(KEY_FILE)).unwrap();
        assert!(open(dir.path()).unwrap_err().to_string().contains("journal.key is missing"));
    }

    #[test]
    fn large_records_are_resized_and_removed_without_blob_files() {
        let dir = tempfile::tempdir().unwrap();
        for (generation, id, bytes) in [(1, 1, 20_000), (2, 1, 2_000), (3, 1, 9_000), (4, 2, 1)] {
            let mut change = set(generation, &[id]);
            let desired = Arc::make_mut(change.desired.as_mut().unwrap());
            desired.vms[0].spec.cloud_init.user_data = Some("x".repeat(bytes));
            persist(&mut open(dir.path()).unwrap().0, &change, SIGNATURE);
            assert_eq!(fs::read_dir(dir.path().join("store/blobs")).unwrap().count(), 0);
            assert_eq!(open(dir.path()).unwrap().1.desired, *change.desired.unwrap());
        }
    }

    #[test]
    fn persisted_changes_survive_reopening() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, mut expected) = open(dir.path()).unwrap();
        assert_eq!(expected, JournalState::default());
        let mut changed = (*set(3, &[2, 3]).desired.unwrap()).clone();
        changed.vms[0].target = TargetState::Absent;
        let changed =
            JournalUpdate { desired: Some(Arc::new(changed)), ..JournalUpdate::default() };
        for change in [set(1, &[1, 2]), restarted(2, 5), left(2), changed, restarted(3, 1)] {
            persist(&mut store, &change, SIGNATURE);
            expected.apply(&change);
            drop(store);
            let (again, found) = open(dir.path()).unwrap();
            assert_eq!(found, expected);
            store = again;
        }
        assert_eq!((expected.counts.len(), expected.outcomes.len()), (2, 1));
    }

    #[test]
    fn a_journal_that_lost_everything_is_not_taken_for_a_new_one() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path()).unwrap();
        persist(&mut store, &set(1, &[1]), SIGNATURE);
        drop(store);
        fs::remove_dir_all(dir.path().join("store")).unwrap();
        let error = open(dir.path()).unwrap_err();
        assert!(matches!(error, JournalError::Damaged { .. }), "{error}");
    }

    #[test]
    fn a_journal_that_lost_its_newest_change_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, _) = open(dir.path()).unwrap();
        persist(&mut store, &set(1, &[1]), SIGNATURE);
        let mark = dir.path().join(MARK);
        fs::write(&mark, record::encode(FORMAT, &99_u64).unwrap()).unwrap();
        drop(store);
        let error = open(dir.path()).unwrap_err().to_string();
        assert!(
            error.contains("newest change") && error.contains("move that directory"),
            "{error}"
        );
    }

    #[test]
    fn missing_and_unknown_records_are_rejected() {
        type Damage = fn(&sled::Db);
        let damages: [Damage; 4] = [
            |db| drop(db.remove(key(VM, desired_vm(1).id)).unwrap()),
            |db| drop(db.remove(HEADER).unwrap()),
            |db| drop(db.insert(key(VM, desired_vm(1).id), b"junk").unwrap()),
            |db| drop(db.insert("x", b"junk").unwrap()),
        ];
        for (at, damage) in damages.into_iter().enumerate() {
            let dir = tempfile::tempdir().unwrap();
            let (mut store, _) = open(dir.path()).unwrap();
            persist(&mut store, &set(1, &[1, 2]), SIGNATURE);
            damage(&store.db);
            drop(store);
            let error = open(dir.path()).unwrap_err();
            assert!(matches!(error, JournalError::Damaged { .. }), "damage {at}: {error}");
        }
    }

    #[test]
    fn a_newer_format_says_that_a_newer_release_is_needed() {
        let dir = tempfile::tempdir().unwrap();
        let (store, _) = open(dir.path()).unwrap();
        store.db.insert(HEADER, record::encode(FORMAT + 1, &0_u8).unwrap()).unwrap();
        drop(store);
        let error = open(dir.path()).unwrap_err().to_string();
        assert!(error.contains("newer release"), "{error}");
    }

    /// After corrupting any byte, the journal is either rejected or still complete.
    #[test]
    fn a_damaged_file_is_refused_or_harmless_and_never_loses_anything() {
        let dir = tempfile::tempdir().unwrap();
        let (mut store, mut expected) = open(dir.path()).unwrap();
        for change in [set(1, &[1, 2]), restarted(2, 5), set(2, &[1, 2, 3])] {
            persist(&mut store, &change, SIGNATURE);
            expected.apply(&change);
        }
        drop(store);
        let db = dir.path().join("store/db");
        let whole = fs::read(&db).unwrap();
        let used = whole.iter().rposition(|byte| *byte != 0).unwrap();
        let mut refused = 0;
        for at in (0..used).step_by(used / 40 + 1) {
            let mut bytes = whole.clone();
            bytes[at] ^= 0xff;
            let copy = tempfile::tempdir().unwrap();
            fs::create_dir(copy.path().join("store")).unwrap();
            for file in [MARK, KEY_FILE, "store/conf"] {
                fs::copy(dir.path().join(file), copy.path().join(file)).unwrap();
            }
            fs::write(copy.path().join("store/db"), bytes).unwrap();
            match open(copy.path()) {
                Ok((_, found)) => assert_eq!(found, expected, "byte {at}"),
                Err(_) => refused += 1,
            }
        }
        assert!(refused > 0, "no corruption was detected");
    }
}
