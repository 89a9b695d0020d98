//! Creates control-plane backups in the archive format of `novacron-backup`. A backup contains the
//! newest Raft snapshot, the log entries after that snapshot, the cluster's certificate authority
//! and the VM images.
//!
//! A backup takes a point-in-time view of the Raft log and cluster state without copying them, and
//! streams the archive. It therefore needs little memory and does not block writes.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use novacron_archive::{ArchiveEntry, BackupManifest, FORMAT, ImageInclusion};
use novacron_controlplane_core::State;
use novacron_protocol::encoding::codec::CodecError;
use novacron_protocol::encoding::record;
use novacron_protocol::{ByteCount, Digest, ImageId, LogIndex, Name, UtcTime};
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

use crate::blobs::{BlobError, BlobStore, StoredBlob};
use crate::clock::Clock;
use crate::cluster::ClusterHandle;
use crate::pki::AuthorityStore;
use crate::raft::LogCopy;
use crate::secrets::{Keyring, KeyringError};
use crate::threads::run_blocking;

/// Format version of the record that holds the Raft log entries.
pub(crate) const LOG_FORMAT: u16 = 1;
/// Number of backup archive chunks buffered before the writer waits for the reader.
const CHUNKS_MAX: usize = 4;
const CHUNK_BYTES: usize = 256 << 10;

/// Creates control-plane backups from this member's Raft log, certificate authority and stored VM
/// images.
#[derive(Debug, Clone)]
pub struct BackupSource {
    pub cluster: ClusterHandle,
    pub blobs: BlobStore,
    pub authority: AuthorityStore,
    pub clock: Clock,
    pub keyring: Keyring,
}

/// Error from creating a backup on this member.
#[derive(Debug, thiserror::Error)]
pub enum CreateBackupError {
    #[error("this member is overloaded")]
    Busy,
    /// The image has not been replicated to this member yet.
    #[error("this member does not hold image {0} yet")]
    MissingImage(Name),
    #[error("cannot read images: {0}")]
    Blobs(#[from] BlobError),
    #[error("cannot encode the Raft log for the backup: {0}")]
    Log(#[from] CodecError),
    #[error(transparent)]
    Keys(#[from] KeyringError),
}

/// Writes a backup archive to an mpsc channel in chunks.
struct ArchiveStream {
    chunks_tx: mpsc::Sender<io::Result<Bytes>>,
    at: UtcTime,
}

impl BackupSource {
    /// Starts a backup and returns its chunks. An empty chunk marks successful completion. The
    /// `needed` images are never left out, as far as this member has them.
    ///
    /// # Errors
    /// [`CreateBackupError`] if the member is overloaded, lacks an image, or cannot read its data.
    pub async fn begin(
        &self,
        images: ImageInclusion,
        needed: impl FnOnce(&State) -> BTreeSet<ImageId>,
    ) -> Result<mpsc::Receiver<io::Result<Bytes>>, CreateBackupError> {
        let LogCopy { snapshot, entries, state } =
            self.cluster.copy_log().await.ok_or(CreateBackupError::Busy)??;
        let root_keys = self.keyring.export_roots(&state).await?;
        let blobs = match images {
            ImageInclusion::Included => self.blobs_of(&state).await?,
            ImageInclusion::LeftOut => {
                let (this, mut needed) = (self.cluster.status().member, needed(&state));
                needed.retain(|id| {
                    state.image(*id).is_some_and(|it| it.status.holders.contains(&this))
                });
                self.blobs.touch_all(self.blobs.blobs_of(needed).await?).await?
            }
        };
        let at = UtcTime(self.clock.timestamp());
        let (first_index, sizes) = (snapshot.meta.index, blobs.clone());
        let about = run_blocking(move || about(&state, first_index, images, &sizes, at)).await;
        let log = run_blocking(move || record::encode(LOG_FORMAT, &entries)).await?;
        let about = serde_json::to_vec_pretty(&about).expect("backup metadata serializes to JSON");
        let mut small: Vec<(ArchiveEntry, Bytes)> = vec![
            (ArchiveEntry::About, about.into()),
            (ArchiveEntry::Authority, self.authority.current().to_pem().into()),
            (ArchiveEntry::State, snapshot.state),
            (ArchiveEntry::Log, log.into()),
        ];
        if !root_keys.is_empty() {
            small.push((ArchiveEntry::RootKeys, root_keys.into()));
        }
        let (chunks_tx, chunks_rx) = mpsc::channel(CHUNKS_MAX);
        let (writer, store) = (ArchiveStream { chunks_tx, at }, self.blobs.clone());
        tokio::spawn(async move {
            if let Err(error) = writer.write(small, &store, blobs).await {
                // Pass the error on, so that the reader knows the archive is truncated.
                let _ = writer.chunks_tx.send(Err(error)).await;
            }
        });
        Ok(chunks_rx)
    }

    /// Lists the blobs of all images and protects them from garbage collection for a day.
    async fn blobs_of(&self, state: &State) -> Result<Vec<(Digest, ByteCount)>, CreateBackupError> {
        let this = self.cluster.status().member;
        if let Some(missing) = state.images().find(|image| !image.status.holders.contains(&this)) {
            return Err(CreateBackupError::MissingImage(missing.meta.name.clone()));
        }
        let images: Vec<ImageId> = state.images().map(|image| image.meta.id).collect();
        let digests = self.blobs.blobs_of(images).await?;
        Ok(self.blobs.touch_all(digests).await?)
    }
}

fn about(
    state: &State,
    first_index: LogIndex,
    images: ImageInclusion,
    blobs: &[(Digest, ByteCount)],
    at: UtcTime,
) -> BackupManifest {
    let cluster = state.cluster().expect("backups start only in an initialised cluster");
    BackupManifest {
        format: FORMAT,
        release: novacron_daemon::version().to_owned(),
        cluster: cluster.id,
        name: cluster.name.clone(),
        taken_at: at,
        first_index,
        last_index: state.applied(),
        counts: crate::cluster::counts::counts(state),
        images,
        blobs: blobs.len() as u64,
        blob_bytes: blobs.iter().map(|(_, size)| *size).sum(),
    }
}

impl ArchiveStream {
    async fn write(
        &self,
        small: Vec<(ArchiveEntry, Bytes)>,
        store: &BlobStore,
        blobs: Vec<(Digest, ByteCount)>,
    ) -> io::Result<()> {
        for (part, content) in small {
            let size = content.len() as u64;
            self.send(Bytes::copy_from_slice(&part.begin(size, self.at))).await?;
            self.send(content).await?;
            self.send(Bytes::from_static(ArchiveEntry::end(size))).await?;
        }
        for (digest, _) in blobs {
            self.write_blob(store, digest).await?;
        }
        self.send(Bytes::from_static(ArchiveEntry::end_of_all())).await?;
        self.chunks_tx.send(Ok(Bytes::new())).await.map_err(|_| reader_gone())
    }

    async fn write_blob(&self, store: &BlobStore, digest: Digest) -> io::Result<()> {
        let StoredBlob { mut file, len: size, .. } =
            store.stored(digest).await.map_err(io::Error::other)?;
        let header = ArchiveEntry::Blob(digest).begin(size, self.at);
        self.send(Bytes::copy_from_slice(&header)).await?;
        let mut left = size;
        while left > 0 {
            let mut chunk = vec![0; CHUNK_BYTES.min(usize::try_from(left).unwrap_or(CHUNK_BYTES))];
            file.read_exact(&mut chunk).await?;
            left -= chunk.len() as u64;
            self.send(chunk.into()).await?;
        }
        self.send(Bytes::from_static(ArchiveEntry::end(size))).await
    }

    /// Sends bytes in chunks, with backpressure from the reader.
    async fn send(&self, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES));
            self.chunks_tx.send(Ok(chunk)).await.map_err(|_| reader_gone())?;
        }
        Ok(())
    }
}

fn reader_gone() -> io::Error {
    io::Error::other("the backup reader disconnected")
}
