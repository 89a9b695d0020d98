//! Handlers for `/recovery-plans`.

use std::time::Duration;

use axum::http::Method;
use novacron_api::federation::recovery::{
    RecoveryFailover, RecoveryPlanView, RecoveryRole, RecoveryTest, RecoveryVmView,
};
use novacron_api::{PREFIX, ProblemCode};
use novacron_controlplane_core::resources::federation::recovery::{
    PlanMember, RecoveryCommand, RecoveryPlan,
};
use novacron_controlplane_core::resources::operation::{OperationKind, OperationSubject};
use novacron_controlplane_core::{Command, State};
use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::recovery::{RecoveryPlanSpec, RecoveryStep};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::RECOVERY_PLAN_VMS_MAX;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{Name, ObjectId, VmId};
use serde_json::json;
use tokio::time::timeout;
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::handlers::respond_with_target;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

/// Time to wait for the report in which the owner says that it has begun a failover.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn group() -> RouteGroup {
    let mut remove = crud::delete::<RecoveryPlanSpec>().handled_by(remove);
    remove.operation["parameters"] = json!([{
        "name": "force", "in": "query", "required": false, "schema": { "type": "boolean" },
        "description": "Delete the plan and this cluster's replicas without waiting for the peer",
    }]);
    crud::group::<RecoveryPlanSpec>()
        .with([crud::list::<RecoveryPlanSpec>(), crud::get::<RecoveryPlanSpec>()])
        .with([crud::create::<RecoveryPlanSpec>(), crud::update::<RecoveryPlanSpec>(), remove])
        .with(routes![sync, test, end_test, failover, failback, cancel])
}

impl ApiKind for RecoveryPlanSpec {
    const PLURAL: &'static str = "recovery-plans";
    const ACCESS: AccessKind = AccessKind::Vms;
    type View = RecoveryPlanView;

    fn view(api: &Api, state: &State, plan: &RecoveryPlan) -> RecoveryPlanView {
        let status = &plan.status;
        let vm_view = |member: &PlanMember| {
            let id = member.vm.id;
            let test_vm = status.test_vms.get(&id).and_then(|vm| state.vm(*vm));
            let own =
                state.vm(id).filter(|vm| status.is_owner() && vm.meta.project == plan.meta.project);
            RecoveryVmView {
                id,
                name: member.vm.name.clone(),
                replica_at: member.replica_at().map(Into::into),
                test_vm: test_vm.map(|vm| vm.meta.name.clone()),
                state: own.or(test_vm).map(|vm| vm.display_status(&state.observed(vm))),
            }
        };
        let link_error = api.federation.links.status(status.cluster).error;
        let unreachable = link_error.map(|_| format!("peer {} is unreachable", plan.spec.peer));
        let overdue = plan.overdue_replica(api.clock.timestamp());
        RecoveryPlanView {
            meta: view::meta(&plan.meta),
            spec: plan.spec.clone(),
            role: if status.is_owner() { RecoveryRole::Owner } else { RecoveryRole::Standby },
            failed_over: status.is_failed_over(),
            epoch: status.epoch,
            state: state.recovery_state(plan),
            problem: state.recovery_problem(plan).or(unreachable).or(overdue),
            vms: status.members.iter().map(vm_view).collect(),
            operation: view::latest_operation(state, OperationSubject::RecoveryPlan(plan.meta.id)),
        }
    }
}

impl Updatable for RecoveryPlanSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }

    fn authorize(ctx: &RequestContext, _: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        let state = ctx.api.cluster.state();
        refuse_other_peers(ctx, &state, &new.peer)?;
        require(ctx, &state, Verb::Connect, "a recovery plan exports disks")?;
        require(ctx, &state, Verb::Delete, "a failover removes VMs from their cluster")?;
        let vms = state.store::<VmSpec>();
        for vm in new.vms.iter().filter_map(|step| vms.by_name(ctx.project().as_str(), &step.name))
        {
            let mut mapped = vm.spec.clone();
            new.mappings.apply(&mut mapped);
            ctx.caller.require_spec_powers(&state, Some(&vm.spec), &mapped)?;
        }
        Ok(())
    }
}

impl Creatable for RecoveryPlanSpec {
    fn example() -> Self {
        let name = |text: &str| text.parse().expect("the name is valid");
        let vms =
            [("db", 30), ("web", 0)].map(|(vm, delay_s)| RecoveryStep { name: name(vm), delay_s });
        Self { peer: name("west"), vms: vms.into(), mappings: VmMappings::default() }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(input)?, token: None })
    }
}

fn validate(spec: RecoveryPlanSpec) -> Result<RecoveryPlanSpec, ApiError> {
    match spec.error() {
        Some((field, message)) => Err(ApiError::invalid(&format!("/spec/{field}"), message)),
        None => Ok(spec),
    }
}

async fn remove(mut ctx: RequestContext) -> ApiResult {
    let (force, expected) = (ctx.params.flag("force")?, ctx.expected);
    let state = ctx.read_latest().await?.state;
    if let Ok(plan) = ctx.find::<RecoveryPlanSpec>(&state) {
        refuse_other_peers(&ctx, &state, &plan.spec.peer)?;
    }
    let command = |plan| match force {
        true => RecoveryCommand::ForceDelete { plan, expected }.into(),
        false => Command::delete::<RecoveryPlanSpec>(plan, expected),
    };
    let change = ctx.change_target::<RecoveryPlanSpec>(command).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Replicate the VMs of a recovery plan now.
///
/// Only the owner can do this. The plan is `syncing` until all replicas are up to date.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/sync",
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn sync(ctx: RequestContext) -> ApiResult {
    act(&ctx, |plan| RecoveryCommand::Sync { plan }).await
}

/// Start a test failover: boot copies of the replicas as new, isolated VMs.
///
/// Only the standby cluster can do this. The original VMs and their replication continue.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/test",
    request_body = RecoveryTest,
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn test(
    ctx: RequestContext,
    Json(RecoveryTest { network }): Json<RecoveryTest>,
) -> ApiResult {
    let ids = (0..RECOVERY_PLAN_VMS_MAX).map(|_| VmId::from_uuid(ctx.new_id())).collect();
    act(&ctx, |plan| RecoveryCommand::StartTest { plan, ids, network }).await
}

/// Delete the VMs of a test failover, with their disks.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/end-test",
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn end_test(ctx: RequestContext) -> ApiResult {
    require(&ctx, &ctx.api.cluster.state(), Verb::Delete, "this deletes the test VMs")?;
    act(&ctx, |plan| RecoveryCommand::EndTest { plan }).await
}

/// Move the VMs of a recovery plan from the cluster that created it to the peer.
///
/// Without `force`, either cluster accepts the request, and the owner stops the VMs and sends their
/// last changes first. With `force`, the standby cluster takes the VMs over alone. The previous
/// owner keeps its disks in the trash.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/failover",
    request_body = RecoveryFailover,
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn failover(ctx: RequestContext, Json(request): Json<RecoveryFailover>) -> ApiResult {
    change_owner(&ctx, false, request).await
}

/// Return the VMs of a recovery plan to the cluster that created it.
///
/// This works like a failover in the other direction.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/failback",
    request_body = RecoveryFailover,
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn failback(ctx: RequestContext, Json(request): Json<RecoveryFailover>) -> ApiResult {
    change_owner(&ctx, true, request).await
}

/// Cancel a planned failover or failback, and start the VMs that it has stopped.
///
/// Only the owner can do this, until it has handed the VMs over.
#[utoipa::path(post, path = "/api/v1/recovery-plans/{recovery-plan}/cancel",
    responses((status = 200, description = "The plan", body = RecoveryPlanView)))]
async fn cancel(ctx: RequestContext) -> ApiResult {
    act(&ctx, |plan| RecoveryCommand::Cancel { plan }).await
}

async fn change_owner(
    ctx: &RequestContext,
    is_failback: bool,
    RecoveryFailover { force }: RecoveryFailover,
) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    require(ctx, &state, Verb::Delete, "a failover removes VMs from their cluster")?;
    let RecoveryPlan { meta, spec, status } = ctx.find::<RecoveryPlanSpec>(&state)?;
    let action = if is_failback { "failback" } else { "failover" };
    if !force && is_failback == status.is_failed_over() {
        // The VMs would be stopped, and then wait for the peer.
        if !ctx.api.federation.links.status(status.cluster).reachable {
            let detail =
                format!("cannot begin a planned {action}: peer {} is unreachable", spec.peer);
            return Err(ApiError::new(ProblemCode::Conflict, detail).hint(
                "if the owner is lost, use --force in the standby cluster; that loses the writes \
                 since the last replica",
            ));
        }
        if !status.is_owner() {
            let uri = format!("{PREFIX}/recovery-plans/{}/{action}", meta.id);
            ctx.forward(status.cluster, Method::POST, &uri, Some(b"{}".to_vec()), None).await?;
            // The owner's next report starts the operation in this cluster.
            let latest = |state: &State| {
                state
                    .latest_operation_on(OperationSubject::RecoveryPlan(meta.id))
                    .map(|operation| (operation.meta.id, operation.is_open(), operation.spec.kind))
            };
            let kind = if is_failback { OperationKind::FailBack } else { OperationKind::FailOver };
            let (before, mut states) = (latest(&state).map(|(id, ..)| id), ctx.api.cluster.watch());
            let begun = states.wait_for(|state| {
                latest(state).is_some_and(|(id, is_open, its_kind)| {
                    its_kind == kind && (is_open || Some(id) != before)
                })
            });
            if timeout(REPORT_TIMEOUT, async { begun.await.is_ok() }).await != Ok(true) {
                let detail = format!(
                    "peer {} has accepted the {action}, but has not reported on it",
                    spec.peer
                );
                return Err(ApiError::new(ProblemCode::Conflict, detail)
                    .hint("follow it in that cluster, with `novacron operation list`"));
            }
            return respond_with_target::<RecoveryPlanSpec>(ctx, &ctx.api.cluster.state());
        }
    }
    act(ctx, |plan| RecoveryCommand::FailOver { plan, is_failback, force }).await
}

/// Commits a command on the plan in the request's path, and responds with the plan.
async fn act(ctx: &RequestContext, command: impl FnOnce(ObjectId) -> RecoveryCommand) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let plan = ctx.find::<RecoveryPlanSpec>(&state)?;
    refuse_other_peers(ctx, &state, &plan.spec.peer)?;
    let change = ctx.change(command(plan.meta.id)).await?;
    respond_with_target::<RecoveryPlanSpec>(ctx, &change.state)
}

/// Refuses a request that a peer forwarded, unless that is the plan's own `peer`.
fn refuse_other_peers(ctx: &RequestContext, state: &State, peer: &Name) -> Result<(), ApiError> {
    match ctx.caller.peer() == state.peer_cluster_named(peer).map(|peer| peer.meta.id) {
        true => Ok(()),
        false => ctx.refuse_peers(),
    }
}

fn require(ctx: &RequestContext, state: &State, verb: Verb, hint: &str) -> Result<(), ApiError> {
    let checked = ctx.caller.require(state, verb, AccessKind::Vms, Some(ctx.project()));
    checked.map_err(|error| error.hint(hint))
}
