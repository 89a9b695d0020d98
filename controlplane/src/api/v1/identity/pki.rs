//! Handlers that show and rotate the cluster CA.

use axum::http::StatusCode;
use novacron_api::identity::ca::{CaView, RotateCa};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::PkiCommand;
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::pki::trust::roots_pem;

use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::v1::view;
use crate::secrets::SealPurpose;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("ca", AccessKind::Keys)
        .with(routes![show].map(Route::any_user))
        .with(routes![rotate])
}

/// Show the cluster's CA certificates and the progress of a rotation.
#[utoipa::path(get, path = "/api/v1/cluster/ca",
    responses((status = 200, description = "The cluster CA", body = CaView)))]
pub(crate) async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&view(&ctx, &read.state)).read_from(&read))
}

/// Replace the cluster CA and all certificates, without downtime.
///
/// The response names the rotation's operation. When that is done, all join tokens are
/// deleted. A request during a rotation starts no second one, but can make it strict.
#[utoipa::path(post, path = "/api/v1/cluster/rotate-ca",
    request_body = RotateCa,
    responses((status = 202, description = "The rotation is in progress", body = CaView)))]
pub(crate) async fn rotate(ctx: RequestContext, Json(request): Json<RotateCa>) -> ApiResult {
    let authority = ctx.api.authority.current();
    let (next, key) = authority.successor().map_err(ApiError::internal)?;
    let key = ctx.api.keyring.seal(SealPurpose::Authority, &key).await?;
    let current = authority.certificate().to_vec();
    let change =
        ctx.change(PkiCommand::Begin { current, next, key, strict: request.strict }).await?;
    Ok(ApiResponse::json(StatusCode::ACCEPTED, &view(&ctx, &change.state)).after(&change.state))
}

pub(in crate::api::v1) fn view(ctx: &RequestContext, state: &State) -> CaView {
    let authority = ctx.api.authority.current();
    let trust = state.pki().trust.as_deref().unwrap_or(authority.trust());
    let (mut waiting_for, mut absent_hosts) = (Vec::new(), Vec::new());
    if ctx.caller.may(state, Verb::Read, AccessKind::Keys, None) {
        let name = |peer| match peer {
            Peer::Member(id) => state.member(id).map(|it| format!("member {}", it.meta.name)),
            Peer::Host(id) => state.host(id).map(|it| format!("host {}", it.meta.name)),
        };
        waiting_for.extend(ctx.api.authority.waiting_for(state).into_iter().filter_map(name));
        let absent = state.pki().absent.keys().filter_map(|id| state.host(*id));
        absent_hosts.extend(absent.map(|host| host.meta.name.clone()));
    }
    let (generation, phase) = (trust.epoch.generation, trust.epoch.phase);
    let operation = view::latest_operation(state, OperationSubject::Authority);
    CaView { generation, phase, ca_pem: roots_pem(trust), waiting_for, absent_hosts, operation }
}
