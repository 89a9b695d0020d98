//! Handlers for `/cluster` and other cluster-wide routes.

mod backup;
mod doctor;
pub(super) mod drill;
mod dwcp;
pub(super) mod ha;
pub(super) mod overview;
mod prometheus;
mod recovery;
pub(super) mod upgrade;

use novacron_api::ProblemCode;
use novacron_api::cluster::doctor::DoctorView;
use novacron_api::cluster::{ClusterView, ProtocolVersions};
use novacron_controlplane_core::State;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::version::SUPPORTED;

use super::view;
use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::cluster::counts::counts;
use crate::threads::run_blocking;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("cluster", AccessKind::Cluster)
        .with(routes![show, diagnose, dwcp::status])
        .with(routes![prometheus::scrape].map(|it| it.needs(Verb::Read, AccessKind::Metrics)))
        .with(routes![recovery::show_recovery].map(|it| it.needs(Verb::Read, AccessKind::Members)))
        .with(
            routes![recovery::accept_restore].map(|it| it.needs(Verb::Write, AccessKind::Members)),
        )
        // A backup contains the CA key, and the recovery key opens backups.
        .with(
            routes![backup::backup, recovery::set_recovery_key]
                .map(|it| it.needs(Verb::Reveal, AccessKind::Keys)),
        )
}

/// Show the cluster as this member sees it.
#[utoipa::path(get, path = "/api/v1/cluster",
    responses((status = 200, description = "The cluster", body = ClusterView)))]
async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(ApiResponse::ok(&cluster_view(&ctx, &read.state)?).read_from(&read))
}

/// Check the cluster's health.
///
/// Omits the resources that the caller may not read. With
/// `consistency=stale`, it also works without a leader.
#[utoipa::path(get, path = "/api/v1/cluster/doctor",
    responses((status = 200, description = "The results of the checks", body = DoctorView)))]
async fn diagnose(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    // The checks visit every VM, which takes too long for an async worker.
    run_blocking(move || -> ApiResult {
        Ok(ApiResponse::ok(&doctor::examine(&ctx, &read.state, &cluster_view(&ctx, &read.state)?))
            .read_from(&read))
    })
    .await
}

fn cluster_view(ctx: &RequestContext, state: &State) -> Result<ClusterView, ApiError> {
    let status = ctx.api.cluster.status();
    let cluster = state
        .cluster()
        .ok_or_else(|| ApiError::new(ProblemCode::NotReady, "the cluster is not initialised"))?;
    let this = state.member(status.member);
    let view = ClusterView {
        id: cluster.id,
        name: cluster.name.clone(),
        created_at: cluster.created_at.into(),
        leader: status.leader.and_then(|id| state.member(id)).map(view::member_ref),
        term: status.term,
        member: view::member_ref(this.ok_or_else(|| find::missing("member", status.member))?),
        committed: status.committed,
        applied: state.applied(),
        counts: counts(state),
        version: novacron_daemon::version().to_owned(),
        protocol: Some(ProtocolVersions { cluster: state.version().0, member: SUPPORTED.newest.0 }),
        leader_tasks: match ctx.caller.may(state, Verb::Read, AccessKind::Members, None) {
            true => ctx.api.tasks.views(),
            false => Vec::new(),
        },
    };
    Ok(view)
}
