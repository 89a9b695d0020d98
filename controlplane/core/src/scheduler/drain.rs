//! Drain planning: the order and destinations of the migrations that empty a host.
//!
//! A drain migrates a few VMs at a time, running VMs first. It stops after the first failure,
//! because the cause is likely to affect the next VM too. Completed migrations are not undone, so a
//! repeated drain continues with the remaining VMs.
//!
//! The dry run ([`plan`]) and the real drain ([`next`]) share their logic.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use novacron_protocol::vm::OnHostShutdown;
use novacron_protocol::{Digest, HostId, OperationId, Timestamp, VmId};
use uuid::Builder;

use crate::resources::host::{Drain, Host};
use crate::resources::operation::{Operation, OperationStatus};
use crate::resources::vm::Vm;
use crate::resources::vm::migration::{MigrationReadiness, Phase};
use crate::scheduler;
use crate::state::State;

/// The action that a drain takes for one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DrainAction {
    /// The VM can migrate to this host now.
    Migrate(HostId),
    /// The VM can migrate after a temporary condition ends.
    Wait(String),
    /// The VM cannot migrate until an operator intervenes.
    Blocked(String),
}

/// The next step in migrating all VMs off a host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DrainStep {
    Migrate(Vec<(VmId, HostId)>),
    Wait,
    /// The host has no VMs left.
    Done,
    /// The VMs still on the host cannot migrate, for the given reason.
    Stuck(String),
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
/// A host drain recognizes its own migrations by a suffix of their operation ids. The suffix is a
/// hash of the host id, and has this length in bytes.
const TAG_BYTES: usize = 4;
/// Maximum number of VMs listed in the message of a blocked drain.
const NAMED_MAX: usize = 5;

/// Plans an action for each VM on `host`, in migration order. Each chosen destination reduces the
/// capacity available to later VMs.
pub fn plan<'a>(state: &'a State, host: &'a Host) -> impl Iterator<Item = (&'a Vm, DrainAction)> {
    let mut planned = state.clone();
    let cloned: BTreeSet<VmId> = state.vms_on(host.meta.id).filter_map(Vm::source).collect();
    let mut vms: Vec<&Vm> = state.vms_on(host.meta.id).collect();
    // Migrate running VMs first, then order by priority. Within a priority, migrate large VMs
    // first, so that small ones do not fragment the destinations' free capacity.
    vms.sort_by_key(|vm| {
        let runs = vm.readiness(&state.observed(vm)) == MigrationReadiness::Running;
        (Reverse(runs), Reverse(vm.spec.priority), Reverse(vm.spec.memory_limit()), vm.meta.id)
    });
    vms.into_iter().map(move |vm| {
        let waits = || {
            cloned.contains(&vm.meta.id).then(|| DrainAction::Wait("it is being cloned".to_owned()))
        };
        let action = blocker(state, vm, host).or_else(waits).unwrap_or_else(|| {
            let Some(to) = scheduler::choose_move(&planned, vm) else {
                let reasons = scheduler::why_no_destination(&planned, vm);
                return DrainAction::Blocked(format!("no host can take it: {reasons}"));
            };
            planned.assume_placed(vm.meta.id, to);
            DrainAction::Migrate(to)
        });

        (vm, action)
    })
}

/// Decides the next step of the drain of `host`.
pub fn next(state: &State, host: &Host, drain: &Drain) -> DrainStep {
    let moving = leaving(state, host).count();
    if let Some(failure) = &drain.failure {
        return if moving > 0 { DrainStep::Wait } else { DrainStep::Stuck(failure.clone()) };
    }
    let parallel = if drain.parallel == ADAPTIVE_PARALLELISM {
        adaptive_parallelism(state, host, drain)
    } else {
        drain.parallel
    };
    let free_slots = (parallel as usize).saturating_sub(moving);
    if free_slots == 0 {
        return DrainStep::Wait;
    }
    let (mut ready, mut waits, mut stay) = (Vec::new(), false, Vec::new());
    for (vm, action) in plan(state, host) {
        match action {
            DrainAction::Migrate(to) => ready.push((vm.meta.id, to)),
            DrainAction::Wait(_) => waits = true,
            DrainAction::Blocked(reason) => stay.push(format!("{}: {reason}", vm.meta.name)),
        }
        if ready.len() == free_slots {
            break;
        }
    }
    match (ready.is_empty(), waits, stay.len()) {
        (false, ..) => DrainStep::Migrate(ready),
        (true, true, _) => DrainStep::Wait,
        (true, false, 0) => DrainStep::Done,
        (true, false, len) => {
            stay.truncate(NAMED_MAX);
            let more = len - stay.len();
            stay.extend((more > 0).then(|| format!("and {more} more")));
            DrainStep::Stuck(format!("{len} VM(s) cannot migrate: {}", stay.join("; ")))
        }
    }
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
    let nowhere = || format!("no host can take it: {}", scheduler::why_no_destination(state, vm));
    Ok((vm, scheduler::choose_move(state, vm).ok_or_else(nowhere)?))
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

/// Describes the progress of a drain for users.
pub fn progress(state: &State, host: &Host) -> String {
    let (moving, left) = (leaving(state, host).count(), state.vms_on(host.meta.id).count());
    let failure = host.status.drain.as_ref().and_then(|drain| drain.failure.as_ref());
    let first = || {
        state.vms_on(host.meta.id).find_map(|vm| match blocker(state, vm, host)? {
            DrainAction::Wait(reason) | DrainAction::Blocked(reason) => {
                Some(format!("; {}: {reason}", vm.meta.name))
            }
            DrainAction::Migrate(_) => None,
        })
    };
    match (failure, moving) {
        (Some(failure), _) => {
            format!("{failure}; stopping after the {moving} migration(s) in progress")
        }
        (None, 0) => format!("{left} VM(s) left{}", first().unwrap_or_default()),
        (None, _) => format!("{left} VM(s) left, {moving} of them migrating"),
    }
}

/// Derives the operation id for a drain's migration of `vm`. It is a time-ordered UUID that differs
/// for each attempt.
pub fn operation_id(host: HostId, vm: &Vm, at: Timestamp) -> OperationId {
    let seed =
        Digest::of(&[&vm.meta.id.as_bytes()[..], &vm.status.attempts.to_le_bytes()].concat());
    let mut random = *seed.0.first_chunk::<10>().expect("a digest has 32 bytes");
    random[10 - TAG_BYTES..].copy_from_slice(&host_tag(host));
    OperationId::from_uuid(Builder::from_unix_timestamp_millis(at.0, &random).into_uuid())
}

/// Returns the suffix that marks the operation id of each migration started to drain `host`.
fn host_tag(host: HostId) -> [u8; TAG_BYTES] {
    *Digest::of(host.as_bytes()).0.first_chunk().expect("a digest has 32 bytes")
}

fn leaving<'a>(state: &'a State, host: &Host) -> impl Iterator<Item = &'a Vm> {
    let id = host.meta.id;
    state.vms_on(id).filter(move |vm| vm.status.host == Some(id) && vm.receiver().is_some())
}

/// The reason why `vm` cannot migrate now, regardless of the destination.
fn blocker(state: &State, vm: &Vm, host: &Host) -> Option<DrainAction> {
    let waits = |reason: &str| Some(DrainAction::Wait(reason.to_owned()));
    if let Some(migration) = &vm.status.migration {
        let is_its_own = vm.status.host == Some(host.meta.id);
        return waits(match (is_its_own, migration.phase) {
            (true, Phase::Transferring | Phase::Cancelling) => "it is migrating",
            (false, Phase::Transferring | Phase::Cancelling) => "it is migrating to this host",
            (true, _) => "its previous host has not removed its old copy yet",
            (false, _) => "it has migrated, and its old copy is being removed",
        });
    }
    if !host.is_connected() {
        return Some(DrainAction::Wait(format!("{host} is {}", host.status.connectivity)));
    }
    if let Some(open) = state.open_operation_of(vm.meta.id) {
        return Some(DrainAction::Wait(format!("{} is in progress", open.spec.kind)));
    }
    match vm.readiness(&state.observed(vm)) {
        MigrationReadiness::Running | MigrationReadiness::Off => None,
        MigrationReadiness::NotYet(reason) => Some(DrainAction::Wait(reason)),
        MigrationReadiness::Blocked(reason) => Some(DrainAction::Blocked(reason)),
    }
}
