//! Handlers for `/image-imports`, which create an image from a whole file in one request.
//!
//! A member holds the cluster's keys and its Raft log, so it unpacks and converts files only for
//! users who may manage members. Others do that with the CLI on their own machine.

use std::sync::Arc;

use axum::extract::Request;
use futures_util::StreamExt as _;
use novacron_api::ProblemCode;
use novacron_api::image::{CatalogueImage, ImageAccepted, ImageCatalogue, PullImage};
use novacron_import::{ImportError, catalogue, is_url};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::storage::image::ImageManifest;
use novacron_protocol::{Labels, Name};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::timeout;

use super::{register, store_manifest};
use crate::api::find;
use crate::api::http::body::interrupted;
use crate::api::http::extract::bad_param;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::v1::blob::STALL_TIMEOUT;
use crate::blobs::IncomingDisk;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("image-imports", AccessKind::Images)
        .with(routes![list_catalogue].map(Route::any_user))
        .with(routes![upload].map(Route::streamed))
        .with(routes![pull])
}

/// List the cloud images that can be pulled by name.
#[utoipa::path(get, path = "/api/v1/image-imports/catalogue",
    responses((status = 200, description = "The catalogue", body = ImageCatalogue)))]
async fn list_catalogue(mut ctx: RequestContext) -> ApiResult {
    ctx.params.consistency()?;
    ctx.params.finish()?;
    let entries = catalogue::load(&[]).map_err(ApiError::internal)?.into_iter();
    let items = entries.map(|(name, entry)| CatalogueImage { name, url: entry.url }).collect();
    Ok(ApiResponse::ok(&ImageCatalogue { items }))
}

/// Create an image from an uploaded file.
///
/// Without `convert`, it must be a qcow2, raw or ISO file.
#[utoipa::path(post, path = "/api/v1/image-imports/upload",
    params(
        ("name" = Name, Query, description = "Name of the new image"),
        ("raw" = Option<bool>, Query, description = "Treat any content as a raw disk"),
        ("convert" = Option<bool>, Query,
            description = "Unpack archives and convert other disk formats; needs `write members`"),
    ),
    request_body(content = Vec<u8>, content_type = "application/octet-stream",
        description = "The file"),
    responses((status = 202, description = "The image is usable", body = ImageAccepted)))]
async fn upload(mut ctx: RequestContext, request: Request) -> ApiResult {
    let name: Name = ctx.params.one("name")?.ok_or_else(|| bad_param("name", "is required"))?;
    let (is_raw, convert) = (ctx.params.flag("raw")?, ctx.params.flag("convert")?);
    let mut body = request.into_body().into_data_stream();
    let _permit = admit(&ctx, &name).await?;
    let mut disk = start(&ctx, is_raw, convert).await?;
    let stalled = |_| interrupted("the upload stalled");
    while let Some(piece) = timeout(STALL_TIMEOUT, body.next()).await.map_err(stalled)? {
        disk.write(&piece.map_err(interrupted)?).await?;
    }
    finish(&ctx, name, disk).await
}

/// Create an image from a file that this member downloads.
///
/// Responds when the download is complete; disconnecting cancels it. A URL can reach the members'
/// private network, so giving one also needs the permission `write members`.
#[utoipa::path(post, path = "/api/v1/image-imports/pull",
    params(
        ("convert" = Option<bool>, Query,
            description = "Unpack archives and convert other disk formats; needs `write members`"),
    ),
    request_body = PullImage,
    responses((status = 202, description = "The image is usable", body = ImageAccepted)))]
async fn pull(mut ctx: RequestContext, Json(request): Json<PullImage>) -> ApiResult {
    let PullImage { name, source, checksum } = request;
    let convert = ctx.params.flag("convert")?;
    if is_url(&source) || checksum.as_deref().is_some_and(is_url) {
        let allowed =
            ctx.caller.require(&ctx.api.cluster.state(), Verb::Write, AccessKind::Members, None);
        allowed
            .map_err(|error| error.hint("pull an image from the catalogue, or upload the file"))?;
    }
    let (url, checksum) = match catalogue::load(&[]).map_err(ApiError::internal)?.remove(&source) {
        Some(entry) => (entry.url, checksum.or(Some(entry.checksum))),
        None if is_url(&source) => (source, checksum),
        None => {
            return Err(ApiError::invalid("/source", "must be a catalogue name or an HTTP(S) URL"));
        }
    };
    let permit = admit(&ctx, &name).await?;
    let mut disk = start(&ctx, false, convert).await?;
    let (pieces_tx, mut pieces_rx) = mpsc::channel::<Vec<u8>>(4);
    let download = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        novacron_import::stream(&url, checksum.as_deref(), |piece| {
            pieces_tx.blocking_send(piece.to_vec()).is_ok()
        })
    });
    while let Some(piece) = pieces_rx.recv().await {
        disk.write(&piece).await?;
    }
    match download.await.map_err(ApiError::internal)? {
        Ok(()) => {}
        Err(error @ ImportError::Download { .. }) => {
            return Err(ApiError::invalid("/source", error));
        }
        Err(error) => return Err(ApiError::invalid("/checksum", error)),
    }
    finish(&ctx, name, disk).await
}

/// Reports the errors that are known before the transfer, and reserves one of the import slots.
async fn admit(ctx: &RequestContext, name: &Name) -> Result<OwnedSemaphorePermit, ApiError> {
    let (state, project) = (ctx.read_latest().await?.state, ctx.project());
    state.project(project.as_str()).ok_or_else(|| find::missing("project", project))?;
    let is_taken = state.images().any(|it| it.meta.project == *project && it.meta.name == *name);
    if is_taken && ctx.previous_outcome(&state)?.is_none() {
        let error = ApiError::new(ProblemCode::NameTaken, format!("image {name} already exists"));
        return Err(error.on("/name", "is already in use"));
    }
    Arc::clone(&ctx.api.imports).try_acquire_owned().map_err(|_| {
        ApiError::new(ProblemCode::TooManyRequests, "this member is importing too many images")
    })
}

/// Prepares to receive the file. `is_raw` takes precedence over `convert`.
async fn start(
    ctx: &RequestContext,
    is_raw: bool,
    convert: bool,
) -> Result<IncomingDisk, ApiError> {
    let store = ctx.api.blobs.clone();
    if is_raw || !convert {
        return Ok(IncomingDisk::unchanged(store, is_raw));
    }
    ctx.caller
        .require(&ctx.api.cluster.state(), Verb::Write, AccessKind::Members, None)
        .map_err(|error| error.hint("convert the file locally with `novacron image import`"))?;
    Ok(IncomingDisk::converted(store).await?)
}

async fn finish(ctx: &RequestContext, name: Name, disk: IncomingDisk) -> ApiResult {
    let files = vec![Box::pin(disk.finish()).await?];
    let manifest =
        ImageManifest { project: unless_default(ctx.project()), files, cmdline: String::new() };
    let boot = store_manifest(ctx, manifest).await?;
    // The caller may have lost the permission during the transfer.
    ctx.caller.require(
        &ctx.api.cluster.state(),
        Verb::Write,
        AccessKind::Images,
        Some(ctx.project()),
    )?;
    register(ctx, name, Labels::default(), boot, false).await
}
