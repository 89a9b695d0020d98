//! Members take a command's host from its log entry, whatever their own scores say.

use novacron_controlplane_core::command::{HostCommand, VmCommand};
use novacron_controlplane_core::scheduler::proposal;
use novacron_controlplane_core::{Command, Envelope, State, conversion};
use novacron_protocol::HostId;

use crate::fixture::{Fixture, host, operation, vm};

pub(super) fn migrate() -> Command {
    let (vm, operation) = (vm(1), operation(1));
    VmCommand::Migrate { vm, to: None, auto_converge: false, operation, expected: None }.into()
}

/// Returns a cluster in which h4 is the best destination of VM 1, and the entry that moves it.
fn proposed() -> (Fixture, Envelope) {
    let mut lab = Fixture::new();
    for (n, size) in [(1, 8), (2, 8), (3, 8), (4, 64)] {
        lab.add_host(n, size, size.into());
    }
    lab.run_vm(1, "db", 1);
    let entry = proposal::with_hosts(&lab.state, Envelope::system(lab.clock(), migrate()));
    (lab, entry)
}

fn applied(lab: &Fixture, entry: &Envelope) -> State {
    let (mut state, entry) = (lab.state.clone(), Envelope::decode(&entry.encode().unwrap()));
    conversion::apply(&mut state, lab.state.applied().next(), &entry.unwrap()).unwrap();
    state
}

fn destination(state: &State) -> HostId {
    state.vm(vm(1)).unwrap().status.migration.as_ref().unwrap().peer
}

#[test]
fn choice_of_a_proposer_with_other_scores_is_followed() {
    let (lab, own) = proposed();
    let other = Envelope { hosts: Some([(vm(1), host(3))].into()), ..own.clone() };
    let (own, other) = (applied(&lab, &own), applied(&lab, &other));
    assert_eq!([destination(&own), destination(&other)], [host(4), host(3)]);
    assert_ne!(own.digest(), other.digest());
}

#[test]
fn choice_that_became_infeasible_gives_way_to_the_first_feasible_host() {
    let (mut lab, entry) = proposed();
    lab.apply(HostCommand::Cordon { host: host(4), reason: "work".to_owned() }).unwrap();
    assert_eq!(destination(&applied(&lab, &entry)), host(2));
}

#[test]
fn entry_of_release_0_2_gets_the_best_host() {
    let (lab, entry) = proposed();
    assert_eq!(destination(&applied(&lab, &Envelope { hosts: None, ..entry })), host(4));
}

#[test]
fn digest_ignores_the_wording_of_messages() {
    let [old, new] = ["no room", "the pool is full"].map(|reason| {
        let (mut lab, _) = proposed();
        lab.report(1, novacron_protocol::vm::VmState::Failed, reason).unwrap();
        lab.state
    });
    assert!(old != new && old.digest() == new.digest());
}
