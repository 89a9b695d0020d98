//! Handlers for `/sites`.

use std::collections::BTreeMap;

use novacron_api::site::{SiteUplinkView, SiteView, UplinkInterface};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::site::Site;
use novacron_daemon::clock;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::query::{
    Aggregation, LabelMatcher, QueryRange, ResultSeries, SeriesQuery, WindowFunction,
};
use novacron_protocol::site::DEFAULT_SITE;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::{ByteCount, Millis, ObjectId, Timestamp, UtcTime};
use novacron_transport::pba::BandwidthCaps;
use uuid::Uuid;

use super::metrics::{origin_of, problem};
use super::{blueprint, view};
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::find;
use crate::api::http::problem::unexpected_response;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::peers::PeerError;
use crate::site_queues::caps_of;
use crate::telemetry::query::QueryScope;

const SAMPLE_AGE_MAX: Millis = Millis(300_000);

pub(super) fn group() -> RouteGroup {
    crud::group::<SiteSpec>()
        .with([
            crud::list::<SiteSpec>(),
            crud::get::<SiteSpec>(),
            crud::create::<SiteSpec>(),
            crud::update::<SiteSpec>(),
            crud::delete::<SiteSpec>(),
        ])
        .with(routes![uplink])
}

/// Show the transfers on a site's uplink, and its traffic in the current month.
#[utoipa::path(get, path = "/api/v1/sites/{site}/uplink",
    responses((status = 200, description = "The queue and the traffic", body = SiteUplinkView)))]
async fn uplink(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let site = find::object::<SiteSpec>(&read.state, ctx.project(), &ctx.target)?;
    let (name, now) = (site.meta.name.to_string(), ctx.api.telemetry.now());
    let mut queue = match ctx.api.peers.leader_session() {
        Some(leader) => {
            let called = leader
                .call(TrafficClass::Command, &CallRequest::SiteQueue { site: name.clone() })
                .await;
            match called.map_err(PeerError::from)?.0 {
                CallResponse::SiteQueue(queue) => queue,
                other => return Err(unexpected_response(&other)),
            }
        }
        None => ctx.api.site_queues.describe(clock::since_boot(), &read.state, &name),
    };
    let may_read = |path: &str| {
        let (project, name) = path.split_once('/')?;
        let vm = find::vm(&read.state, &project.parse().ok()?, name).ok()?;
        let (caller, id) = (&ctx.caller, ResourceId::Vm(vm.meta.id));
        Some(
            caller.may(&read.state, Verb::Read, AccessKind::Vms, Some(&vm.meta.project))
                || caller.may_in_site_of(&read.state, Verb::Read, AccessKind::Vms, id),
        )
    };
    for transfer in &mut queue.transfers {
        transfer.vm.take_if(|path| may_read(path) != Some(true));
    }
    let since = UtcTime(caps_of(&site.spec, now).month_start(now));
    let query = SeriesQuery {
        matchers: vec![in_site(&name)],
        aggregate: Some(Aggregation::Sum),
        group_by: vec!["class".to_owned()],
        ..SeriesQuery::new("novacron_link_traffic_bytes", WindowFunction::Sum)
    };
    let range = QueryRange { start: since, end: UtcTime(now), step_ms: None };
    let result = ctx
        .api
        .queries
        .run_from(origin_of(&ctx, &read.state), &query, &range, &QueryScope::All)
        .await;
    let total = |mut series: ResultSeries| {
        Some((series.labels.remove("class")?, ByteCount(series.values.pop()?? as u64)))
    };
    let traffic = result.map_err(problem)?.series.into_iter().filter_map(total).collect();
    let interfaces = interfaces(&ctx, &read.state, &name).await?;
    let quota = latest(&ctx, &read.state, &name, "novacron_link_quota_used_ratio").await?;
    let quota_used_percent =
        quota.iter().filter_map(|it| Some(((*it.values.last()?)? * 100.0) as u32)).max();
    let view = SiteUplinkView { queue, since, traffic, quota_used_percent, interfaces };
    Ok(ApiResponse::ok(&view).read_from(&read))
}

/// Selects the series of the hosts in `site`. Those of the default site may lack the label.
fn in_site(site: &str) -> LabelMatcher {
    let mut matcher = LabelMatcher::is("site", site);
    matcher.values.extend((site == DEFAULT_SITE).then(String::new));
    matcher
}

/// Returns the recent sample of `metric` from each host of `site`.
async fn latest(
    ctx: &RequestContext,
    state: &State,
    site: &str,
    metric: &str,
) -> Result<Vec<ResultSeries>, ApiError> {
    let now = ctx.api.telemetry.now();
    let range = QueryRange {
        start: UtcTime(Timestamp(now.0.saturating_sub(SAMPLE_AGE_MAX.0))),
        end: UtcTime(now),
        step_ms: None,
    };
    let query = SeriesQuery {
        matchers: vec![in_site(site)],
        ..SeriesQuery::new(metric, WindowFunction::Last)
    };
    let result = ctx.api.queries.run_from(origin_of(ctx, state), &query, &range, &QueryScope::All);
    Ok(result.await.map_err(problem)?.series)
}

async fn interfaces(
    ctx: &RequestContext,
    state: &State,
    site: &str,
) -> Result<Vec<UplinkInterface>, ApiError> {
    let mut flags = BTreeMap::<(String, String), [bool; 2]>::new();
    for (at, flag) in ["active", "failed"].into_iter().enumerate() {
        let series = latest(ctx, state, site, &format!("novacron_link_interface_{flag}")).await?;
        for ResultSeries { mut labels, values, .. } in series {
            let key = ["host", "interface"].map(|it| labels.remove(it).unwrap_or_default());
            flags.entry(key.into()).or_default()[at] = values.last().copied().flatten() > Some(0.5);
        }
    }
    let view = |((host, interface), [is_active, is_failed]): (_, [bool; 2])| UplinkInterface {
        host,
        interface,
        is_active,
        is_failed,
    };
    Ok(flags.into_iter().map(view).collect())
}

impl ApiKind for SiteSpec {
    const PLURAL: &'static str = "sites";
    const ACCESS: AccessKind = AccessKind::Sites;
    type View = SiteView;

    fn view(_: &Api, state: &State, site: &Site) -> SiteView {
        let status = state.site_status(site.meta.name.as_str());
        SiteView { meta: view::meta(&site.meta), spec: site.spec.clone(), status }
    }
}

impl Updatable for SiteSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = checked(input)?;
        Ok(())
    }

    /// Variables become part of the manifests that blueprints apply with their users' permissions.
    fn authorize(ctx: &RequestContext, old: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        if old.map_or(new.variables.is_empty(), |old| old.variables == new.variables) {
            return Ok(());
        }
        let state = ctx.api.cluster.state();
        let allowed = ctx.caller.require(&state, Verb::Write, AccessKind::Blueprints, None);
        allowed.map_err(|error| error.hint("blueprints read a site's variables"))?;
        state
            .blueprints()
            .try_for_each(|it| blueprint::require_rights_of(ctx, &state, it.spec.user))
    }

    /// Labels choose the blueprints of a site, and their templates read them.
    fn authorize_labels(
        ctx: &RequestContext,
        name: &novacron_protocol::Name,
        old: Option<&novacron_protocol::Labels>,
        new: &novacron_protocol::Labels,
    ) -> Result<(), ApiError> {
        let state = ctx.api.cluster.state();
        for blueprint in state.blueprints() {
            if old
                .into_iter()
                .chain([new])
                .any(|it| blueprint.spec.settings.selector.selects_site(name, it))
            {
                let allowed = ctx.caller.require(&state, Verb::Write, AccessKind::Blueprints, None);
                allowed.map_err(|error| error.hint("a blueprint selects the site"))?;
                blueprint::require_rights_of(ctx, &state, blueprint.spec.user)?;
            }
        }
        Ok(())
    }
}

impl Creatable for SiteSpec {
    fn example() -> Self {
        Self { description: "Shop at the harbour".to_owned(), ..Self::default() }
    }

    fn create(id: Uuid, spec: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: checked(spec)?, token: None })
    }
}

fn checked(spec: SiteSpec) -> Result<SiteSpec, ApiError> {
    let caps = || {
        let error = spec.link_caps.as_ref()?.parse::<BandwidthCaps>().err()?;
        Some(("link_caps".to_owned(), error.to_string()))
    };
    match spec.error().or_else(caps) {
        Some((field, message)) => Err(ApiError::invalid(&format!("/spec/{field}"), message)),
        None => Ok(spec),
    }
}
