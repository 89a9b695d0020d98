//! Replicates images between members, repairs damaged blobs and collects garbage.
//!
//! One task does all three, so garbage collection cannot race with a copy. It is level-triggered:
//! after each state change or failure it fetches the blobs that are still missing.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt as _, stream};
use novacron_controlplane_core::command::{Actor, Envelope, ImageCommand};
use novacron_controlplane_core::resources::image::Image;
use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::types::backoff::Backoff;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, ImageId, MemberId};
use novacron_transport::SessionError;
use tokio::time::{Instant, timeout_at};

use super::gc::GcStats;
use super::{BlobError, BlobStore};
use crate::clock::Clock;
use crate::cluster::{ClusterError, ClusterHandle, Consistency};
use crate::peers::{PeerError, PeerSessions};

/// Error from copying a blob from another member.
#[derive(Debug, thiserror::Error)]
enum CopyError {
    #[error("no member with a replica could serve the blob")]
    NoHolder,
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the source member rejected the request: {0}")]
    Refused(CallRejection),
    #[error("the source member sent an unexpected response")]
    UnexpectedResponse,
    #[error("timed out reading from the source member")]
    Timeout,
    #[error(transparent)]
    Blob(#[from] BlobError),
    #[error("cannot register this member as a holder of the image: {0}")]
    Announce(#[from] ClusterError),
}

/// Number of blobs fetched concurrently from other members. Overlapping the requests for 1 MiB
/// chunks hides their round-trip latency.
const PARALLEL: usize = 4;
/// Downloading a blob from another member fails if no data arrives for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay between a cluster state change and the check for missing images, so that a burst of
/// changes causes one check.
const DEBOUNCE: Duration = Duration::from_millis(100);
/// Delay before retrying a failed image copy.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Interval between passes that repair damaged images and remove unreferenced blobs.
const SCRUB_INTERVAL: Duration = Duration::from_secs(3600);
/// Backoff after a failed image repair pass. The first retry comes early because a member that has
/// just started may simply not be connected to its peers yet.
const SCRUB_BACKOFF: Backoff = Backoff { first: RETRY_DELAY, max: SCRUB_INTERVAL };
/// Time for which garbage collection keeps a blob that no image references. An import uploads its
/// blobs before creating the image, which can take hours over a slow link.
const GC_GRACE: Duration = Duration::from_secs(24 * 3600);

/// Keeps a replica of every image on this member. Runs until the member stops.
pub async fn replicate(
    blobs: BlobStore,
    cluster: ClusterHandle,
    peers: PeerSessions,
    clock: Clock,
) {
    let mut states = cluster.watch();
    let replicator = ImageReplicator { cluster, peers, blobs, clock };
    let mut last_failure = None;
    let (mut scrub_at, mut failures) = (Instant::now(), 0);
    loop {
        let mut failure = None;
        for (image, holders) in replicator.missing_images() {
            if let Err(error) = replicator.copy(image, &holders).await {
                failure = Some(format!("cannot replicate image {image}: {error}"));
            }
        }
        // Log each distinct failure once, because a member may be unreachable for days.
        if let Some(failure) = failure.as_ref().filter(|_| failure != last_failure) {
            tracing::warn!("{failure}");
        }
        last_failure = failure;
        // Remove unreferenced blobs even while image replication is failing, because the cause may
        // be a full disk.
        if Instant::now() >= scrub_at {
            let pause;
            (pause, failures) = match replicator.scrub().await {
                true => (SCRUB_INTERVAL, 0),
                false => (SCRUB_BACKOFF.delay(failures, rand::random()), failures + 1),
            };
            scrub_at = Instant::now() + pause;
        }
        if last_failure.is_some() {
            tokio::time::sleep(RETRY_DELAY).await;
        } else if let Ok(Err(_)) = timeout_at(scrub_at, states.changed()).await {
            return;
        }
        tokio::time::sleep(DEBOUNCE).await;
        states.mark_unchanged();
    }
}

struct ImageReplicator {
    cluster: ClusterHandle,
    peers: PeerSessions,
    blobs: BlobStore,
    clock: Clock,
}

impl ImageReplicator {
    /// Returns the images that this member lacks, each with the members that have it.
    fn missing_images(&self) -> Vec<(ImageId, Vec<MemberId>)> {
        let (state, this) = (self.cluster.state(), self.cluster.status().member);
        if state.member(this).is_none() {
            return Vec::new();
        }
        let lacks = |image: &&Image| !image.status.holders.contains(&this);
        state
            .images()
            .filter(lacks)
            .map(|image| (image.meta.id, image.status.holders.clone()))
            .collect()
    }

    async fn copy(&self, image: ImageId, holders: &[MemberId]) -> Result<(), CopyError> {
        self.fetch_from_any(image.0, holders).await?;
        let manifest = self.blobs.manifest(image).await?;
        let digests = manifest.chunks().map(|chunk| chunk.digest).collect();
        self.fetch_all(self.blobs.missing(digests).await?, holders).await?;
        // The copied image needs no further verification. The original was verified when it was
        // imported, and each downloaded blob matched its digest.
        let member = self.cluster.status().member;
        let command = ImageCommand::AddHolder { image, member }.into();
        let envelope = Envelope::from_actor(self.clock.timestamp(), Actor::Member(member), command);
        match self.cluster.propose(envelope).await?.applied {
            Ok(_) => tracing::info!("replicated image {image}"),
            Err(rejection) => {
                tracing::info!("cannot register the replica of image {image}: {rejection}");
            }
        }
        Ok(())
    }

    /// Repairs the VM images stored on this member, then deletes the blobs that none of them uses.
    /// Returns whether all those images are now intact.
    ///
    /// The list of images comes from a linearizable read. A stale list could omit a new image,
    /// whose blobs would then be deleted.
    ///
    /// The blobs of a partly downloaded image count as unused and may be deleted. That is safe,
    /// because they will be downloaded again.
    async fn scrub(&self) -> bool {
        let Ok(view) = self.cluster.read(Consistency::Linearizable).await else { return false };
        let this = self.cluster.status().member;
        let (mut needed, mut all_complete) = (BTreeSet::new(), true);
        for image in view.state.images().filter(|image| image.status.holders.contains(&this)) {
            match self.repair(image).await {
                Ok((blobs, is_complete)) => {
                    needed.extend(blobs);
                    all_complete &= is_complete;
                }
                Err(error) => {
                    let name = &image.meta.name;
                    tracing::warn!(
                        %error,
                        "image {name} is damaged on this member; skipping blob garbage collection"
                    );
                    return false;
                }
            }
        }
        let now = Duration::from_millis(self.clock.system_time().0);
        let since = SystemTime::UNIX_EPOCH + now.saturating_sub(GC_GRACE);
        match self.blobs.collect(needed, since).await {
            Ok(GcStats { blobs: 0, .. }) => {}
            Ok(GcStats { blobs, size }) => {
                tracing::info!(blobs, %size, "removed blobs that no image needs");
            }
            Err(error) => tracing::warn!(%error, "cannot collect unreferenced blobs"),
        }
        all_complete
    }

    /// Fetches an image's missing blobs. Returns all its digests and whether the image is now
    /// complete.
    async fn repair(&self, image: &Image) -> Result<(BTreeSet<Digest>, bool), CopyError> {
        self.fetch_from_any(image.meta.id.0, &image.status.holders).await?;
        let needed = self.blobs.blobs_of([image.meta.id]).await?;
        let fetched = self.fetch_all(needed.iter().copied(), &image.status.holders).await;
        if let Err(error) = &fetched {
            tracing::warn!(
                %error,
                "image {} is damaged on this member; import it again if this persists", image.meta.name
            );
        }
        Ok((needed, fetched.is_ok()))
    }

    /// Fetches the blobs in `digests` that are not stored locally.
    async fn fetch_all(
        &self,
        digests: impl IntoIterator<Item = Digest>,
        holders: &[MemberId],
    ) -> Result<(), CopyError> {
        let fetches = digests.into_iter().map(|digest| self.fetch_from_any(digest, holders));
        let mut fetches = stream::iter(fetches).buffer_unordered(PARALLEL);
        while let Some(fetched) = fetches.next().await {
            fetched?;
        }
        Ok(())
    }

    async fn fetch_from_any(&self, digest: Digest, holders: &[MemberId]) -> Result<(), CopyError> {
        if self.blobs.size(digest).await?.is_some() {
            return Ok(());
        }
        let mut last = CopyError::NoHolder;
        for holder in holders {
            match self.fetch(digest, *holder).await {
                Ok(()) => return Ok(()),
                Err(error @ CopyError::Blob(BlobError::Full | BlobError::Disk(_))) => {
                    return Err(error);
                }
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn fetch(&self, digest: Digest, holder: MemberId) -> Result<(), CopyError> {
        let request = CallRequest::Blob { digest };
        let call = self.peers.call(Peer::Member(holder), TrafficClass::Bulk, &request);
        let (response, mut body) = call.await?;
        let len = match response {
            CallResponse::Blob { stored_len } if stored_len <= BLOB_BYTES_MAX as u64 => stored_len,
            CallResponse::Rejected(rejection) => return Err(CopyError::Refused(rejection)),
            _ => return Err(CopyError::UnexpectedResponse),
        };
        let mut upload = self.blobs.upload(digest).await?;
        let mut received = 0;
        loop {
            let chunk = tokio::time::timeout(READ_TIMEOUT, body.chunk()).await;
            let Some(chunk) = chunk.map_err(|_| CopyError::Timeout)?? else { break };
            received += chunk.len() as u64;
            if received > len {
                return Err(CopyError::UnexpectedResponse);
            }
            upload.write(chunk).await?;
        }
        upload.finish().await?;
        Ok(())
    }
}
