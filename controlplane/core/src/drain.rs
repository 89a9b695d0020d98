//! Emptying a host: which of its VMs go next, where to, and when that has ended.
//!
//! A drain begins migrations, a few at a time, until nothing is left on its host: guests that run
//! first, then the disks of those that are off. It begins no more once one has failed, for whatever
//! broke that will likely break the next. Nothing is taken back then, and the same request goes on
//! where it ended.
//!
//! What [`plan`] tells people before a drain is what [`next`] does during one.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use bincode::{Decode, Encode};
use novacron_protocol::host::Connectivity;
use novacron_protocol::{Digest, HostId, OperationId, Timestamp, VmId};
use uuid::Builder;

use crate::host::Host;
use crate::migration::{Phase, Readiness};
use crate::operation::{Operation, OperationStatus};
use crate::placement;
use crate::state::State;
use crate::vm::Vm;

/// A host that is being emptied.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Drain {
    pub operation: OperationId,
    /// VMs that may be on their way at once; [`BY_PACE`] where nobody has said how many.
    pub parallel: u32,
    /// What has gone wrong since it began.
    pub trouble: Option<String>,
}

/// What becomes of one VM when its host is emptied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outlook {
    /// It can go at once, to this host.
    Goes(HostId),
    /// Something has to end first, and will.
    Waits(String),
    /// It cannot go before somebody does something about it.
    Stays(String),
}

/// What is to be done for a drain now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Next {
    Send(Vec<(VmId, HostId)>),
    Wait,
    /// Nothing is left on the host.
    Done,
    /// VMs are left, and why.
    Stuck(String),
}

/// As many VMs at once as their pace suggests.
pub const BY_PACE: u32 = 0;
/// VMs of this drain whose pace is looked at, and operations among which they are looked for.
const PACED: usize = 3;
const OPERATIONS_LOOKED_AT: usize = 256;
/// Of an operation's id, which says whose drain it is part of.
const MARK_BYTES: usize = 4;
/// VMs that are named when a drain is stuck.
const NAMED_MAX: usize = 5;

/// What becomes of each VM that `host` has anything of, in the order in which they go. Each choice
/// counts for the next.
pub fn plan<'a>(state: &'a State, host: &'a Host) -> impl Iterator<Item = (&'a Vm, Outlook)> {
    let mut later = state.clone();
    let cloned: BTreeSet<VmId> = state.vms_on(host.id).filter_map(Vm::source).collect();
    let mut vms: Vec<&Vm> = state.vms_on(host.id).collect();
    // Guests are what matters, and large ones find no room once small ones have taken it.
    vms.sort_by_key(|vm| {
        let runs = vm.readiness(&state.observed(vm)) == Readiness::Running;
        (Reverse(runs), Reverse(vm.spec.priority), Reverse(vm.spec.memory_limit()), vm.id)
    });
    vms.into_iter().map(move |vm| {
        let waits =
            || cloned.contains(&vm.id).then(|| Outlook::Waits("it is being cloned".to_owned()));
        let outlook = hindrance(state, vm, host).or_else(waits).unwrap_or_else(|| {
            placement::choose_move(&later, vm).map_or_else(
                || {
                    Outlook::Stays(format!(
                        "no host can take it: {}",
                        placement::why_nowhere(&later, vm)
                    ))
                },
                Outlook::Goes,
            )
        });
        if let Outlook::Goes(to) = outlook {
            later.assume_placed(vm.id, to);
        }
        (vm, outlook)
    })
}

/// What the drain of `host` needs now.
pub fn next(state: &State, host: &Host, drain: &Drain) -> Next {
    let moving = leaving(state, host).count();
    if let Some(trouble) = &drain.trouble {
        return if moving > 0 { Next::Wait } else { Next::Stuck(trouble.clone()) };
    }
    let parallel =
        if drain.parallel == BY_PACE { by_pace(state, host, drain) } else { drain.parallel };
    let room = (parallel as usize).saturating_sub(moving);
    if room == 0 {
        return Next::Wait;
    }
    let (mut ready, mut waits, mut stay) = (Vec::new(), false, Vec::new());
    for (vm, outlook) in plan(state, host) {
        match outlook {
            Outlook::Goes(to) => ready.push((vm.id, to)),
            Outlook::Waits(_) => waits = true,
            Outlook::Stays(reason) => stay.push(format!("{}: {reason}", vm.name)),
        }
        if ready.len() == room {
            break;
        }
    }
    match (ready.is_empty(), waits, stay.len()) {
        (false, ..) => Next::Send(ready),
        (true, true, _) => Next::Wait,
        (true, false, 0) => Next::Done,
        (true, false, len) => {
            stay.truncate(NAMED_MAX);
            let more = len - stay.len();
            stay.extend((more > 0).then(|| format!("and {more} more")));
            Next::Stuck(format!("{len} VM(s) cannot leave: {}", stay.join("; ")))
        }
    }
}

/// How many VMs should be on their way at once. They share the link and the processors of their host, so more of them
/// arrive no sooner, and each has to be sent again what its guest writes meanwhile. But each takes a while to begin and to
/// end, which others can use: that is much of it only where they are quick.
fn by_pace(state: &State, host: &Host, drain: &Drain) -> u32 {
    const QUICK: Duration = Duration::from_secs(15);
    const SLOW: Duration = Duration::from_secs(120);
    let begun = state.operation(drain.operation).map(|operation| operation.created_at);
    let latest = state.finished.iter().rev().take(OPERATIONS_LOOKED_AT);
    let mark = mark(host.id);
    let ended = latest.filter_map(|(_, id)| state.operation(*id)).filter(|operation| {
        let is_its = operation.id.as_bytes().ends_with(&mark)
            && begun.is_some_and(|begun| operation.created_at >= begun);
        is_its && operation.status == OperationStatus::Done
    });
    let under_way = leaving(state, host).filter_map(|vm| state.open_operation_of(vm.id));
    let took = |operation: &Operation| {
        let end = operation.finished_at.unwrap_or(state.clock);
        Duration::from_millis(end.0.saturating_sub(operation.created_at.0))
    };
    let slowest_now = under_way.map(took).max().unwrap_or_default();
    match ended.take(PACED).map(took).max() {
        _ if slowest_now > SLOW => 1,
        Some(took) if took > SLOW => 1,
        Some(took) if took.max(slowest_now) <= QUICK => 4,
        _ => 2,
    }
}

/// How far the drain of `host` is, as a clause for people.
pub fn progress(state: &State, host: &Host) -> String {
    let (moving, left) = (leaving(state, host).count(), state.vms_on(host.id).count());
    let trouble = host.drain.as_ref().and_then(|drain| drain.trouble.as_ref());
    let first = || {
        state.vms_on(host.id).find_map(|vm| match hindrance(state, vm, host)? {
            Outlook::Waits(reason) | Outlook::Stays(reason) => {
                Some(format!("; {}: {reason}", vm.name))
            }
            Outlook::Goes(_) => None,
        })
    };
    match (trouble, moving) {
        (Some(trouble), _) => format!("{trouble}; {moving} VM(s) still arrive, and no more follow"),
        (None, 0) => format!("{left} VM(s) left{}", first().unwrap_or_default()),
        (None, _) => format!("{left} VM(s) left, {moving} of them on their way"),
    }
}

/// The id of the operation by which the drain of `host` sends `vm` at `at`: in the order of time, as all are, and
/// another one for each try.
pub fn operation_id(host: HostId, vm: &Vm, at: Timestamp) -> OperationId {
    let seed = Digest::of(&[&vm.id.as_bytes()[..], &vm.attempts.to_le_bytes()].concat());
    let mut random = *seed.0.first_chunk::<10>().expect("a digest has 32 bytes");
    random[10 - MARK_BYTES..].copy_from_slice(&mark(host));
    OperationId::from_uuid(Builder::from_unix_timestamp_millis(at.0, &random).into_uuid())
}

/// What the ids of operations of the drains of `host` end with.
fn mark(host: HostId) -> [u8; MARK_BYTES] {
    *Digest::of(host.as_bytes()).0.first_chunk().expect("a digest has 32 bytes")
}

fn leaving<'a>(state: &'a State, host: &Host) -> impl Iterator<Item = &'a Vm> {
    let id = host.id;
    state.vms_on(id).filter(move |vm| vm.host == Some(id) && vm.receiver().is_some())
}

/// Why a VM cannot be sent from `host` now, wherever it would go.
fn hindrance(state: &State, vm: &Vm, host: &Host) -> Option<Outlook> {
    let waits = |reason: &str| Some(Outlook::Waits(reason.to_owned()));
    if let Some(migration) = &vm.migration {
        let is_its_own = vm.host == Some(host.id);
        return waits(match (is_its_own, migration.phase) {
            (true, Phase::Moving | Phase::Recalled) => "it is on its way",
            (false, Phase::Moving | Phase::Recalled) => "it is on its way to this host",
            (true, _) => "its last host has not removed its old copy yet",
            (false, _) => "it has left, and its old copy is being removed",
        });
    }
    if host.connectivity != Connectivity::Connected {
        return Some(Outlook::Waits(format!("host {} is {}", host.name, host.connectivity)));
    }
    if let Some(open) = state.open_operation_of(vm.id) {
        return Some(Outlook::Waits(format!("{} has not ended", open.kind)));
    }
    match vm.readiness(&state.observed(vm)) {
        Readiness::Running | Readiness::Off => None,
        Readiness::Soon(reason) => Some(Outlook::Waits(reason)),
        Readiness::Never(reason) => Some(Outlook::Stays(reason)),
    }
}
