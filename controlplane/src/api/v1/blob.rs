//! Handlers for `/blobs`, which upload image chunks and manifests to this control-plane member's
//! blob store.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt as _;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::blob::{
    BLOB_QUERY_DIGESTS_MAX, BlobStored, MissingBlobs, MissingBlobsResponse,
};
use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::{ByteCount, Digest};

use crate::api::auth::authorize::KindPolicy;
use crate::api::http::body::{interrupted, too_large};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::blobs::BlobUpload;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("blobs", KindPolicy::WORKLOAD)
        .with(routes![missing])
        .with(routes![put].map(Route::streamed))
}

/// An upload is aborted when no data arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Check which of the given image blobs are missing on this control-plane member.
#[utoipa::path(post, path = "/api/v1/blobs/missing",
    request_body = MissingBlobs,
    responses((status = 200, description = "Digests of the missing blobs",
        body = MissingBlobsResponse)))]
async fn missing(ctx: RequestContext, Json(request): Json<MissingBlobs>) -> ApiResult {
    ctx.params.finish()?;
    if request.digests.len() > BLOB_QUERY_DIGESTS_MAX {
        return Err(ApiError::invalid(
            "/digests",
            format!("must be at most {BLOB_QUERY_DIGESTS_MAX}"),
        ));
    }
    let missing = ctx.api.blobs.missing(request.digests).await?;
    Ok(ApiResponse::ok(&MissingBlobsResponse { missing }))
}

/// Upload a blob.
///
/// The body consists of zstd frames; the digest is that of the decompressed content. The request is
/// idempotent.
#[utoipa::path(put, path = "/api/v1/blobs/{digest}",
    params(("digest" = Digest, Path, description = "BLAKE3 digest of the decompressed content")),
    request_body(content = Vec<u8>, content_type = "application/zstd"),
    responses(
        (status = 201, description = "The blob was stored", body = BlobStored),
        (status = 200, description = "The blob already exists", body = BlobStored),
    ))]
async fn put(ctx: RequestContext, request: Request) -> ApiResult {
    ctx.params.finish()?;
    let digest: Digest =
        ctx.target.parse().map_err(|error: novacron_protocol::types::digest::DigestError| {
            ApiError::new(ProblemCode::InvalidParameter, error.to_string())
                .on("{digest}", error.to_string())
        })?;
    check_media_type(request.headers())?;
    if let Some(size) = ctx.api.blobs.size(digest).await? {
        return Ok(ApiResponse::ok(&BlobStored { digest, size }));
    }
    let upload = ctx.api.blobs.upload(digest).await?;
    let size = receive(upload, request.into_body()).await?;
    Ok(ApiResponse::json(StatusCode::CREATED, &BlobStored { digest, size }))
}

async fn receive(mut upload: BlobUpload, body: Body) -> Result<ByteCount, ApiError> {
    let mut stream = body.into_data_stream();
    let mut received = 0;
    loop {
        let chunk = match tokio::time::timeout(STALL_TIMEOUT, stream.next()).await {
            Ok(Some(Ok(chunk))) => chunk,
            Ok(None) => return Ok(upload.finish().await?),
            Ok(Some(Err(error))) => return Err(interrupted(error)),
            Err(_) => return Err(interrupted("the upload stalled")),
        };
        received += chunk.len();
        if received > BLOB_BYTES_MAX {
            return Err(too_large(BLOB_BYTES_MAX));
        }
        upload.write(chunk).await?;
    }
}

fn check_media_type(headers: &HeaderMap) -> Result<(), ApiError> {
    let Some(value) = headers.get(header::CONTENT_TYPE) else { return Ok(()) };
    match value.to_str() {
        Ok("application/zstd" | "application/octet-stream") => Ok(()),
        _ => Err(ApiError::new(
            ProblemCode::UnsupportedMediaType,
            "a blob must be uploaded as zstd frames",
        )
        .hint("set the header Content-Type: application/zstd")),
    }
}
