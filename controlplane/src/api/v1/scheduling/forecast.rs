//! Forecasts of VMs and hosts, right-sizing advice, and the days until the cluster is full.

use std::collections::BTreeSet;
use std::sync::Arc;

use novacron_api::scheduling::forecast::{
    CapacityForecast, DemandForecast, HostForecastView, LoadView, RightSizingReport, VmForecastView,
};
use novacron_controlplane_core::forecast::advice::{SHRINK_HISTORY, advise};
use novacron_controlplane_core::forecast::trend::cluster_usage;
use novacron_controlplane_core::forecast::{Forecasts, Load, active_vms, reservation};
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::{PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use novacron_protocol::metrics::query::{Aggregation, QueryRange, SeriesQuery, WindowFunction};
use novacron_protocol::scheduling::forecast::SizeAdvice;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{Name, Timestamp, UtcTime};

use crate::api::find;
use crate::api::http::{ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::{metrics, view};
use crate::telemetry::query::{QueryScope, SiteScope};
use crate::threads::run_blocking;

const DAY_MS: u64 = 86_400_000;
/// The days from which a trend is computed: whole weeks, so that weekends do not bias it.
const TREND_DAYS: u64 = 28;

pub(crate) fn group() -> RouteGroup {
    RouteGroup::new("forecast", AccessKind::Vms)
        .with(routes![of_vm, advice])
        .with(routes![of_host, capacity].map(|it| it.needs(Verb::Read, AccessKind::Hosts)))
}

/// Show the expected CPU and memory demand of a VM.
#[utoipa::path(get, path = "/api/v1/vms/{vm}/forecast",
    responses((status = 200, description = "The forecast", body = VmForecastView)))]
async fn of_vm(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let vm = ctx.find::<VmSpec>(&read.state)?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let known = forecasts.vm(vm.meta.id);
    let summary =
        known.map_or("no usable recent metrics; using the reservation".to_owned(), |it| {
            let memory =
                it.memory_max_mib.map_or("; too few reports of the guest's memory use", |_| "");
            format!("from {:.2} hours of metrics{memory}", it.history.0 as f64 / 3.6e6)
        });
    let view = VmForecastView {
        vm: view::vm_ref(vm),
        forecast: describe(&forecasts, &[vm], summary),
        sampled_at: known.map(|it| UtcTime(it.recent_at)),
        advice: known.and_then(|it| advise(vm, it)),
    };
    Ok(ApiResponse::ok(&view).read_from(&read))
}

/// Show the expected CPU and memory demand of the VMs on a host.
#[utoipa::path(get, path = "/api/v1/hosts/{host}/forecast",
    responses((status = 200, description = "The forecast", body = HostForecastView)))]
async fn of_host(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let host = find::host(&read.state, &ctx.target)?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let vms: Vec<&Vm> = active_vms(&read.state, host.meta.id).collect();
    let missing = vms.iter().filter(|vm| forecasts.vm(vm.meta.id).is_none()).count();
    let summary = match (missing, vms.len()) {
        (_, 0) => "the host runs no VMs".to_owned(),
        (0, _) => "from the metrics of every VM".to_owned(),
        (_, all) => format!("using the reservation for {missing} of {all} VMs, which lack metrics"),
    };
    let view = HostForecastView {
        host: view::host_ref(host),
        forecast: describe(&forecasts, &vms, summary),
        online_cpus: forecasts.host_sample(host.meta.id).map(|it| it.cpus),
    };
    Ok(ApiResponse::ok(&view).read_from(&read))
}

/// List the VMs that are too large or too small for their load.
#[utoipa::path(get, path = "/api/v1/forecast/advice",
    params(
        ("limit" = Option<u32>, Query, description = "Maximum number of VMs"),
        ("all_projects" = Option<bool>, Query,
            description = "Include every project that the caller may read")),
    responses((status = 200, description = "The advice", body = RightSizingReport)))]
async fn advice(mut ctx: RequestContext) -> ApiResult {
    let limit = ctx.params.number("limit", 1..=PAGE_LIMIT_MAX.into())?;
    let limit = limit.unwrap_or(PAGE_LIMIT_DEFAULT.into()) as usize;
    let all_projects = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    let projects: BTreeSet<Name> =
        ctx.vm_projects(&read.state, all_projects).into_iter().cloned().collect();
    let (state, forecasts) = (Arc::clone(&read.state), ctx.api.queries.leader_forecasts().await);
    let report = run_blocking(move || {
        let (mut items, mut without_history) = (Vec::new(), 0);
        for vm in state.vms().filter(|vm| projects.contains(&vm.meta.project)) {
            let forecast = forecasts.vm(vm.meta.id);
            without_history += u32::from(forecast.is_none_or(|it| it.history < SHRINK_HISTORY));
            items.extend(forecast.and_then(|it| advise(vm, it)));
        }
        let total = items.len() as u32;
        items.sort_by_key(priority);
        items.truncate(limit);
        RightSizingReport { items, total, without_history }
    });
    Ok(ApiResponse::ok(&report.await).read_from(&read))
}

/// Estimate the days until the cluster runs out of each resource.
#[utoipa::path(get, path = "/api/v1/forecast/capacity",
    responses((status = 200, description = "The trends", body = CapacityForecast)))]
async fn capacity(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let query = SeriesQuery {
        group_by: vec!["resource".to_owned()],
        aggregate: Some(Aggregation::Max),
        ..SeriesQuery::new("novacron_member_cluster_used", WindowFunction::Max)
    };
    let now = ctx.api.telemetry.now();
    let start = UtcTime(Timestamp(now.0.saturating_sub((TREND_DAYS - 1) * DAY_MS)));
    let range = QueryRange { start, end: UtcTime(now), step_ms: Some(DAY_MS) };
    let scope = QueryScope::Limited {
        projects: Vec::new(),
        hosts: false,
        members: true,
        sites: SiteScope::default(),
    };
    let origin = metrics::origin_of(&ctx, &read.state);
    let history = ctx.api.queries.run_from(origin, &query, &range, &scope).await;
    let history = history.map_err(metrics::problem)?;
    let forecasts = ctx.api.queries.leader_forecasts().await;
    let trends = cluster_usage(&read.state, &forecasts).into_iter().map(|usage| {
        let name = usage.resource.to_string();
        let series = history.series.iter().find(|it| it.labels.get("resource") == Some(&name));
        usage.trend(series.map_or(&[], |it| &it.values))
    });
    let view = CapacityForecast { resources: trends.collect(), warnings: history.warnings };
    Ok(ApiResponse::ok(&view).read_from(&read))
}

/// Sorts undersized VMs first, and the rest by what they free, counting a vCPU as 4 GiB.
fn priority(advice: &SizeAdvice) -> (bool, i64) {
    let cpus = i64::from(advice.recommended_cpus.0) - i64::from(advice.cpus.0);
    let bytes = advice.recommended_memory.0 as i64 - advice.memory.0 as i64;
    (cpus <= 0 && bytes <= 0, cpus * (4 << 30) + bytes)
}

fn describe(forecasts: &Forecasts, vms: &[&Vm], summary: String) -> DemandForecast {
    let sum = forecasts.sum(vms.iter().copied());
    let cores = |milli: u32| f64::from(milli) / 1e3;
    let view = |load: Load| LoadView {
        cpu_cores: cores(load.cpu_milli),
        memory_bytes: u64::from(load.memory_mib) << 20,
    };
    let hours = (0..24).filter(|_| sum.forecast_vms > 0).map(|hour| {
        let each = vms.iter().map(|vm| match forecasts.vm(vm.meta.id) {
            Some(forecast) => forecast.daily.mean_milli(hour),
            None => reservation(vm).cpu_milli,
        });
        cores(each.fold(0, u32::saturating_add))
    });
    DemandForecast {
        summary,
        confidence_percent: sum.confidence_permille / 10,
        reserved: view(vms.iter().fold(Load::default(), |sum, vm| sum + reservation(vm))),
        recent: view(sum.recent),
        mean: view(sum.mean),
        peak: view(sum.peak),
        planned: view(sum.demand),
        hourly_cpu_cores: hours.collect(),
    }
}
