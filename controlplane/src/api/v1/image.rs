//! Handlers for `/images`.

pub(super) mod import;
mod replicate;

use axum::http::StatusCode;
use novacron_api::ProblemCode;
use novacron_api::image::{CreateImage, ImageAccepted, ImageSpec as ImageInput, ImageView};
use novacron_api::resource::ResourceManifest;
use novacron_controlplane_core::command::{ImageCommand, NewImage};
use novacron_controlplane_core::resources::image::{Image, ImageSpec};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::storage::image::{ImageBoot, ImageManifest};
use novacron_protocol::{ImageId, Labels, Name};

use super::{blob, view};
use crate::api::context::Api;
use crate::api::crud::handlers::check_unchanged;
use crate::api::crud::{self, ApiKind, Updatable};
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{RouteGroup, routes};
use crate::blobs::BlobError;

pub(super) fn group() -> RouteGroup {
    crud::group::<ImageSpec>()
        .with([crud::list::<ImageSpec>(), crud::get::<ImageSpec>(), crud::used_by::<ImageSpec>()])
        .with(routes![create])
        .with(replicate::routes())
        .with([crud::update::<ImageSpec>(), crud::delete::<ImageSpec>()])
}

impl ApiKind for ImageSpec {
    const PLURAL: &'static str = "images";
    const ACCESS: AccessKind = AccessKind::Images;
    type View = ImageView;

    fn view(_: &Api, state: &State, image: &Image) -> ImageView {
        ImageView {
            meta: view::meta(&image.meta),
            spec: image.spec.to_input(),
            size: image.spec.size,
            files: image.spec.boot.files.clone(),
            cmdline: image.spec.boot.cmdline.clone(),
            holders: image.status.holders.clone(),
            safe: state.is_image_safe(image),
        }
    }
}

impl Updatable for ImageSpec {
    type Input = ImageInput;

    fn to_input(&self) -> ImageInput {
        ImageInput { manifest: self.boot.image.0 }
    }

    fn update(&mut self, input: ImageInput) -> Result<(), ApiError> {
        check_unchanged("/spec/manifest", &self.to_input(), &input)
    }
}

/// Create an image from blobs that were uploaded to this member.
///
/// All chunk and file digests are verified first. VMs can use the image immediately; the operation
/// completes when a majority of members have a replica.
///
/// A manifest that does not name the request's project is copied, so the image gets another id.
#[utoipa::path(post, path = "/api/v1/images",
    params(("dry_run" = Option<bool>, Query, description = "Validate the request only")),
    request_body = ResourceManifest<ImageInput>,
    responses(
        (status = 202, description = "The operation has started", body = ImageAccepted),
        (status = 200, description = "The image (dry run)", body = ImageView),
    ))]
async fn create(mut ctx: RequestContext, Json(request): Json<CreateImage>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let image = ImageId(request.spec.manifest);
    if !blob::missing_for_caller(&ctx, vec![image.0]).await?.is_empty() {
        return Err(blobs_missing("the manifest", 1));
    }
    let manifest = match ctx.api.blobs.manifest(image).await {
        Ok(manifest) => manifest,
        Err(BlobError::Missing(_)) => return Err(blobs_missing("the manifest", 1)),
        Err(error) => {
            return Err(ApiError::from(error).on("/spec/manifest", "not a valid manifest"));
        }
    };
    let digests = manifest.chunks().map(|chunk| chunk.digest).collect();
    let missing = blob::missing_for_caller(&ctx, digests).await?.len();
    if missing > 0 {
        return Err(blobs_missing("chunks", missing));
    }
    let manifest = ctx.api.blobs.verify(manifest).await?;
    let boot = assign_to_project(&ctx, image, manifest).await?;
    register(&ctx, request.name, request.labels, boot, dry_run).await
}

/// Adds an image, whose blobs this member has verified, to the cluster state.
async fn register(
    ctx: &RequestContext,
    name: Name,
    labels: Labels,
    boot: ImageBoot,
    dry_run: bool,
) -> ApiResult {
    let new = NewImage {
        name,
        labels,
        size: boot.size(),
        boot,
        holder: ctx.api.cluster.status().member,
        operation: ctx.new_operation(),
    };
    let AppliedChange { outcome, state } = ctx.submit(ImageCommand::Import(new), dry_run).await?;
    let Outcome::Image { image, operation } = outcome else {
        return Err(unexpected_outcome(&outcome));
    };
    let image = state.image(image).map(|image| ImageSpec::view(&ctx.api, &state, image));
    if dry_run {
        return Ok(ApiResponse::ok(&image));
    }
    let started = state.store().require(operation)?;
    let body = ImageAccepted { operation: view::operation(&state, started), image };
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &body).after(&state).follow(operation))
}

/// Returns the boot data of an image with the files of `manifest` in the request's project. If the
/// manifest names another project, stores a copy, whose digest becomes the image's id.
async fn assign_to_project(
    ctx: &RequestContext,
    id: ImageId,
    manifest: ImageManifest,
) -> Result<ImageBoot, ApiError> {
    let project = unless_default(ctx.project());
    if manifest.project == project {
        return Ok(manifest.boot(id));
    }
    store_manifest(ctx, ImageManifest { project, ..manifest }).await
}

async fn store_manifest(
    ctx: &RequestContext,
    manifest: ImageManifest,
) -> Result<ImageBoot, ApiError> {
    let (id, content) = manifest.to_blob().map_err(ApiError::internal)?;
    ctx.api.blobs.put_content(content.into()).await?;
    Ok(manifest.boot(id))
}

fn blobs_missing(part: &str, count: usize) -> ApiError {
    let detail = format!("{part}: {count} blob(s) are missing on this member");
    let mut failure = ApiError::new(ProblemCode::BlobsMissing, detail);
    failure.problem.missing = Some(count as u64);
    failure.hint("list them with POST /api/v1/blobs/missing and upload them to the same member")
}
