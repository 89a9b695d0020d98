//! Copies images to peers, and receives their copies.
//!
//! An image's id is the digest of its manifest, which names the project. A copy therefore has the
//! same id, and VM specs are valid in both clusters.

use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use novacron_api::blob::BLOB_QUERY_DIGESTS_MAX;
use novacron_api::image::ImageReplicated;
use novacron_controlplane_core::State;
use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::command::{ImageCommand, NewImage};
use novacron_controlplane_core::resources::Kind as _;
use novacron_controlplane_core::resources::federation::peer::PeerCluster;
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_controlplane_core::resources::image::{Image, ImageSpec};
use novacron_protocol::federation::image::{ImageRequest, ImageResponse, ImageStep};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::CallRejection;
use novacron_protocol::wire::federation::{FederationRequest, FederationResponse};
use novacron_protocol::{ByteCount, ClusterId, Digest, ImageId, Labels, Name, OperationId};
use novacron_transport::Body;

use super::{Federation, PeerLinkError, PeerLinks};
use crate::blobs::{BlobError, BlobStore};
use crate::cluster::Consistency;

/// Number of blobs sent concurrently, which hides the round trip of each.
const PARALLEL: usize = 4;
/// Timeout of a request that concerns blobs. Four chunks take 34 s at 1 Mbit/s.
const BLOB_TIMEOUT: Duration = Duration::from_secs(120);
/// The peer is assumed to verify an image at least this fast.
const VERIFY_BYTES_PER_S_MIN: u64 = 10_000_000;

/// Failure to copy an image to a peer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ImageCopyError {
    #[error("cannot copy image {0}: it does not exist")]
    Deleted(ImageId),
    #[error("cannot copy the image: the peer has a different image named {0}")]
    NameTaken(Name),
    #[error("cannot copy the image: {0}")]
    Blob(#[from] BlobError),
    #[error("cannot copy the image: {0}")]
    Link(#[from] PeerLinkError),
}

impl ImageCopyError {
    /// Whether trying again would fail in the same way.
    pub(crate) fn is_permanent(&self) -> bool {
        match self {
            // This member may still be fetching the image from the other members.
            Self::Blob(BlobError::Missing(_)) | Self::Link(PeerLinkError::Unreachable { .. }) => {
                false
            }
            Self::Link(PeerLinkError::Rejected { rejection, .. }) => matches!(
                rejection,
                CallRejection::NotFound(_)
                    | CallRejection::Forbidden(_)
                    | CallRejection::Rejected(_)
            ),
            _ => true,
        }
    }
}

/// Makes sure that `peer` has the boot image and the CD-ROM images of `spec`.
///
/// If the peer uses an image's name for other content, the copy's name gets the start of the id as
/// a suffix.
///
/// # Errors
/// If an image cannot be read, or the peer is unreachable or refuses it. A later call resumes.
pub(crate) async fn ensure_images(
    links: &PeerLinks,
    blobs: &BlobStore,
    state: &State,
    peer: ClusterId,
    spec: &VmSpec,
) -> Result<(), ImageCopyError> {
    let mut ids: Vec<ImageId> = spec.cdroms.iter().filter_map(|drive| drive.image).collect();
    ids.extend(spec.image);
    for id in ids {
        let image = state.image(id).ok_or(ImageCopyError::Deleted(id))?;
        let copy = ImageCopy { links, blobs, peer, image };
        match copy.run(image.meta.name.clone()).await {
            Err(ImageCopyError::NameTaken(name)) => copy.run(with_id(&name, id)).await?,
            copied => copied?,
        };
    }
    Ok(())
}

fn with_id(name: &Name, id: ImageId) -> Name {
    let stem: String = name.as_str().chars().take(50).collect();
    let name = format!("{}-{}", stem.trim_end_matches('-'), &id.0.to_string()[..8]);
    name.parse().expect("a shortened name with hex digits is a name")
}

/// The sending side of the copy of one image.
#[derive(Debug)]
pub(crate) struct ImageCopy<'a> {
    pub(crate) links: &'a PeerLinks,
    pub(crate) blobs: &'a BlobStore,
    pub(crate) peer: ClusterId,
    pub(crate) image: &'a Image,
}

impl ImageCopy<'_> {
    /// Sends the blobs that the peer lacks, and registers the image there as `name`.
    ///
    /// # Errors
    /// As for [`ensure_images`], and [`ImageCopyError::NameTaken`] before any blob is sent.
    pub(crate) async fn run(&self, name: Name) -> Result<ImageReplicated, ImageCopyError> {
        let (image, mut sent) = (self.image.meta.id, ByteCount::ZERO);
        let find = self.request(ImageStep::Find { image, name: name.clone() });
        match self.response(self.links.call(self.peer, find).await?)? {
            ImageResponse::Present(name) => return Ok(ImageReplicated { name, sent }),
            ImageResponse::Absent { is_name_taken: false } => {}
            ImageResponse::Absent { .. } => return Err(ImageCopyError::NameTaken(name)),
            _ => return Err(self.unexpected()),
        }
        let digests = Vec::from_iter(self.blobs.blobs_of([image]).await?);
        for batch in digests.chunks(BLOB_QUERY_DIGESTS_MAX) {
            let list = self.call(ImageStep::ListMissing(batch.to_vec()), BLOB_TIMEOUT);
            let ImageResponse::Missing(mut missing) = list.await? else {
                return Err(self.unexpected());
            };
            // A peer must not obtain other blobs by naming their digests.
            missing.retain(|digest| batch.binary_search(digest).is_ok());
            let sends = stream::iter(missing).map(|digest| self.send(digest));
            let mut sends = sends.buffer_unordered(PARALLEL);
            while let Some(size) = sends.next().await {
                sent += size?;
            }
        }
        let verify = Duration::from_secs(self.image.spec.size.0 / VERIFY_BYTES_PER_S_MIN);
        match self.call(ImageStep::Register { image, name }, BLOB_TIMEOUT + verify).await? {
            ImageResponse::Present(name) => Ok(ImageReplicated { name, sent }),
            _ => Err(self.unexpected()),
        }
    }

    async fn send(&self, digest: Digest) -> Result<ByteCount, ImageCopyError> {
        let blob = self.blobs.stored(digest).await?;
        let (request, class) = (self.request(ImageStep::Store(digest)), TrafficClass::Bulk);
        let call = self.links.call_with_body(self.peer, class, request, blob.file, BLOB_TIMEOUT);
        match self.response(call.await?.0)? {
            ImageResponse::Stored => Ok(ByteCount(blob.len)),
            _ => Err(self.unexpected()),
        }
    }

    async fn call(
        &self,
        step: ImageStep,
        timeout: Duration,
    ) -> Result<ImageResponse, ImageCopyError> {
        let call =
            self.links.call_within(self.peer, TrafficClass::Bulk, self.request(step), timeout);
        self.response(call.await?.0)
    }

    fn request(&self, step: ImageStep) -> FederationRequest {
        FederationRequest::Image(ImageRequest { project: self.image.meta.project.clone(), step })
    }

    fn response(&self, response: FederationResponse) -> Result<ImageResponse, ImageCopyError> {
        match response {
            FederationResponse::Image(response) => Ok(response),
            _ => Err(self.unexpected()),
        }
    }

    fn unexpected(&self) -> ImageCopyError {
        self.links.unexpected(self.peer).into()
    }
}

impl Federation {
    /// Serves one step of an image copy from `peer`. Like a user, a peer can only use the blobs that
    /// are in the project's images or that it has uploaded.
    pub(super) async fn serve_image(
        &self,
        peer: &PeerCluster,
        ImageRequest { project, step }: ImageRequest,
        body: &mut Body,
    ) -> Result<FederationResponse, CallRejection> {
        let verb = if matches!(step, ImageStep::Find { .. }) { Verb::Read } else { Verb::Write };
        self.require(peer, verb, AccessKind::Images, &project)?;
        let state = self.cluster.state();
        let missing = || CallRejection::NotFound(format!("there is no project {project}"));
        let project = state.project(project.as_str()).ok_or_else(missing)?;
        Ok(FederationResponse::Image(match step {
            ImageStep::Find { image, name } => self.find_image(project, image, &name).await?,
            ImageStep::ListMissing(digests) if digests.len() > BLOB_QUERY_DIGESTS_MAX => {
                return Err(CallRejection::Rejected("too many digests".to_owned()));
            }
            ImageStep::ListMissing(digests) => {
                let missing = self.blobs.missing_in(&state, project, digests).await;
                ImageResponse::Missing(missing.map_err(rejection)?)
            }
            ImageStep::Store(digest) => {
                self.store_blob(digest, body).await.map_err(rejection)?;
                self.blobs.record_upload(project, digest);
                ImageResponse::Stored
            }
            ImageStep::Register { image, name } => {
                Box::pin(self.register_image(peer, project, image, name)).await?
            }
        }))
    }

    async fn find_image(
        &self,
        project: &Project,
        id: ImageId,
        name: &Name,
    ) -> Result<ImageResponse, CallRejection> {
        let view = self.cluster.read(Consistency::Linearizable).await;
        let state = view.map_err(|error| CallRejection::Unavailable(error.to_string()))?.state;
        let is_in_project = |image: &&Image| image.meta.project == project.meta.name;
        if let Some(image) = state.image(id).filter(is_in_project) {
            return Ok(ImageResponse::Present(image.meta.name.clone()));
        }
        let is_name_taken = state.images().filter(is_in_project).any(|it| it.meta.name == *name);
        Ok(ImageResponse::Absent { is_name_taken })
    }

    async fn store_blob(&self, digest: Digest, body: &mut Body) -> Result<(), BlobError> {
        let (mut upload, mut received) = (self.blobs.upload(digest).await?, 0);
        let interrupted = |error| BlobError::Interrupted(format!("{error}"));
        while let Some(chunk) = body.chunk().await.map_err(interrupted)? {
            received += chunk.len();
            if received > BLOB_BYTES_MAX {
                return Err(BlobError::TooLarge { max: ByteCount(BLOB_BYTES_MAX as u64) });
            }
            upload.write(chunk).await?;
        }
        upload.finish().await.map(drop)
    }

    async fn register_image(
        &self,
        peer: &PeerCluster,
        project: &Project,
        id: ImageId,
        name: Name,
    ) -> Result<ImageResponse, CallRejection> {
        self.require_blobs(project, vec![id.0]).await?;
        let manifest = self.blobs.manifest(id).await.map_err(rejection)?;
        if manifest.project != unless_default(&project.meta.name) {
            return Err(CallRejection::Forbidden("the image is of another project".to_owned()));
        }
        self.require_blobs(project, manifest.chunks().map(|chunk| chunk.digest).collect()).await?;
        let boot = self.blobs.verify(manifest).await.map_err(rejection)?.boot(id);
        // The peer may have lost its permission during the verification.
        self.require(peer, Verb::Write, AccessKind::Images, &project.meta.name)?;
        let command = ImageCommand::Import(NewImage {
            name: name.clone(),
            labels: Labels::default(),
            size: boot.size(),
            boot,
            holder: self.cluster.status().member,
            operation: OperationId::from_uuid(crate::random::uuid(self.clock.timestamp())),
        });
        let project = Some(project.meta.name.clone());
        self.propose(peer.actor(), project.clone(), command).await?;
        let detail = format!("image {name} imported");
        let entry = AuditEntry::system(self.clock.timestamp(), "copy image", detail);
        let (actor, object) = (peer.actor(), Some(ImageSpec::resource_id(id)));
        self.auditor.submit(AuditEntry { actor, project, object, ..entry });
        Ok(ImageResponse::Present(name))
    }

    /// Fails if this member lacks a blob, as when the earlier steps reached another member.
    async fn require_blobs(
        &self,
        project: &Project,
        digests: Vec<Digest>,
    ) -> Result<(), CallRejection> {
        let state = self.cluster.state();
        match self.blobs.missing_in(&state, project, digests).await.map_err(rejection)?.first() {
            Some(digest) => Err(rejection(BlobError::Missing(*digest))),
            None => Ok(()),
        }
    }
}

fn rejection(error: BlobError) -> CallRejection {
    match error {
        BlobError::Missing(_) | BlobError::Interrupted(_) => {
            CallRejection::Unavailable(error.to_string())
        }
        _ => CallRejection::Rejected(error.to_string()),
    }
}
