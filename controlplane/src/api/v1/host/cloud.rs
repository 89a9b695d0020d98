//! Handler for the credentials of cloud hosts.

use novacron_api::host::HostView;
use novacron_api::scheduling::cost::SetCredentials;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_protocol::identity::access::{AccessKind, Verb};

use crate::api::crud::handlers::respond_with_target;
use crate::api::http::{ApiResult, Json};
use crate::api::request::RequestContext;

/// Choose the secret that gives a cloud host access to its account.
///
/// The host's agent receives the secret's value, so this also needs the permission to write the
/// secrets of its project.
#[utoipa::path(put, path = "/api/v1/hosts/{host}/credentials", operation_id = "set_credentials",
    request_body = SetCredentials,
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn set_credentials(
    ctx: RequestContext,
    Json(SetCredentials { secret }): Json<SetCredentials>,
) -> ApiResult {
    if let Some(secret) = &secret {
        let state = ctx.api.cluster.state();
        ctx.caller.require(&state, Verb::Write, AccessKind::Secrets, Some(&secret.project))?;
    }
    let command = |host| HostCommand::SetCredentials { host, secret }.into();
    let change = ctx.change_target::<HostSpec>(command).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}
