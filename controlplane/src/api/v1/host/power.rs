//! Handlers for the BMC and the power of a host.
//!
//! A BMC is on its site's LAN, which members may not reach. Another host of the site talks to it.

use std::time::Duration;

use novacron_api::ProblemCode;
use novacron_api::host::HostView;
use novacron_api::power::{FenceHost, PowerView, SetBmc, SetPower};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{FailoverScope, HostCommand};
use novacron_controlplane_core::resources::host::{Host, HostBmc, HostSpec};
use novacron_controlplane_core::state::sealed::SealPurpose;
use novacron_protocol::HostRef;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::power::{
    BmcAccess, BmcPassword, FENCE_SETTLE_TIMEOUT, HostPower, PowerAction,
};
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use tokio::time::{Instant, sleep};

use crate::api::crud::handlers::respond_with_target;
use crate::api::http::problem::{check_fields, unexpected_response};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::Route;
use crate::api::v1::view;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Even a reading logs in to the BMC, which has few sessions and may lock its user out.
pub(super) fn for_writers(route: Route) -> Route {
    route.needs(Verb::Write, AccessKind::Hosts)
}

/// Set the BMC through which a host is switched on and off.
///
/// Other hosts of its site receive the password. A BMC that reports a running host as off is refused.
#[utoipa::path(put, path = "/api/v1/hosts/{host}/bmc", operation_id = "set_bmc",
    request_body(content = SetBmc, example = json!({
        "settings": {"protocol": "ipmi", "address": "192.0.2.21:623", "user": "admin"},
        "password": "example"})),
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn set_bmc(ctx: RequestContext, Json(request): Json<SetBmc>) -> ApiResult {
    let access = BmcAccess { settings: request.settings, password: request.password };
    check_fields(access.errors().into_iter().map(|it| (format!("/{}", it.field), it.message)))?;
    let state = ctx.read_latest().await?.state;
    let host = ctx.find::<HostSpec>(&state)?;
    // The "off" of another machine's BMC would later start this host's VMs a second time.
    if host.is_connected()
        && let Ok(client) = BmcClient::new(&ctx, &state, host, access.clone())
        && matches!(client.call(&ctx, None).await, Ok(HostPower::Off))
    {
        let detail = format!("cannot set the BMC of {host}: it says that the running host is off");
        let hint = "check that this BMC belongs to the host";
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint(hint));
    }
    let old = host.spec.bmc.as_ref().map(|bmc| &bmc.password);
    let password = ctx.api.keyring.seal_update(SealPurpose::Bmc, old, &access.password.0).await?;
    let bmc = Some(Box::new(HostBmc { settings: access.settings, password }));
    let change = ctx.change(HostCommand::SetBmc { host: host.meta.id, bmc }).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Remove the settings and the password of a host's BMC.
#[utoipa::path(delete, path = "/api/v1/hosts/{host}/bmc", operation_id = "remove_bmc",
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn remove_bmc(ctx: RequestContext) -> ApiResult {
    let command = |host| HostCommand::SetBmc { host, bmc: None }.into();
    let change = ctx.change_target::<HostSpec>(command).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Ask a host's BMC whether the host has power.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/power", operation_id = "get_power",
    responses((status = 200, description = "The BMC's answer", body = PowerView)))]
pub(crate) async fn get_power(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let host = ctx.find::<HostSpec>(&read.state)?;
    let client = BmcClient::open(&ctx, &read.state, host).await?;
    let power = client.call(&ctx, None).await?;
    Ok(ApiResponse::ok(&PowerView { power, via: client.via }).read_from(&read))
}

/// Switch a host on or off through its BMC, and wait until the BMC reports the result.
///
/// The host's operating system and guests get no time to shut down. The request may take 100 s.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/power", operation_id = "set_power",
    request_body(content = SetPower, example = json!({"action": "on"})),
    responses((status = 200, description = "The BMC's answer", body = PowerView)))]
pub(crate) async fn set_power(ctx: RequestContext, Json(request): Json<SetPower>) -> ApiResult {
    let SetPower { action, force } = request;
    let state = ctx.read_latest().await?.state;
    let host = ctx.find::<HostSpec>(&state)?;
    let client = BmcClient::open(&ctx, &state, host).await?;
    // Only a cycle does harm if it is repeated.
    if action == PowerAction::Cycle && ctx.previous_outcome(&state)?.is_some() {
        let detail = format!("an earlier attempt of this request may have cycled {host} already");
        let hint = "check it with `novacron host power status`";
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint(hint));
    }
    ctx.change(HostCommand::RequestPower { host: host.meta.id, action, force }).await?;
    let power = client.call(&ctx, Some(action)).await?;
    Ok(ApiResponse::ok(&PowerView { power, via: client.via }))
}

/// Power a host off through its BMC, and fail its HA VMs over once the BMC reports it off.
///
/// If the BMC does not confirm that, the request fails and no VM moves because of it. The host stays
/// off. The request may take three minutes.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/fence", operation_id = "fence",
    request_body(content = FenceHost, example = json!({"force": false})),
    responses((status = 200, description = "The host", body = HostView)))]
pub(crate) async fn fence(ctx: RequestContext, Json(request): Json<FenceHost>) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    if ctx.previous_outcome(&state)?.is_some() {
        return respond_with_target::<HostSpec>(&ctx, &state);
    }
    let host = ctx.find::<HostSpec>(&state)?;
    let (host, client) = (host.meta.id, BmcClient::open(&ctx, &state, host).await?);
    drop(state);
    // The idempotency key belongs to the last command, so that a retry finishes the work.
    let off = HostCommand::RequestPower { host, action: PowerAction::Off, force: request.force };
    ctx.change_with_key(off.into(), None).await?;
    client.call(&ctx, Some(PowerAction::Off)).await?;
    // If the host is still heard after this, the confirmation is refused.
    let is_up = |state: &State| state.host(host).is_some_and(|it| state.is_known_up(it));
    let deadline = Instant::now() + FENCE_SETTLE_TIMEOUT;
    while is_up(&ctx.api.cluster.state()) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
    if client.call(&ctx, None).await? != HostPower::Off {
        let detail = format!("cannot fence {}: it was powered on again", client.owner);
        return Err(ApiError::new(ProblemCode::BadGateway, detail));
    }
    let down = HostCommand::ConfirmDown { host, vms: FailoverScope::Protected };
    let change = ctx.change(down).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// A BMC, and the host through which this member reaches it.
struct BmcClient {
    /// The host that the BMC controls, as text for messages.
    owner: String,
    access: BmcAccess,
    via: HostRef,
}

impl BmcClient {
    /// Prepares calls to the stored BMC of `host`.
    async fn open(ctx: &RequestContext, state: &State, host: &Host) -> Result<Self, ApiError> {
        let HostBmc { settings, password } = host.require_bmc()?;
        let password = BmcPassword(ctx.api.keyring.open_text(SealPurpose::Bmc, password).await?);
        Self::new(ctx, state, host, BmcAccess { settings: settings.clone(), password })
    }

    fn new(
        ctx: &RequestContext,
        state: &State,
        host: &Host,
        access: BmcAccess,
    ) -> Result<Self, ApiError> {
        let Some(via) = state.bmc_clients(host).find(|peer| ctx.api.peers.reaches(peer)) else {
            let site = host.site_name();
            let detail = format!(
                "cannot reach the BMC of {host}: no other host of site {site} is connected"
            );
            let hint = "a host that is in the site only by its label may need `novacron host move`";
            return Err(ApiError::new(ProblemCode::Conflict, detail).hint(hint));
        };
        Ok(Self { owner: host.to_string(), access, via: view::host_ref(via) })
    }

    /// Applies `action`, if any, and returns what the BMC then reports.
    async fn call(
        &self,
        ctx: &RequestContext,
        action: Option<PowerAction>,
    ) -> Result<HostPower, ApiError> {
        let request = CallRequest::Power { bmc: Box::new(self.access.clone()), action };
        match Box::pin(ctx.call_host(self.via.id, &request)).await? {
            CallResponse::Power(power) => Ok(power),
            CallResponse::Rejected(CallRejection::Rejected(cause)) => {
                let (owner, via) = (&self.owner, &self.via.name);
                let detail = format!("cannot use the BMC of {owner} from host {via}: {cause}");
                Err(ApiError::new(ProblemCode::BadGateway, detail)
                    .hint("the host may be on or off; check the BMC's address, user and password"))
            }
            other => Err(unexpected_response(&other)),
        }
    }
}
