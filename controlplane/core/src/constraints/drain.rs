//! What keeps the VMs of a draining host from leaving it.

use std::cmp::Reverse;

use novacron_protocol::{Digest, HostId, OperationId, Timestamp};
use uuid::Builder;

use super::colocation;
use super::filter::reasons_against_move_with;
use super::rules::RuleSet;
use crate::resources::host::{Drain, Host};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;
use crate::resources::vm::migration::{MigrationReadiness, Phase};
use crate::state::State;

/// A host drain recognizes its own migrations by a suffix of their operation ids. The suffix is a
/// hash of the host id, and has this length in bytes.
const TAG_BYTES: usize = 4;

/// Maximum number of VMs listed in the message of a blocked drain.
const NAMED_MAX: usize = 5;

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

/// Lists the VMs on `host` in the order in which they leave it.
pub(crate) fn in_order<'a>(state: &'a State, host: &Host) -> Vec<&'a Vm> {
    let mut vms: Vec<&Vm> = state.vms_on(host.meta.id).collect();
    // Migrate running VMs first, then order by priority. Within a priority, migrate large VMs
    // first, so that small ones do not fragment the destinations' free capacity.
    vms.sort_by_key(|vm| {
        let runs = vm.readiness(&state.observed(vm)) == MigrationReadiness::Running;
        (Reverse(runs), Reverse(vm.spec.priority), Reverse(vm.spec.memory_limit()), vm.meta.id)
    });
    vms
}

/// Returns the result of a drain that cannot go on. The error says why VMs remain. Release 0.2.0
/// moved no VMs `together`.
pub(crate) fn result(
    state: &State,
    host: &Host,
    drain: &Drain,
    together: bool,
) -> Option<Result<(), String>> {
    if leaving(state, host).next().is_some() {
        return None;
    }
    if let Some(failure) = &drain.failure {
        return Some(Err(failure.clone()));
    }
    let mut stay = Vec::new();
    for vm in in_order(state, host) {
        let action = together.then(|| joint_action(state, vm, host, |_| None)).flatten();
        let reason = match blocker(state, vm, host).or(action) {
            Some(DrainAction::Blocked(reason)) => reason,
            None if !has_destination(state, vm) => why_nowhere(state, vm),
            _ => return None,
        };
        stay.push(format!("{}: {reason}", vm.meta.name));
    }
    let len = stay.len();
    stay.truncate(NAMED_MAX);
    stay.extend((len > NAMED_MAX).then(|| format!("and {} more", len - NAMED_MAX)));
    Some(match len {
        0 => Ok(()),
        _ => Err(format!("{len} VM(s) cannot migrate: {}", stay.join("; "))),
    })
}

/// Returns the common action for `vm` and the VMs that must share its host, if there are any.
/// `prefer` names the best destination in a state without those VMs.
pub(crate) fn joint_action(
    state: &State,
    vm: &Vm,
    host: &Host,
    prefer: impl FnOnce(&State) -> Option<HostId>,
) -> Option<DrainAction> {
    let vms = Some(colocation::colocated(state, vm)).filter(|vms| vms.len() > 1)?;
    for other in &vms {
        let tied = |reason| format!("a hard affinity ties it to {other}: {reason}");
        match blocker(state, other, host) {
            Some(DrainAction::Wait(reason)) => return Some(DrainAction::Wait(tied(reason))),
            Some(DrainAction::Blocked(reason)) => return Some(DrainAction::Blocked(tied(reason))),
            Some(DrainAction::Migrate(_)) | None => {}
        }
    }
    let preferred = prefer(&colocation::without(state, &vms));
    let hosts = preferred.into_iter().chain(state.hosts().map(|host| host.meta.id));
    Some(match colocation::first_destination(state, &vms, hosts) {
        Some(to) => DrainAction::Migrate(to),
        None => DrainAction::Blocked(format!(
            "no host can take all {} VMs that a hard affinity ties together",
            vms.len()
        )),
    })
}

fn has_destination(state: &State, vm: &Vm) -> bool {
    let rules = RuleSet::new(state, vm);
    state.hosts().any(|host| reasons_against_move_with(state, vm, host, &rules).is_empty())
}

pub(crate) fn why_nowhere(state: &State, vm: &Vm) -> String {
    format!("no host can take it: {}", super::why_no_destination(state, vm))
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
pub(crate) fn host_tag(host: HostId) -> [u8; TAG_BYTES] {
    *Digest::of(host.as_bytes()).0.first_chunk().expect("a digest has 32 bytes")
}

pub(crate) fn leaving<'a>(state: &'a State, host: &Host) -> impl Iterator<Item = &'a Vm> {
    let id = host.meta.id;
    state.vms_on(id).filter(move |vm| vm.status.host == Some(id) && vm.receiver().is_some())
}

/// The reason why `vm` cannot migrate now, regardless of the destination.
pub(crate) fn blocker(state: &State, vm: &Vm, host: &Host) -> Option<DrainAction> {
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
    // An import may wait for its cutover for weeks.
    if vm.status.import.is_some() {
        return Some(DrainAction::Blocked(
            "it is being imported; cut it over or cancel it".to_owned(),
        ));
    }
    if let Some(refusal) = state.refusal(vm, VmRequest::Migrate) {
        // The drain waits by itself, so the hint for users does not apply.
        return waits(&format!("it {}", refusal.split(';').next().unwrap_or_default()));
    }
    match vm.readiness(&state.observed(vm)) {
        MigrationReadiness::Running | MigrationReadiness::Off => None,
        MigrationReadiness::NotYet(reason) => Some(DrainAction::Wait(reason)),
        MigrationReadiness::Blocked(reason) => Some(DrainAction::Blocked(reason)),
    }
}
