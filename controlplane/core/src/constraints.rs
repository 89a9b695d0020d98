//! The hard constraints that a command must meet when it is applied.
//!
//! All members must reach the same verdict, also during an upgrade. A change to a constraint
//! therefore needs a new cluster version, whereas the scheduler's preferences may change freely.

pub mod cloud;
pub(crate) mod colocation;
pub mod dedicated;
pub mod drain;
pub mod filter;
pub mod missing_disks;
pub mod network;
pub mod platform;
pub(crate) mod preemption;
pub(crate) mod rebalance;
pub mod reserve;
pub mod rules;
pub(crate) mod site;
pub mod upgrade;

pub(crate) use self::filter::describe;
pub use self::filter::{
    FilterReason, reasons_against, reasons_against_move, reasons_against_named_move,
    reasons_against_replica, reasons_against_resize,
};
use self::filter::{reasons_against_move_with, reasons_against_with};
use self::rules::RuleSet;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// Maximum number of hosts listed in a placement error message. `novacron vm explain` lists all
/// hosts.
const HOSTS_NAMED_MAX: usize = 5;

/// Whether some host can take `vm` now.
pub fn is_possible(state: &State, vm: &Vm) -> bool {
    let rules = RuleSet::new(state, vm);
    let takes =
        |host| rules.allows(host) && reasons_against_with(state, vm, host, &rules).is_empty();
    !state.may_run_already(vm) && state.hosts().any(takes)
}

/// Builds a message that explains why no host can store a replica of `vm`, listing the reasons of
/// up to five hosts.
pub fn why_no_replica(state: &State, vm: &Vm) -> String {
    rejections(state, vm, |host| reasons_against_replica(state, vm, host))
}

/// Builds a message that explains why `vm` has no migration destination, listing the reasons of up
/// to five hosts.
pub fn why_no_destination(state: &State, vm: &Vm) -> String {
    let rules = RuleSet::new(state, vm);
    rejections(state, vm, |host| reasons_against_move_with(state, vm, host, &rules))
}

/// Builds a message that explains why `vm` cannot be placed, listing the reasons of up to five
/// hosts.
pub fn why_unplaced(state: &State, vm: &Vm) -> String {
    let rules = RuleSet::new(state, vm);
    match state.hosts().next() {
        Some(_) => rejections(state, vm, |host| reasons_against_with(state, vm, host, &rules)),
        None => "the cluster has no hosts".to_owned(),
    }
}

fn rejections(state: &State, vm: &Vm, reasons: impl Fn(&Host) -> Vec<FilterReason>) -> String {
    let rejection = |host: &Host| {
        let reasons = reasons(host);
        let is_other = !reasons.is_empty() && vm.status.host != Some(host.meta.id);
        is_other.then(|| format!("{host}: {}", describe(vm, &reasons)))
    };
    // The hosts of other sites would crowd out those that matter.
    let [near, far] = [false, true].map(|is_far| {
        state.hosts().filter(move |host| site::is_elsewhere(state, vm, host) == is_far)
    });
    let rejections: Vec<String> =
        near.chain(far).filter_map(rejection).take(HOSTS_NAMED_MAX).collect();
    if rejections.is_empty() { "there is no other host".to_owned() } else { rejections.join(" / ") }
}
