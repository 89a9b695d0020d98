//! Handler that copies an image to a peer.

use novacron_api::ProblemCode;
use novacron_api::image::{ImageReplicated, ReplicateImage};
use novacron_controlplane_core::resources::image::ImageSpec;

use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, routes};
use crate::federation::image::{ImageCopy, ImageCopyError};

pub(super) fn routes() -> [Route; 1] {
    routes![replicate]
}

/// Copy an image to a peer.
///
/// Sends only the chunks that the peer lacks, and responds when the peer can use the image.
/// Disconnecting stops the copy, and repeating the request resumes it.
#[utoipa::path(post, path = "/api/v1/images/{image}/replicate",
    params(("image" = String, Path, description = "Name or id of the image")),
    request_body = ReplicateImage,
    responses((status = 200, description = "The peer has the image", body = ImageReplicated)))]
async fn replicate(ctx: RequestContext, Json(request): Json<ReplicateImage>) -> ApiResult {
    ctx.refuse_peers()?;
    let ReplicateImage { to_cluster, name } = request;
    let state = ctx.read_latest().await?.state;
    let image = ctx.find::<ImageSpec>(&state)?;
    let peer = state.peer_cluster_named(&to_cluster).filter(|peer| peer.grants(ctx.project()));
    let peer = peer.ok_or_else(|| {
        find::missing("peer", format!("{to_cluster} for project {}", ctx.project()))
    })?;
    ctx.audit_reveal(image, &format!("copy to peer {to_cluster}")).await?;
    let (links, blobs) = (&ctx.api.federation.links, &ctx.api.blobs);
    let copy = ImageCopy { links, blobs, peer: peer.meta.id, image };
    match Box::pin(copy.run(name.unwrap_or_else(|| image.meta.name.clone()))).await {
        Ok(replicated) => Ok(ApiResponse::ok(&replicated)),
        Err(ImageCopyError::Link(error)) => Err(error.into()),
        Err(error @ ImageCopyError::NameTaken(_)) => {
            let problem = ApiError::new(ProblemCode::NameTaken, error.to_string());
            Err(problem.hint("choose another name for the copy"))
        }
        Err(error) if error.is_permanent() => Err(ApiError::internal(error)),
        Err(error) => Err(ApiError::new(ProblemCode::Unavailable, error.to_string())),
    }
}
