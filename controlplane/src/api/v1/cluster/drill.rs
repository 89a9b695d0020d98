//! Handlers for `/drills`: injecting and ending the faults of failure drills.
//!
//! The client checks the hypothesis. Nothing here depends on that client, because every fault
//! expires on the node that applies it.

use std::net::SocketAddr;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::future::join_all;
use novacron_api::ProblemCode;
use novacron_api::cluster::DrillView;
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::cluster::drill::{Drill, DrillSpec};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::store::default_project;
use novacron_controlplane_core::{Command, Outcome, State};
use novacron_protocol::cluster::drill::{DrillFault, DrillOutcome, DrillResult, StartDrill};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::fault::{NodeFault, PacketFault};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{MemberId, Millis, ObjectId};
use novacron_transport::{Endpoint, FAULT_START_DELAY, dns};

use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, handlers};
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

/// Time in which a voter must answer to count towards the quorum that remains without the leader.
const VOTER_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) fn group() -> RouteGroup {
    crud::group::<DrillSpec>()
        .with([crud::list::<DrillSpec>(), crud::get::<DrillSpec>()])
        .with(routes![start, finish])
}

impl ApiKind for DrillSpec {
    const PLURAL: &'static str = "drills";
    const ACCESS: AccessKind = AccessKind::Drills;
    type View = DrillView;

    fn view(api: &Api, _: &State, drill: &Drill) -> DrillView {
        DrillView {
            meta: view::meta(&drill.meta),
            spec: drill.spec.request.clone(),
            summary: drill.spec.request.fault.to_string(),
            targets: drill.status.names.clone(),
            affected: drill.status.affected,
            running: drill.is_running(api.clock.timestamp()),
            result: drill.spec.result.clone(),
        }
    }
}

/// Start a failure drill by injecting its fault.
///
/// The drill is refused if drills are disabled, another one is running, or the fault would exceed
/// the blast radius or break the quorum. The response comes once the fault is in effect.
#[utoipa::path(post, path = "/api/v1/drills", operation_id = "create",
    params(("dry_run" = Option<bool>, Query,
        description = "Validate the request without applying it")),
    request_body = StartDrill,
    responses((status = 201, description = "The new drill", body = DrillView),
        (status = 200, description = "The drill (dry run)", body = DrillView)))]
pub(crate) async fn start(mut ctx: RequestContext, Json(request): Json<StartDrill>) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    request.check().map_err(|(pointer, message)| ApiError::invalid(&pointer, message))?;
    let endpoint = enabled(&ctx.api)?;
    let state = ctx.read_latest().await?.state;
    let mut leader = None;
    match &request.fault {
        DrillFault::KillVm { project, .. } => {
            let project = project.clone().unwrap_or_else(default_project);
            ctx.caller.require(&state, Verb::Write, AccessKind::Vms, Some(&project))?;
        }
        DrillFault::StopLeader {} => {
            leader = ctx.api.cluster.status().leader;
            check_quorum_without(&ctx.api, endpoint, &state, leader).await?;
        }
        _ => {}
    }
    let id = ObjectId::from_uuid(ctx.new_id());
    let manifest = Manifest::unnamed(id, DrillSpec { request, leader, result: None });
    let change = ctx.submit(Command::create(manifest), dry_run).await?;
    if change.outcome != Outcome::Stored(ResourceId::Drill(id)) {
        let detail = "an earlier attempt of this request started the drill, but may not have \
            injected its fault";
        return Err(conflict(detail).hint("end the drill with `novacron chaos abort`"));
    }
    let drill = change.state.store::<DrillSpec>().require(id)?;
    let view = DrillSpec::view(&ctx.api, &change.state, drill);
    if dry_run {
        return Ok(ApiResponse::ok(&view));
    }
    if let Err(cause) = inject(&ctx.api, endpoint, &change.state, drill).await {
        let reason = format!("cannot {}: {cause}", drill.spec.request.fault);
        end_fault(&ctx.api, endpoint, &change.state, drill).await;
        let result = DrillResult { outcome: DrillOutcome::Aborted, reason: reason.clone() };
        ctx.change_with_key(record(drill, result), None).await?;
        return Err(conflict(reason));
    }
    Ok(ApiResponse::json(StatusCode::CREATED, &view).after(&change.state))
}

/// End a drill's fault if it has not expired, and record the drill's result.
///
/// An isolated node is told by a UDP datagram. If that cannot reach it, the fault lasts until it
/// expires.
#[utoipa::path(post, path = "/api/v1/drills/{drill}/finish",
    request_body = DrillResult,
    responses((status = 200, description = "The drill", body = DrillView)))]
pub(crate) async fn finish(ctx: RequestContext, Json(result): Json<DrillResult>) -> ApiResult {
    check_bounds("", &result)?;
    let endpoint = enabled(&ctx.api)?;
    // Ending a fault must not need a quorum, so the local state comes first.
    let mut state = ctx.api.cluster.state();
    if ctx.find::<DrillSpec>(&state).is_err() {
        state = ctx.read_latest().await?.state;
    }
    let drill = ctx.find::<DrillSpec>(&state)?;
    end_fault(&ctx.api, endpoint, &state, drill).await;
    let change = ctx.change(record(drill, result)).await?;
    handlers::respond_with_target::<DrillSpec>(&ctx, &change.state)
}

/// Ends the fault of a drill whose operation is about to be cancelled.
pub(in crate::api::v1) async fn abort(
    api: &Api,
    state: &State,
    id: ObjectId,
) -> Result<(), ApiError> {
    end_fault(api, enabled(api)?, state, state.store::<DrillSpec>().require(id)?).await;
    Ok(())
}

fn enabled(api: &Api) -> Result<&Endpoint, ApiError> {
    api.drill_endpoint.as_ref().ok_or_else(|| {
        conflict("failure drills are disabled on this member")
            .hint("set `enabled = true` in the `[chaos]` section of every member's configuration")
    })
}

fn conflict(detail: impl Into<String>) -> ApiError {
    ApiError::new(ProblemCode::Conflict, detail.into())
}

fn record(drill: &Drill, result: DrillResult) -> Command {
    let mut manifest = Manifest::from(drill);
    manifest.spec.result = Some(result);
    Command::update(manifest, None)
}

/// Calls the other voters, because the cluster state shows a failed member only after a delay.
async fn check_quorum_without(
    api: &Api,
    endpoint: &Endpoint,
    state: &State,
    leader: Option<MemberId>,
) -> Result<(), ApiError> {
    let own = endpoint.identity().current().peer();
    let voters = state.members().filter(|it| it.status.role == MemberRole::Voter);
    let answers = join_all(voters.map(|it| it.meta.id).map(|id| async move {
        let (peer, request) = (Peer::Member(id), CallRequest::AuditProgress);
        let call = api.peers.call(peer, TrafficClass::Command, &request);
        Some(id) != leader
            && (peer == own || matches!(tokio::time::timeout(VOTER_TIMEOUT, call).await, Ok(Ok(_))))
    }))
    .await;
    let (left, all) = (answers.iter().filter(|answered| **answered).count(), answers.len());
    if left > all / 2 {
        return Ok(());
    }
    Err(conflict(format!(
        "cannot stop the leader: {left} of {all} voters would remain, which is not a quorum"
    )))
}

fn nodes(drill: &Drill) -> impl Iterator<Item = Peer> {
    let hosts = drill.status.hosts.iter().copied().map(Peer::Host);
    hosts.chain(drill.spec.leader.map(Peer::Member))
}

/// Returns the addresses on which the drill's hosts accept sessions.
fn host_addresses(state: &State, drill: &Drill) -> Vec<SocketAddr> {
    drill.status.hosts.iter().filter_map(|id| state.host(*id)?.address()).collect()
}

/// Asks each affected node to apply the fault, and waits until it is in effect.
async fn inject(
    api: &Api,
    endpoint: &Endpoint,
    state: &State,
    drill: &Drill,
) -> Result<(), String> {
    let StartDrill { fault, duration_ms, .. } = &drill.spec.request;
    let (loss_percent, delay, exempt) = match *fault {
        DrillFault::DegradeLink { loss_percent, delay_ms, .. } => {
            (loss_percent, delay_ms, Vec::new())
        }
        DrillFault::IsolateSite { .. } => (100, Millis::ZERO, host_addresses(state, drill)),
        _ => (100, Millis::ZERO, Vec::new()),
    };
    let packets =
        PacketFault { drill: drill.meta.id, duration: *duration_ms, loss_percent, delay, exempt };
    if drill.spec.leader.map(Peer::Member) == Some(endpoint.identity().current().peer()) {
        endpoint.start_fault(packets);
    } else {
        let fault = drill.status.vm.map_or(NodeFault::Packets(packets), NodeFault::KillVm);
        let request = &CallRequest::InjectFault(fault);
        let calls = nodes(drill).map(|peer| async move {
            match api.peers.call(peer, TrafficClass::Command, request).await {
                Ok((CallResponse::Done, _)) => Ok(()),
                Ok((CallResponse::Rejected(rejection), _)) => Err(format!("{peer}: {rejection}")),
                Ok(_) => Err(format!("{peer} sent an unexpected response")),
                Err(error) => Err(format!("{peer}: {error}")),
            }
        });
        join_all(calls).await.into_iter().collect::<Result<(), String>>()?;
    }
    if drill.status.vm.is_none() {
        tokio::time::sleep(FAULT_START_DELAY).await;
    }
    Ok(())
}

async fn end_fault(api: &Api, endpoint: &Endpoint, state: &State, drill: &Drill) {
    let mut addresses = host_addresses(state, drill);
    // The address of a host behind NAT is known only from its session.
    addresses.extend(nodes(drill).filter_map(|peer| Some(api.peers.session(peer)?.remote_addr())));
    if let Some(leader) = drill.spec.leader.and_then(|id| state.member(id)) {
        addresses.extend(dns::resolve(&leader.spec.addresses.cluster).await.unwrap_or_default());
    }
    endpoint.end_fault(drill.meta.id, &addresses).await;
}
