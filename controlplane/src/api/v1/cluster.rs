//! Handlers for `/cluster` and other cluster-wide routes.

mod backup;
pub(super) mod drill;
mod dwcp;
pub(super) mod ha;
pub(super) mod overview;
mod prometheus;
pub(super) mod upgrade;

use novacron_api::ProblemCode;
use novacron_api::cluster::doctor::{self, DoctorView};
use novacron_api::cluster::{ClusterView, ProtocolVersions};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::backup::catalog::BackupSpec;
use novacron_controlplane_core::resources::backup::schedule::ScheduleSpec;
use novacron_controlplane_core::resources::image::ImageSpec;
use novacron_controlplane_core::resources::member::MemberSpec;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::network::NetworkSpec;
use novacron_protocol::version::SUPPORTED;

use super::view;
use crate::api::crud::ApiKind as _;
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
        // A backup contains the CA key.
        .with(routes![backup::backup].map(|it| it.needs(Verb::Reveal, AccessKind::Keys)))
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
/// Omits the checks of resources that the caller may not read cluster-wide. With
/// `consistency=stale`, it also works without a leader.
#[utoipa::path(get, path = "/api/v1/cluster/doctor",
    responses((status = 200, description = "The results of the checks", body = DoctorView)))]
async fn diagnose(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    // The checks visit every VM, which takes too long for an async worker.
    run_blocking(move || -> ApiResult {
        Ok(ApiResponse::ok(&doctor_view(&ctx, &read.state)?).read_from(&read))
    })
    .await
}

fn doctor_view(ctx: &RequestContext, state: &State) -> Result<DoctorView, ApiError> {
    let may_read = |kind| ctx.caller.may(state, Verb::Read, kind, None);
    let cluster = cluster_view(ctx, state)?;
    let mut findings = vec![doctor::leader(&[&cluster])];
    findings.extend(doctor::leader_tasks(&[&cluster]));
    if may_read(AccessKind::Members) {
        let members = state.members().map(|it| MemberSpec::view(&ctx.api, state, it));
        findings.extend(doctor::members(&members.collect::<Vec<_>>()));
    }
    let mut hosts = Vec::new();
    if may_read(AccessKind::Hosts) {
        hosts.extend(state.hosts().map(|host| view::host(state, host)));
        findings.extend(doctor::hosts(&hosts));
        findings.push(doctor::releases("this member", &[&cluster], &hosts));
    }
    if may_read(AccessKind::Vms) {
        let vms: Vec<_> = state.vms().map(|vm| view::vm(state, vm)).collect();
        findings.push(doctor::vms(&vms));
        findings.extend(doctor::machine_types(&vms, &hosts));
    }
    if may_read(AccessKind::Networks) {
        let networks = state
            .store::<NetworkSpec>()
            .iter()
            .map(|network| NetworkSpec::view(&ctx.api, state, network));
        findings.extend(doctor::networks(&networks.collect::<Vec<_>>()));
    }
    if may_read(AccessKind::Ha) {
        findings.push(doctor::ha(&view::ha(state)));
    }
    if may_read(AccessKind::Images) {
        let images = state.images().map(|it| ImageSpec::view(&ctx.api, state, it));
        findings.push(doctor::images(&images.collect::<Vec<_>>()));
    }
    if may_read(AccessKind::Schedules) {
        let schedules = state.schedules().map(|(it, _)| ScheduleSpec::view(&ctx.api, state, it));
        findings.extend(doctor::schedules(&schedules.collect::<Vec<_>>()));
    }
    if may_read(AccessKind::Backups) {
        let damaged =
            state.store::<BackupSpec>().iter().filter(|it| it.state() == BackupState::Damaged);
        let damaged = damaged.map(|it| BackupSpec::view(&ctx.api, state, it));
        findings.extend(doctor::backups(&damaged.collect::<Vec<_>>()));
    }
    Ok(DoctorView { findings })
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
