//! Handlers for `/images`.

use axum::http::StatusCode;
use novacron_controlplane_core::command::{ImageCommand, NewImage};
use novacron_controlplane_core::resources::image::{Image, ImageSpec};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::ImageId;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::image::{
    CreateImage, ImageAccepted, ImageSpec as ImageInput, ImageView,
};
use novacron_protocol::api::resource::ResourceManifest;

use super::view;
use crate::api::auth::authorize::KindPolicy;
use crate::api::context::Api;
use crate::api::crud;
use crate::api::crud::handlers::check_unchanged;
use crate::api::crud::{ApiKind, Updatable};
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::{AppliedChange, RequestContext};
use crate::api::routes::{RouteGroup, routes};
use crate::blobs::BlobError;

pub(super) fn group() -> RouteGroup {
    crud::group::<ImageSpec>()
        .with([crud::list::<ImageSpec>(), crud::get::<ImageSpec>()])
        .with(routes![create])
        .with([crud::update::<ImageSpec>(), crud::delete::<ImageSpec>()])
}

impl ApiKind for ImageSpec {
    const PLURAL: &'static str = "images";
    const POLICY: KindPolicy = KindPolicy::WORKLOAD;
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
    let manifest = match ctx.api.blobs.manifest(image).await {
        Ok(manifest) => manifest,
        Err(BlobError::Missing(_)) => return Err(blobs_missing("the manifest", 1)),
        Err(error) => {
            return Err(ApiError::from(error).on("/spec/manifest", "not a valid manifest"));
        }
    };
    let digests = manifest.chunks().map(|chunk| chunk.digest).collect();
    let missing = ctx.api.blobs.missing(digests).await?.len();
    if missing > 0 {
        return Err(blobs_missing("chunks", missing));
    }
    let manifest = ctx.api.blobs.verify(manifest).await?;
    let boot = manifest.boot(image);
    let new = NewImage {
        name: request.name,
        labels: request.labels,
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

fn blobs_missing(part: &str, count: usize) -> ApiError {
    let detail = format!("{part}: {count} blob(s) are missing on this member");
    let mut failure = ApiError::new(ProblemCode::BlobsMissing, detail);
    failure.problem.missing = Some(count as u64);
    failure.hint("list them with POST /api/v1/blobs/missing and upload them to the same member")
}
