//! Blobs: content-addressed image chunks and manifests.
//!
//! `PUT /blobs/{digest}` accepts the content as zstd frames of at most
//! [`novacron_protocol::limits::BLOB_BYTES_MAX`] bytes in total.

use novacron_protocol::{ByteCount, Digest};
use serde::{Deserialize, Serialize};

/// Request body of `POST /blobs/missing`. Asks a member which of the given blobs it lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MissingBlobs {
    /// Digests to look up, at most [`BLOB_QUERY_DIGESTS_MAX`].
    pub digests: Vec<Digest>,
}

/// Digests of the missing blobs, in request order and without duplicates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MissingBlobsResponse {
    pub missing: Vec<Digest>,
}

/// Response to `PUT /blobs/{digest}`: status 201, or 200 if the blob already existed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct BlobStored {
    pub digest: Digest,
    /// Compressed size of the blob on disk, in bytes.
    pub size: ByteCount,
}

/// Maximum number of digests in a [`MissingBlobs`] request. 10,000 digests are 670 kB of JSON,
/// which fits the body size limit.
pub const BLOB_QUERY_DIGESTS_MAX: usize = 10_000;
