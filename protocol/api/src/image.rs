//! VM images.
//!
//! An import uploads all chunks and then the manifest to one member (`/blobs`), and registers the
//! image there with `POST /images`.

use novacron_protocol::storage::image::ImageFile;
use novacron_protocol::{ByteCount, Digest, ImageId, MemberId, Name};
use serde::{Deserialize, Serialize};

use crate::operation::OperationView;
use crate::resource::{ResourceManifest, ResourceMeta};

/// Request body of `POST /images`.
pub type CreateImage = ResourceManifest<ImageSpec>;

/// Content of an image. Immutable.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ImageSpec {
    /// Digest of the manifest blob, which must already be uploaded.
    pub manifest: Digest,
}

/// An image and its replication status.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ImageId>,
    pub spec: ImageSpec,
    /// Total size of the image's files.
    pub size: ByteCount,
    pub files: Vec<ImageFile>,
    /// Kernel command line of a direct boot; empty without a kernel.
    pub cmdline: String,
    /// Members that store all blobs of the image.
    pub holders: Vec<MemberId>,
    /// Whether a quorum of voters stores the image.
    pub safe: bool,
}

/// Response to `POST /images`. The image is usable at once; the operation finishes when a quorum of
/// members stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageAccepted {
    pub operation: OperationView,
    /// The imported image; `null` if it has already been deleted.
    pub image: Option<ImageView>,
}

/// Request body of `POST /image-imports/pull`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PullImage {
    /// Name of the new image.
    pub name: Name,
    /// A name from the catalogue, or the HTTP(S) URL of a qcow2, raw or ISO file.
    pub source: String,
    /// `sha256:HEX`, `sha512:HEX` or the URL of a checksum list. Catalogue images have a default.
    pub checksum: Option<String>,
}

/// Response to `GET /image-imports/catalogue`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageCatalogue {
    pub items: Vec<CatalogueImage>,
}

/// A cloud image that can be pulled by name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CatalogueImage {
    pub name: String,
    pub url: String,
}

/// Request body of `POST /images/{image}/replicate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReplicateImage {
    /// The peer that receives the image.
    pub to_cluster: Name,
    /// Name of the copy. The default is the image's name.
    pub name: Option<Name>,
}

/// Response to `POST /images/{image}/replicate`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ImageReplicated {
    /// The image's name in the peer. A copy that existed before keeps its name.
    pub name: Name,
    /// Compressed size of the blobs that the peer lacked.
    pub sent: ByteCount,
}
