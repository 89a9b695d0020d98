//! Handlers for `/cluster` and other cluster-wide routes.

mod backup;
mod dwcp;
pub(super) mod ha;
mod prometheus;

use novacron_protocol::api::ProblemCode;
use novacron_protocol::api::cluster::{ClusterView, ProtocolVersions};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::version::SUPPORTED;

use super::view;
use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::cluster::counts::counts;

pub(super) fn group() -> RouteGroup {
    RouteGroup::new("cluster", AccessKind::Cluster)
        .with(routes![show, dwcp::status])
        .with(routes![prometheus::scrape].map(|it| it.needs(Verb::Read, AccessKind::Metrics)))
        // A backup contains the CA key.
        .with(routes![backup::backup].map(|it| it.needs(Verb::Reveal, AccessKind::Keys)))
}

/// Show the cluster as this member sees it.
#[utoipa::path(get, path = "/api/v1/cluster",
    responses((status = 200, description = "The cluster", body = ClusterView)))]
async fn show(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (state, status) = (&read.state, ctx.api.cluster.status());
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
        version: env!("CARGO_PKG_VERSION").to_owned(),
        protocol: Some(ProtocolVersions { cluster: state.version().0, member: SUPPORTED.newest.0 }),
    };
    Ok(ApiResponse::ok(&view).read_from(&read))
}
