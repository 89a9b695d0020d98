//! Handler for `/cluster/backup`.

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use novacron_api::ProblemCode;
use novacron_archive::ImageInclusion;
use novacron_controlplane_core::command::ClusterCommand;
use novacron_protocol::identity::access::{AccessKind, Verb};

use crate::api::auth::revocation::{revocable_body, revoked};
use crate::api::http::ApiError;
use crate::api::request::RequestContext;
use crate::api::v1::identity::issuer::require_confirmed;
use crate::backup::CreateBackupError;

/// Back up the control plane.
///
/// The response is an unencrypted tar archive that contains the cluster CA's private key; `novacron
/// cluster backup` encrypts it while downloading. An audit event is recorded before the download
/// starts.
#[utoipa::path(post, path = "/api/v1/cluster/backup",
    params(("without_images" = Option<bool>, Query, description = "Omit image contents")),
    responses((status = 200, description = "The backup as a tar archive",
        content_type = "application/x-tar", body = Vec<u8>)))]
pub(crate) async fn backup(mut ctx: RequestContext) -> Result<Response, ApiError> {
    let images = match ctx.params.flag("without_images")? {
        true => ImageInclusion::LeftOut,
        false => ImageInclusion::Included,
    };
    require_confirmed(&ctx, "download a backup of the cluster").await?;
    ctx.change(ClusterCommand::RecordBackup).await?;
    let mut chunks = ctx.api.backups.begin(images, |_| [].into()).await?;
    let archive = stream::poll_fn(move |context| chunks.poll_recv(context));
    let media_type = [(header::CONTENT_TYPE, "application/x-tar")];
    let (cluster, caller) = (ctx.api.cluster.clone(), ctx.caller.clone());
    let revoked = revoked(cluster, ctx.api.clock, caller, Verb::Reveal, AccessKind::Keys);
    let body = revocable_body(archive, revoked);
    Ok((media_type, body).into_response())
}

impl From<CreateBackupError> for ApiError {
    fn from(fault: CreateBackupError) -> Self {
        let detail = fault.to_string();
        match fault {
            CreateBackupError::Busy => Self::new(ProblemCode::Unavailable, detail),
            CreateBackupError::MissingImage(_) => Self::new(ProblemCode::NotReady, detail)
                .hint("use another member, wait for image replication, or omit images"),
            CreateBackupError::Blobs(error) => error.into(),
            CreateBackupError::Keys(error) => error.into(),
            CreateBackupError::Log(error) => Self::internal(error),
        }
    }
}
