//! What a member hands out as a backup: the log from its newest snapshot on, the cluster's CA, and
//! the images, as the archive that `novacron-backup` describes.
//!
//! Log and state are copied at one instant, by reference; the archive is made as it is read, so a
//! backup takes no memory to speak of, and holds up nothing.

mod schedule;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use novacron_backup::{About, FORMAT, Images, Part};
use novacron_controlplane_core::State;
use novacron_protocol::api::UtcTime;
use novacron_protocol::codec::CodecError;
use novacron_protocol::{ByteCount, Digest, ImageId, LogIndex, Name, record};
use novacron_transport::ClusterAuthority;
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;

use crate::blobs::{BlobError, BlobStore, Stored};
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::raft::LogCopy;
use crate::threads::aside;

pub use schedule::keep_backups;

/// Format of the record with the entries of the log.
pub(crate) const LOG_FORMAT: u16 = 1;
/// Pieces that wait for the reader, and their length.
const PIECES_MAX: usize = 4;
const PIECE_BYTES: usize = 256 << 10;

/// The handles that backups are made with.
#[derive(Debug, Clone)]
pub struct Backups {
    pub cluster: Cluster,
    pub blobs: BlobStore,
    pub authority: Arc<ClusterAuthority>,
    pub clock: Clock,
}

/// Why a backup cannot be made here.
#[derive(Debug, thiserror::Error)]
pub enum BackupFault {
    #[error("this member has too much to do")]
    Busy,
    /// Another member has it, or this one will soon.
    #[error("this member does not hold image {0} yet")]
    Lacks(Name),
    #[error("cannot read images: {0}")]
    Blobs(#[from] BlobError),
    #[error("the log does not fit a backup: {0}")]
    Log(#[from] CodecError),
}

/// An archive as it is being made.
struct Writer {
    pieces_tx: mpsc::Sender<io::Result<Bytes>>,
    at: UtcTime,
}

impl Backups {
    /// Begins a backup of the present; it comes in pieces, as fast as they are taken. An empty piece
    /// says that it is whole.
    pub async fn begin(
        &self,
        images: Images,
    ) -> Result<mpsc::Receiver<io::Result<Bytes>>, BackupFault> {
        let LogCopy { snapshot, entries, state } =
            self.cluster.copy_log().await.ok_or(BackupFault::Busy)??;
        let blobs = match images {
            Images::Included => self.blobs_of(&state).await?,
            Images::LeftOut => Vec::new(),
        };
        let at = UtcTime(self.clock.timestamp());
        let (first_index, sizes) = (snapshot.meta.index, blobs.clone());
        let about = aside(move || about(&state, first_index, images, &sizes, at)).await;
        let log = aside(move || record::seal(LOG_FORMAT, &entries)).await?;
        let about = serde_json::to_vec_pretty(&about).expect("it has string keys and numbers");
        let small = [
            (Part::About, about.into()),
            (Part::Authority, self.authority.to_pem().into()),
            (Part::State, snapshot.state),
            (Part::Log, log.into()),
        ];
        let (pieces_tx, pieces_rx) = mpsc::channel(PIECES_MAX);
        let (writer, store) = (Writer { pieces_tx, at }, self.blobs.clone());
        tokio::spawn(async move {
            if let Err(error) = writer.write(small.into(), &store, blobs).await {
                // Whoever reads finds the archive cut short by this.
                let _ = writer.pieces_tx.send(Err(error)).await;
            }
        });
        Ok(pieces_rx)
    }

    /// Every blob of every image, none of which is removed for a day from now on.
    async fn blobs_of(&self, state: &State) -> Result<Vec<(Digest, ByteCount)>, BackupFault> {
        let this = self.cluster.status().member;
        if let Some(lacked) = state.images().find(|image| !image.holders.contains(&this)) {
            return Err(BackupFault::Lacks(lacked.name.clone()));
        }
        let images: Vec<ImageId> = state.images().map(|image| image.id).collect();
        let digests = self.blobs.blobs_of(images).await?;
        Ok(self.blobs.promised(digests).await?)
    }
}

fn about(
    state: &State,
    first_index: LogIndex,
    images: Images,
    blobs: &[(Digest, ByteCount)],
    at: UtcTime,
) -> About {
    let cluster = state.cluster().expect("who is let in by a cluster has one");
    About {
        format: FORMAT,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        cluster: cluster.id,
        name: cluster.name.clone(),
        taken_at: at,
        first_index,
        last_index: state.applied(),
        counts: crate::api::counts(state),
        images,
        blobs: blobs.len() as u64,
        blob_bytes: blobs.iter().map(|(_, size)| *size).sum(),
    }
}

impl Writer {
    async fn write(
        &self,
        small: Vec<(Part, Bytes)>,
        store: &BlobStore,
        blobs: Vec<(Digest, ByteCount)>,
    ) -> io::Result<()> {
        for (part, content) in small {
            let size = content.len() as u64;
            self.send(Bytes::copy_from_slice(&part.begin(size, self.at))).await?;
            self.send(content).await?;
            self.send(Bytes::from_static(Part::end(size))).await?;
        }
        for (digest, _) in blobs {
            self.write_blob(store, digest).await?;
        }
        self.send(Bytes::from_static(Part::end_of_all())).await?;
        self.pieces_tx.send(Ok(Bytes::new())).await.map_err(|_| unread())
    }

    async fn write_blob(&self, store: &BlobStore, digest: Digest) -> io::Result<()> {
        let Stored { mut file, len: size, .. } =
            store.stored(digest).await.map_err(io::Error::other)?;
        let header = Part::Blob(digest).begin(size, self.at);
        self.send(Bytes::copy_from_slice(&header)).await?;
        let mut left = size;
        while left > 0 {
            let mut piece = vec![0; PIECE_BYTES.min(usize::try_from(left).unwrap_or(PIECE_BYTES))];
            file.read_exact(&mut piece).await?;
            left -= piece.len() as u64;
            self.send(piece.into()).await?;
        }
        self.send(Bytes::from_static(Part::end(size))).await
    }

    /// Hands out bytes as fast as they are taken.
    async fn send(&self, mut bytes: Bytes) -> io::Result<()> {
        while !bytes.is_empty() {
            let piece = bytes.split_to(bytes.len().min(PIECE_BYTES));
            self.pieces_tx.send(Ok(piece)).await.map_err(|_| unread())?;
        }
        Ok(())
    }
}

fn unread() -> io::Error {
    io::Error::other("nobody reads the backup any more")
}
