//! Adds the progress that only hosts or this member know to the view of a running operation.

use novacron_api::operation::OperationView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::cluster::drill::DrillSpec;
use novacron_controlplane_core::resources::operation::{Operation, OperationSubject};
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::{HostId, Millis, ObjectId};
use uuid::Uuid;

use crate::api::request::RequestContext;
use crate::api::v1::backup::catalog;
use crate::api::v1::identity::pki;
use crate::api::v1::vm::migration;

/// Maximum number of nodes that a CA rotation is said to wait for.
const NAMES_MAX: usize = 10;

/// Updates the percentage and the reason of `view`, and estimates its end.
pub(super) async fn measure(ctx: &RequestContext, state: &State, view: &mut OperationView) {
    let Some(operation) = state.operation(view.meta.id).filter(|it| it.is_open()) else { return };
    let now = ctx.api.clock.timestamp();
    let mut elapsed = now - operation.meta.created_at;
    let mut left = None;
    match operation.spec.subject {
        OperationSubject::Vm(vm) if operation.spec.kind.is_migration() => {
            let Some(vm) = state.vm(vm) else { return };
            let Some(progress) = migration::progress(&ctx.api, vm).await else { return };
            let reason = view.reason.take().unwrap_or_default();
            view.reason = Some(format!("{reason}: {}", migration::describe_progress(&progress)));
            // Memory is sent repeatedly, so the share of the time says more than that of the bytes.
            left = progress.forecast().map(|forecast| forecast.left);
            view.percent = left.and_then(|left| percent(progress.elapsed, progress.elapsed + left));
        }
        OperationSubject::Backup(id) => {
            let Some(backup) = state.backup(id) else { return };
            let Some(progress) = catalog::progress(&ctx.api, backup).await else { return };
            (view.reason, view.percent) = (Some(progress.to_string()), Some(progress.percent));
            if progress.waiting.is_some() {
                return view.phase = Some("waiting".to_owned());
            }
        }
        OperationSubject::Drill(id) => {
            let Some(drill) = state.store::<DrillSpec>().get(id) else { return };
            let duration = drill.spec.request.duration_ms;
            view.phase =
                Some(if elapsed < duration { "faulting" } else { "recovering" }.to_owned());
            view.percent = percent(elapsed, duration + drill.spec.request.recovery_ms);
        }
        OperationSubject::Authority => {
            let mut nodes = pki::view(ctx, state).waiting_for;
            let count = nodes.len();
            nodes.truncate(NAMES_MAX);
            if count > 0 {
                view.reason = Some(format!("waiting for {count} node(s): {}", nodes.join(", ")));
            }
        }
        _ if view.phase.as_deref() == Some("copying") => {
            let Some((host, id)) = copier(state, operation) else { return };
            let response =
                ctx.api.progress(host, CallRequest::CopyProgress(ObjectId::from_uuid(id)));
            let Some(CallResponse::CopyProgress(Some(copy))) = response.await else { return };
            (view.percent, elapsed) = (Some(copy.percent), copy.elapsed);
        }
        _ => {}
    }
    if view.phase.as_deref() != Some("paused") {
        let left = left.or_else(|| extrapolate(elapsed, view.percent?));
        view.estimated_end = left.map(|left| (now + left).into());
    }
}

/// Returns the host that copies disks for `operation`, and the id under which it knows the copy.
fn copier(state: &State, operation: &Operation) -> Option<(HostId, Uuid)> {
    match operation.spec.subject {
        OperationSubject::Vm(id) => Some((state.vm(id)?.status.host?, id.as_uuid())),
        OperationSubject::Volume(id) => Some((state.volume_move(id)?.host, id.as_uuid())),
        _ => None,
    }
}

fn percent(done: Millis, total: Millis) -> Option<u8> {
    u8::try_from(done.0.min(total.0).saturating_mul(100).checked_div(total.0)?).ok()
}

/// Returns the time that the rest takes, if `percent` of the work took `elapsed`.
fn extrapolate(elapsed: Millis, percent: u8) -> Option<Millis> {
    let rest = 100_u8.checked_sub(percent).filter(|rest| *rest > 0)?;
    elapsed.0.saturating_mul(rest.into()).checked_div(percent.into()).map(Millis)
}
