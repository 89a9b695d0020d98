//! Handlers for `/cluster/recovery`.

use novacron_api::cluster::recovery::{
    AcceptRestore, ClusterRecoveryView, RecoveryModeView, SetRecoveryKey,
};
use novacron_archive::BackupKey;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::ClusterCommand;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::TEXT_LEN_MAX;

use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::v1::identity::issuer::require_confirmed;

/// Show whether the cluster is in recovery mode, and how its hosts differ from the restored backup.
#[utoipa::path(get, path = "/api/v1/cluster/recovery",
    responses((status = 200, description = "The state of recovery", body = ClusterRecoveryView)))]
pub(super) async fn show_recovery(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&view(&ctx, &read.state)).read_from(&read))
}

/// End the recovery mode that follows a restore.
///
/// Hosts then receive their desired state, and the leader's schedules resume.
#[utoipa::path(post, path = "/api/v1/cluster/recovery/accept",
    request_body = AcceptRestore,
    responses((status = 200, description = "The state of recovery", body = ClusterRecoveryView)))]
pub(super) async fn accept_restore(
    ctx: RequestContext,
    Json(request): Json<AcceptRestore>,
) -> ApiResult {
    let state = ctx.change(ClusterCommand::AcceptRestore { force: request.force }).await?.state;
    Ok(ApiResponse::ok(&view(&ctx, &state)).after(&state))
}

/// Set the recovery key, which opens every repository and control-plane backup.
///
/// Also needs the permission to write repositories. An earlier key still opens what it did before.
#[utoipa::path(put, path = "/api/v1/cluster/recovery/key",
    request_body = SetRecoveryKey,
    responses((status = 200, description = "The state of recovery", body = ClusterRecoveryView)))]
pub(super) async fn set_recovery_key(
    ctx: RequestContext,
    Json(request): Json<SetRecoveryKey>,
) -> ApiResult {
    ctx.caller.require(&ctx.api.cluster.state(), Verb::Write, AccessKind::Repositories, None)?;
    require_confirmed(&ctx, "set the recovery key").await?;
    let public_key = request.public_key;
    if public_key.len() > TEXT_LEN_MAX || !BackupKey::is_public(&public_key) {
        return Err(ApiError::invalid(
            "/public_key",
            "must be an age public key, which starts with `age1`",
        ));
    }
    let state = ctx.change(ClusterCommand::SetRecoveryKey { public_key }).await?.state;
    Ok(ApiResponse::ok(&view(&ctx, &state)).after(&state))
}

fn view(ctx: &RequestContext, state: &State) -> ClusterRecoveryView {
    let may_read = |kind| ctx.caller.may(state, Verb::Read, kind, None);
    let mode = state.recovery_mode().map(|mode| {
        let (sees_hosts, sees_vms) = (may_read(AccessKind::Hosts), may_read(AccessKind::Vms));
        let hosts = |is_silent: bool| {
            let selected =
                state.hosts().filter(|it| sees_hosts && it.status.needs_resync == is_silent);
            selected.map(|host| host.meta.name.clone()).collect()
        };
        let differences = Vec::from_iter(mode.differences.iter().filter(|_| sees_vms).cloned());
        RecoveryModeView {
            state_at: mode.state_at.into(),
            reported_hosts: hosts(false),
            silent_hosts: hosts(true),
            omitted: mode.omitted + (mode.differences.len() - differences.len()) as u32,
            differences,
        }
    });
    let is_shown = mode.is_none() && may_read(AccessKind::Hosts);
    let awaited = state.hosts().filter(|host| is_shown && host.is_awaited());
    let awaited_hosts = awaited.map(|host| host.meta.name.clone()).collect();
    ClusterRecoveryView { has_key: state.recovery_key().is_some(), mode, awaited_hosts }
}
