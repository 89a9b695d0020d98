//! VM images.
//!
//! An import uploads all chunks and then the manifest to one member (`/blobs`), and registers the
//! image there with `POST /images`.

use serde::{Deserialize, Serialize};

use crate::api::common::time::UtcTime;
use crate::api::operation::OperationView;
use crate::storage::image::ImageFile;
use crate::{ByteCount, Digest, ImageId, LogIndex, MemberId, Name};

/// Request body of `POST /images`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct CreateImage {
    pub name: Name,
    /// Digest of the manifest blob, which must already be uploaded.
    pub manifest: Digest,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageView {
    pub id: ImageId,
    pub name: Name,
    /// Total size of the image's files.
    pub size: ByteCount,
    pub files: Vec<ImageFile>,
    /// Kernel command line of a direct boot; empty without a kernel.
    pub cmdline: String,
    /// Members that store all blobs of the image.
    pub holders: Vec<MemberId>,
    /// Whether a quorum of voters stores the image.
    pub safe: bool,
    pub created_at: UtcTime,
    /// Log index of the image's last change; also sent, quoted, as the `ETag` header.
    pub etag: LogIndex,
}

/// Response to `POST /images`. The image is usable at once; the operation finishes when a quorum of
/// members stores it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ImageAccepted {
    pub operation: OperationView,
    /// `null` if the image has already been deleted.
    pub image: Option<ImageView>,
}
