//! Drain planning: the order and destinations of the migrations that empty a host.
//!
//! A drain migrates a few VMs at a time, running VMs first. It stops after the first failure,
//! because the cause is likely to affect the next VM too. Completed migrations are not undone, so a
//! repeated drain continues with the remaining VMs.
//!
//! The dry run ([`plan`]) and the real drain ([`next`]) share their logic.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::vm::OnHostShutdown;
use novacron_protocol::{HostId, OperationId, VmId};

use crate::constraints::colocation::colocated;
pub use crate::constraints::drain::{DrainAction, operation_id};
use crate::constraints::drain::{
    blocker, host_tag, in_order, joint_action, leaving, result, why_nowhere,
};
use crate::resources::host::{Drain, Host};
use crate::resources::operation::{Operation, OperationStatus};
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::state::State;

/// The next step in migrating all VMs off a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DrainStep {
    Migrate(Vec<(VmId, HostId)>),
    Wait,
    /// The host has no VMs left, or none that can migrate.
    End,
}

/// Special value of [`Drain::parallel`]: choose the number of concurrent migrations automatically,
/// based on how long recent migrations took.
pub const ADAPTIVE_PARALLELISM: u32 = 0;
/// A host drain chooses how many VMs to migrate at once from the durations of its recent
/// migrations. This is the number of migrations that it considers.
const DURATION_SAMPLES: usize = 3;
/// A host drain finds its recent migrations in the history of finished operations. It examines at
/// most this many history entries.
const OPERATIONS_SCANNED: usize = 256;

/// Plans an action for each VM on `host`, in migration order. Each chosen destination reduces the
/// capacity available to later VMs.
pub fn plan<'a>(state: &'a State, host: &'a Host) -> impl Iterator<Item = (&'a Vm, DrainAction)> {
    let (mut planned, mut destinations) = (state.clone(), BTreeMap::new());
    in_order(state, host).into_iter().map(move |vm| {
        if let Some(to) = destinations.get(&vm.meta.id) {
            return (vm, DrainAction::Migrate(*to));
        }
        let choose = |state: &State| scheduler::choose_move(state, vm);
        let action = blocker(state, vm, host)
            .or_else(|| joint_action(&planned, vm, host, choose))
            .or_else(|| choose(&planned).map(DrainAction::Migrate))
            .unwrap_or_else(|| DrainAction::Blocked(why_nowhere(&planned, vm)));
        if let DrainAction::Migrate(to) = action {
            for moving in colocated(state, vm) {
                planned.assume_placed(moving.meta.id, to);
                destinations.insert(moving.meta.id, to);
            }
        }
        (vm, action)
    })
}

/// Returns a copy of `state` on which [`plan`] lets the VMs of `host` leave its site.
pub fn assume_across_sites(state: &State, host: HostId, operation: OperationId) -> State {
    let mut assumed = state.clone();
    let drain = Drain {
        operation,
        parallel: ADAPTIVE_PARALLELISM,
        vms: 0,
        failure: None,
        across_sites: true,
    };
    assumed.resources.hosts.modify(host, state.applied(), |_, status| status.drain = Some(drain));
    assumed
}

/// Decides the next step of the drain of `host`.
pub fn next(state: &State, host: &Host, drain: &Drain) -> DrainStep {
    if result(state, host, drain, true).is_some() {
        return DrainStep::End;
    }
    let parallel = match drain.parallel {
        _ if drain.failure.is_some() => 0,
        ADAPTIVE_PARALLELISM => adaptive_parallelism(state, host, drain),
        fixed => fixed,
    };
    let free_slots = (parallel as usize).saturating_sub(leaving(state, host).count());
    // One command starts the migrations of all VMs that must share a host.
    let mut started = BTreeSet::new();
    let ready = plan(state, host).filter_map(|(vm, action)| match action {
        DrainAction::Migrate(to) if !started.contains(&vm.meta.id) => {
            started.extend(colocated(state, vm).iter().map(|moving| moving.meta.id));
            Some((vm.meta.id, to))
        }
        _ => None,
    });
    let ready = Vec::from_iter(ready.take(free_slots));
    if ready.is_empty() { DrainStep::Wait } else { DrainStep::Migrate(ready) }
}

/// Chooses the destination for a VM whose `host` is shutting down.
///
/// # Errors
/// The reason why the VM must stay. A host may move only its own VMs, and only if their policy says so.
pub fn evacuation(state: &State, host: HostId, vm: VmId) -> Result<(&Vm, HostId), String> {
    let may_move = |vm: &&Vm| {
        vm.status.host == Some(host) && vm.spec.on_host_shutdown == OnHostShutdown::Migrate
    };
    let vm = state.vm(vm).filter(may_move).ok_or("this host may not migrate the VM")?;
    Ok((vm, scheduler::choose_move(state, vm).ok_or_else(|| why_nowhere(state, vm))?))
}

/// Chooses the number of concurrent migrations.
///
/// Short migrations benefit from concurrency, because their setup and teardown overlap. Long
/// migrations do not: they compete for bandwidth and CPU, so each takes longer and must resend more
/// dirty pages.
fn adaptive_parallelism(state: &State, host: &Host, drain: &Drain) -> u32 {
    const QUICK: Duration = Duration::from_secs(15);
    const SLOW: Duration = Duration::from_secs(120);
    let started_at = state.operation(drain.operation).map(|operation| operation.meta.created_at);
    let latest = state.finished_operations().rev().take(OPERATIONS_SCANNED);
    let host_tag = host_tag(host.meta.id);
    let ended = latest.filter(|operation| {
        let is_of_drain = operation.meta.id.as_bytes().ends_with(&host_tag)
            && started_at.is_some_and(|started_at| operation.meta.created_at >= started_at);
        is_of_drain && operation.status.state == OperationStatus::Done
    });
    let in_progress = leaving(state, host).filter_map(|vm| state.open_operation_of(vm.meta.id));
    let took = |operation: &Operation| {
        let end = operation.status.finished_at.unwrap_or(state.clock);
        Duration::from_millis(end.0.saturating_sub(operation.meta.created_at.0))
    };
    let slowest_now = in_progress.map(took).max().unwrap_or_default();
    match ended.take(DURATION_SAMPLES).map(took).max() {
        _ if slowest_now > SLOW => 1,
        Some(took) if took > SLOW => 1,
        Some(took) if took.max(slowest_now) <= QUICK => 4,
        _ => 2,
    }
}
