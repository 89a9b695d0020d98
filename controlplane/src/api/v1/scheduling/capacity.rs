//! Handlers for `/what-if`, `/failover-capacity`, `/cost-estimate` and `/usage`.

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_api::scheduling::capacity::{WhatIfReport, WhatIfRequest};
use novacron_api::scheduling::cost::{CostComparison, UsageReport};
use novacron_controlplane_core::State;
use novacron_controlplane_core::constraints::reserve;
use novacron_controlplane_core::controllers::what_if::WhatIf;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::scheduling::usage::DAY_S;
use novacron_controlplane_core::scheduler::HostIndex;
use novacron_protocol::capacity::FailoverCapacity;
use novacron_protocol::host::HostCapacity;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{VCPUS_MAX, VCPUS_MIN};
use novacron_protocol::scheduling::cost::USAGE_DAYS_MAX;
use novacron_protocol::{ByteCount, HostId, Timestamp, UtcTime, VcpuCount};

use crate::api::find;
use crate::api::http::extract::{bad_param, check_bounds};
use crate::api::http::problem::check_fields;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::threads::run_blocking;

const DAY_MS: u64 = DAY_S * 1000;
const PERIOD_DAYS_DEFAULT: u64 = 30;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("capacity", AccessKind::Vms)
        .with(routes![usage])
        .with(routes![cost_estimate])
        .with(routes![what_if, failover].map(|route| route.needs(Verb::Read, AccessKind::Hosts)))
}

/// Simulate the failure of a host, rack or site, or the creation of VMs.
///
/// Changes nothing. Also needs the permission to read the VMs of all projects.
#[utoipa::path(post, path = "/api/v1/what-if", operation_id = "what_if",
    params(("project" = Option<String>, Query, description = "The project of the added VMs")),
    request_body = WhatIfRequest,
    responses((status = 200, description = "The result", body = WhatIfReport)))]
async fn what_if(ctx: RequestContext, Json(mut request): Json<WhatIfRequest>) -> ApiResult {
    ctx.caller.require(&ctx.api.cluster.state(), Verb::Read, AccessKind::Vms, None)?;
    if let Some(add) = &mut request.add {
        check_bounds("/add", &*add)?;
        // User-data would have to be encrypted, and may name a secret that the caller cannot read.
        add.spec.cloud_init = Default::default();
        let errors = add.spec.errors().into_iter();
        check_fields(errors.map(|it| (format!("/add/spec/{}", it.field), it.message)))?;
    }
    let turn = Arc::clone(&ctx.api.what_if).lock_owned().await;
    let read = ctx.read_latest().await?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    run_blocking(move || {
        // The lock outlives a client that disconnects.
        let _turn = turn;
        let failed = failed_hosts(&read.state, &request)?;
        let mut simulation = WhatIf::new(&read.state, ctx.project().clone());
        let failure = (!failed.is_empty()).then(|| simulation.fail(&failed)).transpose()?;
        let addition = request.add.map(|add| {
            let mut index = HostIndex::new(&read.state);
            index.set_forecasts(forecasts);
            let added = simulation.add(&add, index, || ctx.new_id());
            added.map_err(|rejection| ApiError::from(rejection).with_spec_at("/add/spec"))
        });
        let report = WhatIfReport { failure, addition: addition.transpose()? };
        Ok(ApiResponse::ok(&report).read_from(&read))
    })
    .await
}

fn failed_hosts(state: &State, request: &WhatIfRequest) -> Result<BTreeSet<HostId>, ApiError> {
    let mut failed = BTreeSet::from_iter(find::host_id(state, request.host.as_deref())?);
    let (rack, site) = (request.rack.as_deref(), request.site.as_deref());
    let Some(name) = rack.or(site) else { return Ok(failed) };
    let is_inside = |host: &&Host| {
        (rack.is_none() || host.rack() == rack) && (site.is_none() || host.site() == site)
    };
    let inside: Vec<&Host> = state.hosts().filter(is_inside).collect();
    let Some(first) = inside.first() else {
        let error = find::missing(if rack.is_some() { "rack" } else { "site" }, name);
        return Err(error.hint("racks and sites come from the host labels `rack` and `site`"));
    };
    if inside.iter().any(|host| host.site() != first.site()) {
        return Err(ApiError::invalid(
            "/site",
            format!("is needed: several sites have rack {name}"),
        ));
    }
    failed.extend(inside.iter().map(|host| host.meta.id));
    Ok(failed)
}

/// Get the capacity that is reserved for the failover of HA VMs (N+1).
///
/// Also needs the permission to read the VMs of all projects.
#[utoipa::path(get, path = "/api/v1/failover-capacity",
    responses((status = 200, description = "The reservations", body = FailoverCapacity)))]
async fn failover(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    ctx.caller.require(&read.state, Verb::Read, AccessKind::Vms, None)?;
    Ok(ApiResponse::ok(&reserve::report(&read.state)).read_from(&read))
}

/// Compare the price of a VM in each host group and on each cloud host that the project may use.
#[utoipa::path(get, path = "/api/v1/cost-estimate", operation_id = "cost_estimate",
    params(
        ("cpus" = u32, Query, minimum = 1, description = "Number of vCPUs"),
        ("memory" = String, Query, description = "Memory size, such as `4GiB`"),
        ("disk" = Option<String>, Query, description = "Total size of the disks; by default 0"),
    ),
    responses((status = 200, description = "The prices, cheapest first", body = CostComparison)))]
async fn cost_estimate(mut ctx: RequestContext) -> ApiResult {
    let required = |name| bad_param(name, "is required");
    let cpus = ctx.params.number("cpus", u64::from(VCPUS_MIN)..=u64::from(VCPUS_MAX))?;
    let cpus = cpus.and_then(|cpus| u32::try_from(cpus).ok()).ok_or_else(|| required("cpus"))?;
    let memory = ctx.params.one("memory")?.ok_or_else(|| required("memory"))?;
    let disk = ctx.params.one("disk")?.unwrap_or(ByteCount::ZERO);
    let read = ctx.read().await?;
    let size = HostCapacity { cpus: VcpuCount(cpus), memory, disk };
    let items = read.state.cost_options(ctx.project(), size);
    Ok(ApiResponse::ok(&CostComparison { items }).read_from(&read))
}

/// Report the resources that projects reserved in a period, and their cost.
///
/// The period consists of whole UTC days, and is cut to the last 400 days.
#[utoipa::path(get, path = "/api/v1/usage",
    params(
        ("from" = Option<String>, Query, format = Date,
            description = "The first day; by default the period has 30 days"),
        ("to" = Option<String>, Query, format = Date,
            description = "The last day; by default today"),
        ("all_projects" = Option<bool>, Query,
            description = "Report every project whose VMs the user may read"),
    ),
    responses((status = 200, description = "The usage of each project", body = UsageReport)))]
async fn usage(mut ctx: RequestContext) -> ApiResult {
    let now = ctx.api.clock.timestamp();
    let tomorrow = now.0 / DAY_MS + 1;
    let end = day(&mut ctx, "to")?.map_or(tomorrow, |last| last + 1);
    let first = day(&mut ctx, "from")?.unwrap_or(end.saturating_sub(PERIOD_DAYS_DEFAULT));
    if first >= end {
        return Err(bad_param("from", "must not be after the last day of the period"));
    }
    let days = first.max(tomorrow.saturating_sub(USAGE_DAYS_MAX)).min(end)..end;
    let all = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    run_blocking(move || {
        let state = &read.state;
        let names = ctx.vm_projects(state, all).into_iter();
        let projects = names.filter_map(|name| state.project(name.as_str()));
        let items = projects.map(|it| state.usage_ledger().totals(it, days.clone(), now)).collect();
        let [from, to] = [days.start, days.end].map(|day| Timestamp(day * DAY_MS).min(now).into());
        Ok(ApiResponse::ok(&UsageReport { from, to, items }).read_from(&read))
    })
    .await
}

/// Takes a date from the query parameters, and returns it as days since 1970.
fn day(ctx: &mut RequestContext, name: &str) -> Result<Option<u64>, ApiError> {
    let Some(date) = ctx.params.text(name)? else { return Ok(None) };
    match format!("{date}T00:00:00Z").parse() {
        Ok(UtcTime(midnight)) => Ok(Some(midnight.0 / DAY_MS)),
        Err(_) => Err(bad_param(name, "must be a date such as 2026-03-01")),
    }
}
