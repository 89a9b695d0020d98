//! Requests that copy an image to a peer.
//!
//! The steps are those of an import: ask which blobs are missing, upload them, and register the
//! image. Each step is idempotent, so a copy resumes by starting again.

use serde::{Deserialize, Serialize};

use crate::{Digest, ImageId, Name};

/// One step of an image copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRequest {
    pub project: Name,
    pub step: ImageStep,
}

/// What an [`ImageRequest`] asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageStep {
    /// Looks for `image`, and checks whether it could be registered as `name`.
    Find { image: ImageId, name: Name },
    /// Asks which blobs the responding member lacks, among at most
    /// the API's `BLOB_QUERY_DIGESTS_MAX`.
    ListMissing(Vec<Digest>),
    /// Stores the blob whose zstd frames follow as the request's body.
    Store(Digest),
    /// Verifies the stored blobs and adds the image to the cluster state.
    Register { image: ImageId, name: Name },
}

/// Response to an [`ImageRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImageResponse {
    /// The cluster has the image under this name.
    Present(Name),
    /// The cluster does not have the image.
    Absent {
        is_name_taken: bool,
    },
    Missing(Vec<Digest>),
    Stored,
}
