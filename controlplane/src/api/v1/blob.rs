//! Handlers for `/blobs`, which upload image chunks and manifests to this control-plane member's
//! blob store.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt as _;
use novacron_api::ProblemCode;
use novacron_api::blob::{BlobStored, MissingBlobs, MissingBlobsResponse};
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::BLOB_BYTES_MAX;
use novacron_protocol::{ByteCount, Digest};

use crate::api::find;
use crate::api::http::body::{interrupted, too_large};
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::blobs::BlobUpload;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("blobs", AccessKind::Images)
        .with(routes![missing])
        .with(routes![put].map(Route::streamed))
}

/// An upload is aborted when no data arrives for this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Check which of the given image blobs are missing on this control-plane member.
#[utoipa::path(post, path = "/api/v1/blobs/missing",
    request_body = MissingBlobs,
    responses((status = 200, description = "Digests of the missing blobs",
        body = MissingBlobsResponse)))]
async fn missing(ctx: RequestContext, Json(request): Json<MissingBlobs>) -> ApiResult {
    ctx.params.finish()?;
    check_bounds("", &request)?;
    let missing = missing_for_caller(&ctx, request.digests).await?;
    Ok(ApiResponse::ok(&MissingBlobsResponse { missing }))
}

/// Lists the `digests` whose blobs this member lacks or the caller may not use.
pub(super) async fn missing_for_caller(
    ctx: &RequestContext,
    digests: Vec<Digest>,
) -> Result<Vec<Digest>, ApiError> {
    let (blobs, state) = (&ctx.api.blobs, ctx.api.cluster.state());
    Ok(match restricted_to(ctx)? {
        Some(project) => blobs.missing_in(&state, &project, digests).await?,
        None => blobs.missing(digests).await?,
    })
}

/// Returns the project whose blobs the caller may use, or `None` if the caller may use all blobs.
/// That needs cluster-wide write access, because an image's content can be read through a VM.
fn restricted_to(ctx: &RequestContext) -> Result<Option<Project>, ApiError> {
    let state = ctx.api.cluster.state();
    if ctx.caller.may(&state, Verb::Write, AccessKind::Images, None) {
        return Ok(None);
    }
    let project = state.project(ctx.project().as_str()).cloned();
    project.map(Some).ok_or_else(|| find::missing("project", ctx.project()))
}

/// Upload a blob.
///
/// The body consists of zstd frames; the digest is that of the decompressed content. The request is
/// idempotent.
#[utoipa::path(put, path = "/api/v1/blobs/{digest}",
    params(("digest" = Digest, Path, description = "BLAKE3 digest of the decompressed content")),
    request_body(content = Vec<u8>, content_type = "application/octet-stream",
        description = "The blob as zstd frames"),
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
    let project = restricted_to(&ctx)?;
    let may_use = project.as_ref().is_none_or(|it| ctx.api.blobs.has_uploaded(it, digest));
    if may_use && let Some(size) = ctx.api.blobs.size(digest).await? {
        return Ok(ApiResponse::ok(&BlobStored { digest, size }));
    }
    let upload = ctx.api.blobs.upload(digest).await?;
    let size = receive(upload, request.into_body()).await?;
    if let Some(project) = &project {
        ctx.api.blobs.record_upload(project, digest);
    }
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
