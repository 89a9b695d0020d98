//! Handlers for `/hosts`.

mod cloud;
mod domain;
mod drain;
mod drives;
mod logs;
mod power;
mod revoke;
mod updates;

use novacron_api::host::{
    ConfirmDown, CordonHost, HostSpec as HostInput, HostView, LostVms, RenameHost,
};
use novacron_controlplane_core::command::{FailoverScope, HostCommand};
use novacron_controlplane_core::resources::host::{Host, HostSpec};
use novacron_controlplane_core::{Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::site::SITE_LABEL;

use super::view;
use crate::api::context::Api;
use crate::api::crud::handlers::respond_with_target;
use crate::api::crud::{self, ApiKind, Updatable};
use crate::api::http::extract::{bad_header, check_bounds};
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};

pub(super) fn group() -> RouteGroup {
    crud::group::<HostSpec>()
        .with([crud::list::<HostSpec>(), crud::get::<HostSpec>(), crud::update::<HostSpec>()])
        .with(routes![delete].map(Route::conditional))
        .with(routes![cordon, uncordon, confirm_down, drain::drain, cloud::set_credentials])
        .with(routes![rename, replace, power::fence])
        .with(routes![power::set_bmc, power::remove_bmc].map(power::for_writers))
        .with(routes![power::get_power, power::set_power].map(power::for_writers))
        .with(routes![revoke::revoke].map(|it| it.needs(Verb::Delete, AccessKind::Hosts)))
        .with(routes![domain::list, drives::list, updates::list])
        .with(routes![logs::read].map(|it| it.needs(Verb::Reveal, AccessKind::Hosts)))
        .with(routes![drives::format].map(|it| it.needs(Verb::Write, AccessKind::Pools)))
        .with(routes![domain::adopt].map(|it| it.needs(Verb::Write, AccessKind::Adoption)))
}

impl ApiKind for HostSpec {
    const PLURAL: &'static str = "hosts";
    const ACCESS: AccessKind = AccessKind::Hosts;
    type View = HostView;

    fn view(_: &Api, state: &State, host: &Host) -> HostView {
        view::host(state, host)
    }
}

impl Updatable for HostSpec {
    const READ_ONLY_LABELS: bool = true;
    type Input = HostInput;

    fn to_input(&self) -> HostInput {
        HostInput {
            cordon: self.cordon.clone(),
            taints: self.taints.clone(),
            site: self.site.clone(),
            labels: self.labels.clone(),
            projects: Some(self.projects.clone()).filter(|it| !it.is_empty()),
            devices: Some(self.devices.clone()).filter(|it| !it.is_empty()),
            interfaces: self.interfaces.clone(),
        }
    }

    fn update(&mut self, input: HostInput) -> Result<(), ApiError> {
        check_bounds("/spec", &input)?;
        (self.cordon, self.taints) = (input.cordon, input.taints);
        if input.labels.as_ref().is_some_and(|it| it.value(SITE_LABEL).is_some()) {
            return Err(ApiError::invalid(
                "/spec/labels",
                "must not contain `site`; set the field `site`",
            ));
        }
        // A client that does not know of these fields must not clear them.
        self.site = input.site.or(self.site.take());
        self.labels = input.labels.or(self.labels.take());
        self.interfaces = input.interfaces.or(self.interfaces.take());
        if let Some(projects) = input.projects {
            self.projects = projects;
        }
        if let Some(devices) = input.devices {
            self.devices = devices;
        }
        Ok(())
    }

    fn authorize(ctx: &RequestContext, old: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        if old.is_none_or(|old| old.devices != new.devices) {
            let state = ctx.api.cluster.state();
            ctx.caller.require(&state, Verb::Write, AccessKind::HostDevices, None)?;
        }
        if old.is_none_or(|old| old.interfaces != new.interfaces) {
            let state = ctx.api.cluster.state();
            ctx.caller.require(&state, Verb::Write, AccessKind::Networks, None)?;
        }
        // These decide which VMs and keys the host gets.
        if old.is_some_and(|old| {
            (&old.site, &old.labels, &old.projects) == (&new.site, &new.labels, &new.projects)
        }) {
            return Ok(());
        }
        ctx.caller.require(&ctx.api.cluster.state(), Verb::Write, AccessKind::Sites, None)
    }
}

/// Cordon a host, so that no new VMs are placed on it.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/cordon",
    request_body = CordonHost,
    responses((status = 200, description = "The host", body = HostView)))]
async fn cordon(ctx: RequestContext, Json(request): Json<CordonHost>) -> ApiResult {
    check_bounds("", &request)?;
    let command = |host| HostCommand::Cordon { host, reason: request.reason }.into();
    let change = ctx.change_target::<HostSpec>(command).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Uncordon a host, so that VMs can be placed on it again.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/uncordon",
    responses((status = 200, description = "The host", body = HostView)))]
async fn uncordon(ctx: RequestContext) -> ApiResult {
    let change =
        ctx.change_target::<HostSpec>(|host| HostCommand::Uncordon { host }.into()).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Confirm that an unreachable host is powered off, so that its VMs fail over without a vote of
/// its site.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/confirm-down",
    request_body = ConfirmDown,
    responses((status = 200, description = "The host", body = HostView)))]
async fn confirm_down(ctx: RequestContext, Json(request): Json<ConfirmDown>) -> ApiResult {
    let vms = match request.vms {
        LostVms::Protected => FailoverScope::Protected,
        LostVms::All => FailoverScope::All,
    };
    let change =
        ctx.change_target::<HostSpec>(|host| HostCommand::ConfirmDown { host, vms }.into()).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Rename a host, without affecting its VMs.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/rename",
    request_body(content = RenameHost, example = json!({"name": "h1"})),
    responses((status = 200, description = "The host", body = HostView)))]
async fn rename(ctx: RequestContext, Json(RenameHost { name }): Json<RenameHost>) -> ApiResult {
    let change =
        ctx.change_target::<HostSpec>(|host| HostCommand::Rename { host, name }.into()).await?;
    let Outcome::Host(id) = change.outcome else { return Err(unexpected_outcome(&change.outcome)) };
    let host = view::host(&change.state, change.state.store::<HostSpec>().require(id)?);
    Ok(ApiResponse::ok(&host).after(&change.state))
}

/// Announce that a reinstalled or new machine takes a host's place.
///
/// The machine joins with a token for this host. Each VM whose disks it lacks then recovers from its
/// newest replica or backup. A VM without one waits.
#[utoipa::path(post, path = "/api/v1/hosts/{host}/replace",
    responses((status = 200, description = "The host", body = HostView)))]
async fn replace(ctx: RequestContext) -> ApiResult {
    let change = ctx.change_target::<HostSpec>(|host| HostCommand::Replace { host }.into()).await?;
    respond_with_target::<HostSpec>(&ctx, &change.state)
}

/// Remove a host that has no VMs, and revoke its certificate.
///
/// With `lost=true` an unreachable host is removed even if it has VMs. HA VMs are
/// restarted on other hosts; the others stay stopped until they are started or deleted.
#[utoipa::path(delete, path = "/api/v1/hosts/{host}",
    params(
        ("lost" = Option<bool>, Query, description = "The host is permanently lost")),
    responses((status = 204, description = "The host was removed")))]
async fn delete(mut ctx: RequestContext) -> ApiResult {
    if !ctx.params.flag("lost")? {
        return crud::handlers::delete::<HostSpec>(ctx).await;
    }
    if ctx.expected.is_some() {
        return Err(bad_header("If-Match", "cannot be combined with lost=true"));
    }
    let command = |host| HostCommand::RemoveLost { host }.into();
    Ok(ApiResponse::empty().after(&ctx.change_target::<HostSpec>(command).await?.state))
}
