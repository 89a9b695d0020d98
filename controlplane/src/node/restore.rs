//! Restores a lost control plane from a backup. This machine becomes the first member of a new Raft
//! group.
//!
//! The cluster id, CA and tokens are preserved. Member ids, terms and log indexes start higher than
//! any that the old group can have used. Hosts therefore prefer the new group even if the old one
//! comes back. The identity file is written last and marks the restore as complete.

use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use novacron_archive::{Archive, ArchiveEntry, BackupError, BackupKey, BackupManifest};
use novacron_controlplane_core::apply::RestoreParams;
use novacron_controlplane_core::{Rejection, State};
use novacron_daemon::Clock;
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::limits::RECORD_BYTES_MAX;
use novacron_protocol::wire::raft::RaftEntry;
use novacron_protocol::{Digest, ImageId, LogIndex, MemberId, Term};
use novacron_transport::ClusterAuthority;
use tokio::runtime::Runtime;

use crate::backup::LOG_FORMAT;
use crate::blobs::{BlobError, BlobStore};
use crate::config::Config;
use crate::node::bootstrap::{self, BootstrapError};
use crate::raft::replay_entry;
use crate::secrets::KeyringError;
use crate::secrets::key_file::KeyFile;

/// Name of the admin user that a restore creates, replacing any user of that name. The user gets a
/// new API token, because the operator may have lost all earlier tokens.
const ADMIN: &str = "restorer";
/// Maximum size of the CA file in a backup. A typical one is 1 KiB.
const AUTHORITY_BYTES_MAX: u64 = 64 << 10;
/// Size of the buffer used to copy VM image data out of a backup.
const BUFFER_BYTES: usize = 256 << 10;

/// Error from restoring a backup.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("cannot read the backup")]
    Backup(#[from] BackupError),
    #[error("the backup holds entries {first} to {last}, not {wanted}")]
    Index { wanted: LogIndex, first: LogIndex, last: LogIndex },
    #[error("cannot read the state in the backup")]
    State(#[from] RecordError),
    #[error("entry {index} of the backup cannot be applied: {detail}")]
    Entry { index: LogIndex, detail: String },
    #[error(transparent)]
    Refused(#[from] Rejection),
    #[error("cannot store an image")]
    Blob(#[from] BlobError),
    #[error(transparent)]
    Member(#[from] BootstrapError),
    #[error(transparent)]
    Keys(#[from] KeyringError),
    #[error("the secrets in the backup need Vault: set [secrets.vault] in the configuration")]
    NeedsVault,
}

/// Result of [`restore`].
#[derive(Debug)]
pub struct RestoreSummary {
    pub about: BackupManifest,
    /// Index of the last restored log entry.
    pub index: LogIndex,
    pub member: MemberId,
    /// Path of the CLI context file with the new admin token.
    pub context: PathBuf,
    /// Images whose contents are not in the backup and must be imported again.
    pub missing_images: Vec<String>,
}

/// The admin's choices for [`restore`].
#[derive(Debug, Clone, Copy, clap::Args)]
pub struct RestoreOptions {
    /// Restore the cluster state as of this Raft log index instead of the backup's last entry;
    /// `novacron cluster verify` prints the valid range
    #[arg(long, value_name = "INDEX")]
    pub to_index: Option<LogIndex>,
    /// Accept a backup that is dated in the future. Check this machine's clock first, because
    /// hosts may ignore a cluster that is restored at too early a time
    #[arg(long)]
    pub trust_clock: bool,
}

/// Restores `backup` into `config.data_dir`.
///
/// # Errors
/// If the backup cannot be decrypted or is corrupt, the index is out of range, or the directory is
/// in use.
pub fn restore(
    config: &Config,
    backup: impl Read,
    key: &BackupKey,
    options: RestoreOptions,
    clock: &Clock,
    runtime: &Runtime,
) -> Result<RestoreSummary, RestoreError> {
    let mut archive = Archive::open(novacron_archive::open(backup, key)?)?;
    let about = archive.about().clone();
    let (first, last) = (about.first_index, about.last_index);
    let index = options.to_index.unwrap_or(last);
    if !(first..=last).contains(&index) {
        return Err(RestoreError::Index { wanted: index, first, last });
    }
    let dir = bootstrap::prepare(&config.data_dir)?;
    let content = BackupContent::read(&mut archive, &dir, index, runtime)?;
    let needs_vault = content.state.data_keys().any(|key| key.file_root().is_none());
    if needs_vault && config.secrets.vault.is_none() {
        return Err(RestoreError::NeedsVault);
    }
    KeyFile::of(config).import(&String::from_utf8_lossy(&content.root_keys))?;
    let (mut state, blobs) = (content.state, content.blobs);
    // Only the state has the key of a pending CA, so the state decides whether that rotation resumes.
    let trust = content.authority.trust().clone().without_pending();
    state.restore_trust(&trust);
    let authority = ClusterAuthority::from_parts(trust, content.authority.key())
        .map_err(BootstrapError::from)?;

    let at = clock.timestamp();
    let member = state.first_member_after(at);
    let new = bootstrap::FirstMember::new(config, authority, member, ADMIN)?;

    let images = complete_images(&state, &blobs, runtime);
    let missing_images = state.images().filter(|image| !images.contains(&image.meta.id));
    let missing_images = missing_images.map(|image| image.meta.name.to_string()).collect();
    let params = RestoreParams {
        at,
        trusts_clock: options.trust_clock,
        member: new.member.clone(),
        admin: new.admin.clone(),
        images,
    };
    let state = state.restored(&params)?;
    // The new Raft term must exceed every term of the old cluster. A restore advances the log index
    // to a large value computed from the clock, so the same value can serve as the term.
    let context = new.save(&dir, &state, Term(state.applied().0))?;
    Ok(RestoreSummary { about, index, member, context, missing_images })
}

/// The data read from a backup. The VM image data is not held in memory: it has already been
/// written to the on-disk store `blobs`.
struct BackupContent {
    authority: ClusterAuthority,
    state: State,
    blobs: BlobStore,
    /// Content of the key file.
    root_keys: Vec<u8>,
}

impl BackupContent {
    /// Reads the archive to its end, which is required to detect truncation.
    fn read(
        archive: &mut Archive<impl Read>,
        dir: &Path,
        to: LogIndex,
        runtime: &Runtime,
    ) -> Result<Self, RestoreError> {
        let blobs = BlobStore::open(dir)?;
        let mut authority = None;
        let mut state = State::default();
        let mut root_keys = Vec::new();
        while let Some(part) = archive.next_part()? {
            match part {
                ArchiveEntry::About => {}
                ArchiveEntry::Authority => {
                    let text = read_all(archive, AUTHORITY_BYTES_MAX)?;
                    let read = ClusterAuthority::from_pem(&String::from_utf8_lossy(&text));
                    authority = Some(read.map_err(BootstrapError::from)?);
                }
                ArchiveEntry::State => {
                    let record = read_all(archive, RECORD_BYTES_MAX as u64)?;
                    if !record.is_empty() {
                        state = State::from_snapshot(&record)?;
                    }
                }
                ArchiveEntry::Log => {
                    let record = read_all(archive, RECORD_BYTES_MAX as u64)?;
                    replay(&mut state, record::decode(LOG_FORMAT, &record)?, to)?;
                }
                ArchiveEntry::RootKeys => root_keys = read_all(archive, RECORD_BYTES_MAX as u64)?,
                ArchiveEntry::Blob(digest) => {
                    runtime.block_on(store_blob(&blobs, digest, archive))?;
                }
            }
        }
        let authority = authority.expect("the archive reader requires a CA");
        Ok(Self { authority, state, blobs, root_keys })
    }
}

fn read_all(part: &mut impl Read, bytes_max: u64) -> Result<Vec<u8>, BackupError> {
    let mut content = Vec::new();
    part.take(bytes_max).read_to_end(&mut content)?;
    Ok(content)
}

/// Applies the Raft log `entries` to `state`, up to and including log index `to`.
fn replay(state: &mut State, entries: Vec<RaftEntry>, to: LogIndex) -> Result<(), RestoreError> {
    for entry in entries.into_iter().take_while(|entry| entry.index <= to) {
        let failed = |detail| RestoreError::Entry { index: entry.index, detail };
        if entry.index != state.applied().next() {
            return Err(failed(format!("the previous entry is {}", state.applied())));
        }
        replay_entry(state, &entry).map_err(|error| failed(error.to_string()))?;
    }
    Ok(())
}

/// Streams a blob into the store, verifying its digest.
async fn store_blob(
    blobs: &BlobStore,
    digest: Digest,
    content: &mut impl Read,
) -> Result<(), RestoreError> {
    let mut upload = blobs.upload(digest).await?;
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        let len = content.read(&mut buffer).map_err(BackupError::from)?;
        if len == 0 {
            upload.finish().await?;
            return Ok(());
        }
        upload.write(Bytes::copy_from_slice(&buffer[..len])).await?;
    }
}

/// Returns the VM images whose data was completely restored.
///
/// Data can be missing when `--to-index` restores an earlier cluster state. That state may list an
/// image that was deleted before the backup was taken.
fn complete_images(state: &State, blobs: &BlobStore, runtime: &Runtime) -> BTreeSet<ImageId> {
    let is_complete = |image: &ImageId| {
        runtime.block_on(async {
            let digests = blobs.blobs_of([*image]).await?;
            blobs.touch_all(digests).await.map(drop)
        })
    };
    state.images().map(|image| image.meta.id).filter(|image| is_complete(image).is_ok()).collect()
}
