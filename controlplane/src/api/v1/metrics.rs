//! `/metrics/...`: queries of metric history.

pub(super) mod alert;

mod scrape;

use std::sync::Arc;
use std::time::Duration;

use novacron_api::ProblemCode;
use novacron_api::metrics::{BATCH_QUERIES_MAX, MetricNames, QueryBatch};
use novacron_controlplane_core::State;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::ProjectSpec;
use novacron_protocol::metrics::query::{
    Aggregation, LabelMatcher, QUERY_DURATION_MS_MAX, QUERY_WINDOW_MS_DEFAULT, QueryRange,
    QueryResult, SeriesQuery, WindowFunction,
};
use novacron_protocol::{Name, Timestamp, UtcTime};
use novacron_tsdb::query::QueryError;
use strum::VariantArray as _;

use crate::api::auth::authorize::{RouteAccess, authorize};
use crate::api::http::extract::bad_param;
use crate::api::http::{ApiError, ApiResponse, ApiResult, QueryParams};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::telemetry::query::{QueryOrigin, QueryScope, SiteScope};

/// Maximum number of points in all results of a batch.
const BATCH_POINTS_MAX: usize = 1_000_000;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("metrics", AccessKind::Metrics)
        .with(routes![query, batch, names].map(Route::any_user))
        .with(routes![scrape::targets, scrape::scrape_host])
        .with(routes![compact].map(|route| route.needs(Verb::Write, AccessKind::Members)))
}

/// Query the history of a metric.
///
/// Series of VMs need `read vms` in their project, those of hosts `read hosts`, and those of
/// members `read metrics`. A role in a site covers the site's hosts and VMs. A query that is too
/// large fails with `limit-reached`.
#[utoipa::path(get, path = "/api/v1/metrics/query",
    params(
        ("metric" = String, Query, description = "Name of the metric"),
        ("match" = Option<String>, Query,
            description = "Comma-separated label matchers, such as `vm=web|db,device!=vda`"),
        ("function" = Option<String>, Query,
            description = "Function of the samples in each window; `last` if omitted"),
        ("window_ms" = Option<u64>, Query,
            description = "Length of the window before each point; the step or range if omitted"),
        ("percentile" = Option<f64>, Query,
            description = "For the `percentile` function and aggregation; 95 if omitted"),
        ("aggregate" = Option<String>, Query,
            description = "Combines the series of each group; `sum` if only `group_by` is given"),
        ("group_by" = Option<String>, Query, description = "Comma-separated label names"),
        ("top" = Option<u32>, Query, description = "Keep this many series with the highest mean"),
        ("start" = Option<String>, Query, description = "Start of the range, in UTC"),
        ("since_ms" = Option<u64>, Query,
            description = "Length of the range, instead of `start`; five minutes if omitted"),
        ("end" = Option<String>, Query, description = "End of the range, in UTC; now if omitted"),
        ("step_ms" = Option<u64>, Query,
            description = "Time between points; if omitted, there is one point at the end"),
        ("project" = Option<String>, Query,
            description = "The project whose VMs to include; `default` if omitted"),
        ("all_projects" = Option<bool>, Query,
            description = "Include the VMs of every project that the caller may read")),
    responses((status = 200, description = "The selected series", body = QueryResult)))]
async fn query(mut ctx: RequestContext) -> ApiResult {
    let query = take_query(&mut ctx.params)?;
    let range = take_range(&mut ctx.params, ctx.api.telemetry.now())?;
    let all_projects = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    admit(&ctx, &read.state, &query.metric, all_projects)?;
    let scope = scope_with_sites(&ctx, &read.state, all_projects);
    let origin = origin_of(&ctx, &read.state);
    let result = ctx.api.queries.run_from(origin, &query, &range, &scope).await.map_err(problem)?;
    Ok(ApiResponse::ok(&result).read_from(&read))
}

/// Run several metric queries in one request.
///
/// Each query needs the same permission as in `/metrics/query`. If one fails, the request fails.
#[utoipa::path(get, path = "/api/v1/metrics/batch",
    params(
        ("query" = Option<Vec<String>>, Query,
            description = "Query strings of `/metrics/query`, without the choice of project"),
        ("project" = Option<String>, Query,
            description = "The project whose VMs to include; `default` if omitted"),
        ("all_projects" = Option<bool>, Query,
            description = "Include the VMs of every project that the caller may read")),
    responses((status = 200, description = "The result of each query", body = QueryBatch)))]
async fn batch(mut ctx: RequestContext) -> ApiResult {
    let (texts, now) = (ctx.params.all("query"), ctx.api.telemetry.now());
    if texts.len() > BATCH_QUERIES_MAX {
        return Err(bad_param("query", format!("given more than {BATCH_QUERIES_MAX} times")));
    }
    let queries: Result<Vec<_>, _> = texts.iter().map(|text| parse_query(text, now)).collect();
    let queries = queries.map_err(|error| {
        // The detail already names the parameter within the nested query.
        let detail = &error.problem.detail;
        ApiError::new(ProblemCode::InvalidParameter, detail.clone()).on("?query", detail.clone())
    })?;
    let all_projects = ctx.params.flag("all_projects")?;
    let read = ctx.read().await?;
    let scope = scope_with_sites(&ctx, &read.state, all_projects);
    let (mut results, mut points) = (Vec::new(), 0);
    for (query, range) in &queries {
        admit(&ctx, &read.state, &query.metric, all_projects)?;
        let origin = origin_of(&ctx, &read.state);
        let result =
            ctx.api.queries.run_from(origin, query, range, &scope).await.map_err(problem)?;
        points += result.times_ms.len() * result.series.len();
        if points > BATCH_POINTS_MAX {
            let detail = format!("the results have more than {BATCH_POINTS_MAX} points");
            return Err(ApiError::new(ProblemCode::LimitReached, detail));
        }
        results.push(result);
    }
    Ok(ApiResponse::ok(&QueryBatch { results }).read_from(&read))
}

fn parse_query(text: &str, now: Timestamp) -> Result<(SeriesQuery, QueryRange), ApiError> {
    let mut params = QueryParams::parse(text)?;
    let parsed = (take_query(&mut params)?, take_range(&mut params, now)?);
    params.finish().map(|()| parsed)
}

/// List the metrics that have stored samples.
#[utoipa::path(get, path = "/api/v1/metrics/names",
    responses((status = 200, description = "The metrics, by name", body = MetricNames)))]
async fn names(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let items = ctx.api.queries.names(origin_of(&ctx, &read.state)).await.map_err(problem)?;
    Ok(ApiResponse::ok(&MetricNames { items }).read_from(&read))
}

/// Compress this member's recent metric samples into blocks now.
#[utoipa::path(post, path = "/api/v1/metrics/compact",
    responses((status = 204, description = "The samples are compressed and on disk")))]
async fn compact(ctx: RequestContext) -> ApiResult {
    ctx.params.finish()?;
    let store = Arc::clone(&ctx.api.telemetry.store);
    let result = tokio::task::spawn_blocking(move || store.compact()).await;
    result.map_err(ApiError::internal)?.map_err(ApiError::internal)?;
    Ok(ApiResponse::empty())
}

fn take_query(params: &mut QueryParams) -> Result<SeriesQuery, ApiError> {
    let matchers: Result<Vec<_>, _> =
        take_list(params, "match")?.iter().map(|it| it.parse::<LabelMatcher>()).collect();
    Ok(SeriesQuery {
        metric: params.text("metric")?.ok_or_else(|| bad_param("metric", "is required"))?,
        matchers: matchers.map_err(|error| bad_param("match", error.message))?,
        function: params.choice("function", WindowFunction::VARIANTS)?.unwrap_or_default(),
        window_ms: params.one("window_ms")?,
        percentile: params.one("percentile")?,
        aggregate: params.choice("aggregate", Aggregation::VARIANTS)?,
        group_by: take_list(params, "group_by")?,
        top: params.one("top")?,
    })
}

fn take_list(params: &mut QueryParams, name: &str) -> Result<Vec<String>, ApiError> {
    let text = params.text(name)?.unwrap_or_default();
    Ok(text.split_terminator(',').map(str::to_owned).collect())
}

fn take_range(params: &mut QueryParams, now: Timestamp) -> Result<QueryRange, ApiError> {
    let end = params.one::<UtcTime>("end")?.unwrap_or(UtcTime(now));
    let start = params.one::<UtcTime>("start")?;
    let since_ms = params.number("since_ms", 1..=QUERY_DURATION_MS_MAX)?;
    if start.is_some() && since_ms.is_some() {
        return Err(bad_param("since_ms", "cannot be combined with start"));
    }
    let since = Timestamp(end.0.0.saturating_sub(since_ms.unwrap_or(QUERY_WINDOW_MS_DEFAULT)));
    Ok(QueryRange { start: start.unwrap_or(UtcTime(since)), end, step_ms: params.one("step_ms")? })
}

/// Explains a missing permission, which would otherwise give an empty result, and applies the
/// project's rate limit. Access to each series is decided by its scope, never by its name.
fn admit(
    ctx: &RequestContext,
    state: &State,
    metric: &str,
    all_projects: bool,
) -> Result<(), ApiError> {
    let subject = metric.strip_prefix("novacron_").and_then(|rest| rest.split('_').next());
    let kind = match subject {
        Some("host" | "agent" | "link") => AccessKind::Hosts,
        Some("member") => AccessKind::Metrics,
        _ if all_projects => return Ok(()),
        _ => AccessKind::Vms,
    };
    if let Err(denial) = authorize(state, &ctx.caller, RouteAccess::Needs(Verb::Read, kind)) {
        // A site's users can name any project, so they are not charged to its rate limit.
        let held = state.permissions_in_any_site(&ctx.caller.principal);
        return if held.contains(Verb::Read, kind) { Ok(()) } else { Err(denial) };
    }
    match state.project(ctx.project().as_str()) {
        Some(project) if kind.in_project() => ctx.api.limits.admit_project(project),
        _ => Ok(()),
    }
}

/// The origin does not depend on the request, so a caller cannot choose a second one.
pub(super) fn origin_of(ctx: &RequestContext, state: &State) -> QueryOrigin {
    let may_read =
        |project: Option<&Name>| ctx.caller.may(state, Verb::Read, AccessKind::Vms, project);
    match state.store::<ProjectSpec>().iter().find(|it| may_read(Some(&it.meta.name))) {
        Some(project) if !may_read(None) => QueryOrigin::Project(project.meta.name.clone()),
        _ => QueryOrigin::User(ctx.caller.user),
    }
}

/// Returns all series that the caller may read.
pub(super) fn scope_with_sites(
    ctx: &RequestContext,
    state: &State,
    all_projects: bool,
) -> QueryScope {
    let mut scope = scope_of(ctx, state, all_projects);
    if let QueryScope::Limited { sites, .. } = &mut scope {
        let held = state.permissions_by_site(&ctx.caller.principal);
        let reading = |kind: AccessKind| -> Vec<Name> {
            let sites = held.iter().filter(|(_, it)| it.contains(Verb::Read, kind));
            sites.map(|(site, _)| site.clone()).collect()
        };
        *sites = SiteScope {
            hosts: reading(AccessKind::Hosts),
            vms: reading(AccessKind::Vms),
            project: (!all_projects).then(|| ctx.project().clone()),
        };
    }
    scope
}

/// Returns the series that the caller may read without their roles in sites.
fn scope_of(ctx: &RequestContext, state: &State, all_projects: bool) -> QueryScope {
    let may_read =
        |kind: AccessKind, project: Option<&Name>| ctx.caller.may(state, Verb::Read, kind, project);
    let (hosts, members) = (may_read(AccessKind::Hosts, None), may_read(AccessKind::Metrics, None));
    if all_projects && hosts && members && may_read(AccessKind::Vms, None) {
        return QueryScope::All;
    }
    let mut projects: Vec<Name> = if all_projects {
        state.store::<ProjectSpec>().iter().map(|project| project.meta.name.clone()).collect()
    } else {
        vec![ctx.project().clone()]
    };
    projects.retain(|project| may_read(AccessKind::Vms, Some(project)));
    QueryScope::Limited { projects, hosts, members, sites: SiteScope::default() }
}

pub(super) fn problem(error: QueryError) -> ApiError {
    let detail = error.to_string();
    match error {
        QueryError::Invalid(it) if it.field == "matchers" => bad_param("match", it.message),
        QueryError::Invalid(it) => bad_param(&it.field, it.message),
        QueryError::Limit(_) => ApiError::new(ProblemCode::LimitReached, detail)
            .hint("select fewer series, shorten the range or window, or use a longer step"),
        QueryError::Busy => {
            ApiError::new(ProblemCode::TooManyRequests, detail).retry_after(Duration::from_secs(1))
        }
        QueryError::Cancelled | QueryError::Unavailable(_) => {
            ApiError::new(ProblemCode::Unavailable, detail)
        }
    }
}
