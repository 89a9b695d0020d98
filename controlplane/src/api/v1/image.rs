//! Handlers for `/images`.

use axum::extract::{Path, State};
use axum::http::StatusCode;
use novacron_controlplane_core::Outcome;
use novacron_controlplane_core::command::{Command, NewImage};
use novacron_protocol::ImageId;
use novacron_protocol::api::image::{CreateImage, ImageAccepted, ImageView};
use novacron_protocol::api::{Page, ProblemCode};

use super::view;
use super::vm::unexpected_outcome;
use crate::api::auth::authenticate::Caller;
use crate::api::http::extract::{Json, QueryParams};
use crate::api::http::page::PageRequest;
use crate::api::http::problem::ApiError;
use crate::api::http::response::{ApiResponse, ApiResult};
use crate::api::{AppliedChange, SharedApi, find};
use crate::blobs::BlobError;

/// List the images.
#[utoipa::path(get, path = "/api/v1/images", tag = "images",
    responses((status = 200, description = "A page of images", body = Page<ImageView>)))]
pub(crate) async fn list(State(api): State<SharedApi>, mut params: QueryParams) -> ApiResult {
    let page: PageRequest<ImageId> = PageRequest::take(&mut params, "images".to_owned())?;
    let read = api.read_as(params).await?;
    let images = read.state.images().filter(|image| page.after.is_none_or(|at| image.id > at));
    let page = page.collect(images, |image| image.id, |image| view::image(&read.state, image));
    Ok(ApiResponse::ok(&page).read_from(&read))
}

/// Show an image.
#[utoipa::path(get, path = "/api/v1/images/{image}", tag = "images",
    params(("image" = String, Path, description = "Id or name")),
    responses((status = 200, description = "The image", body = ImageView)))]
pub(crate) async fn show(
    State(api): State<SharedApi>,
    Path(image): Path<String>,
    params: QueryParams,
) -> ApiResult {
    let read = api.read_as(params).await?;
    let image = find::image(&read.state, &image)?;
    Ok(ApiResponse::ok(&view::image(&read.state, image)).etag(image.changed).read_from(&read))
}

/// Create an image from blobs that were uploaded to this member.
///
/// All chunk and file digests are verified first. VMs can use the image immediately; the operation
/// completes when a majority of members have a replica.
#[utoipa::path(post, path = "/api/v1/images", tag = "images",
    request_body = CreateImage,
    responses((status = 202, description = "It is under way", body = ImageAccepted)))]
pub(crate) async fn create(
    State(api): State<SharedApi>,
    caller: Caller,
    params: QueryParams,
    Json(request): Json<CreateImage>,
) -> ApiResult {
    params.finish()?;
    let image = ImageId(request.manifest);
    let manifest = match api.blobs.manifest(image).await {
        Ok(manifest) => manifest,
        Err(BlobError::Missing(_)) => return Err(blobs_missing("the manifest", 1)),
        Err(error) => return Err(ApiError::from(error).on("/manifest", "not a valid manifest")),
    };
    let digests = manifest.chunks().map(|chunk| chunk.digest).collect();
    let missing = api.blobs.missing(digests).await?.len();
    if missing > 0 {
        return Err(blobs_missing("chunks", missing));
    }
    let manifest = api.blobs.verify(manifest).await?;
    let boot = manifest.boot(image);
    let new = NewImage {
        name: request.name,
        size: boot.size(),
        boot,
        holder: api.cluster.status().member,
        operation: api.new_operation(),
    };
    let change = api.change(&caller, Command::CreateImage(new)).await?;
    accepted(&change)
}

fn blobs_missing(part: &str, count: usize) -> ApiError {
    let detail = format!("{part}: {count} blob(s) are missing on this member");
    let mut failure = ApiError::new(ProblemCode::BlobsMissing, detail);
    failure.problem.missing = Some(count as u64);
    failure.hint("list them with POST /api/v1/blobs/missing and upload them to the same member")
}

fn accepted(change: &AppliedChange) -> ApiResult {
    let Outcome::Image { image, operation } = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    let state = &change.state;
    let started = state.operation(operation);
    let started = started.ok_or_else(|| find::missing("operation", operation))?;
    let image = state.image(image);
    let body = ImageAccepted {
        operation: view::operation(state, started),
        image: image.map(|image| view::image(state, image)),
    };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(state).follow(operation))
}

/// Delete an image that no VM uses.
#[utoipa::path(delete, path = "/api/v1/images/{image}", tag = "images",
    params(("image" = String, Path, description = "Id or name")),
    responses((status = 204, description = "The image was deleted")))]
pub(crate) async fn delete(
    State(api): State<SharedApi>,
    caller: Caller,
    Path(image): Path<String>,
    params: QueryParams,
) -> ApiResult {
    params.finish()?;
    let change = api.change_one(&caller, &image, |image| Command::DeleteImage { image }).await?;
    Ok(ApiResponse::empty().after(&change.state))
}
