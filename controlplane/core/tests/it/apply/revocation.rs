//! Revoking a host, and letting it rejoin.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{ClusterCommand, HostCommand, Redemption, VmCommand};
use novacron_controlplane_core::outcome::RejectionCode;
use novacron_controlplane_core::resources::ResourceId;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Digest, Timestamp};

use super::site_voters::VotingSite;
use super::sites::two_shops;
use crate::fixture::{Fixture, code, host, operation, redemption, vm};

const NONE_VALID: Timestamp = Timestamp(u64::MAX);

fn rejoin(lab: &mut Fixture, n: u128, nonce: u8) -> Timestamp {
    let token = lab.token_for(nonce.into(), host(n));
    lab.apply(ClusterCommand::Redeem(Redemption {
        key: Digest([nonce; 32]),
        ..redemption(token, n)
    }))
    .unwrap();
    lab.state.oldest_enrolment(host(n)).unwrap()
}

#[test]
fn connected_host_is_revoked_keeps_its_vms_and_gets_nothing_more() {
    let mut lab = two_shops();
    lab.run_vm(1, "till", 1);
    lab.run_vm(2, "other", 3);
    lab.apply(HostCommand::Revoke { host: host(1) }).unwrap();
    assert_eq!(Vec::from_iter(lab.state.oldest_enrolments()), [(host(1), NONE_VALID)]);
    assert_eq!(lab.state.desired_set(host(1)), None);
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(1)));
    assert_eq!(lab.state.host(host(1)).unwrap().status.exposed, [ResourceId::Vm(vm(1))]);
    assert!(lab.conditions().iter().any(|it| it.contains("h1 is revoked")));
    lab.create_vm(3, "new").unwrap();
    let refusal = lab.apply(VmCommand::Place { vm: vm(3), host: host(1) }).unwrap_err();
    assert!(refusal.message.contains("it is revoked"), "{refusal}");

    rejoin(&mut lab, 1, 50);
    assert!(lab.state.desired_set(host(1)).is_some());
    lab.apply(VmCommand::Place { vm: vm(3), host: host(1) }).unwrap();
}

#[test]
fn revoked_host_cannot_return_with_a_token_that_it_has_seen() {
    let mut lab = Fixture::new();
    let (first, shared) = (lab.token(1, JoinRole::Host, 1), lab.token(2, JoinRole::Host, 9));
    lab.apply(ClusterCommand::Redeem(redemption(first, 1))).unwrap();
    lab.apply(ClusterCommand::Redeem(redemption(shared, 2))).unwrap();
    let pending = lab.token_for(3, host(1));
    lab.apply(HostCommand::Revoke { host: host(1) }).unwrap();
    assert_eq!(lab.state.host(host(1)).unwrap().status.exposed, [ResourceId::Token(shared)]);
    for (token, refusal) in
        [(first, RejectionCode::TokenUsedUp), (pending, RejectionCode::TokenUnknown)]
    {
        assert_eq!(code(lab.apply(ClusterCommand::Redeem(redemption(token, 1)))), refusal);
    }
}

#[test]
fn each_rejoin_outranks_the_last_even_if_the_clock_goes_back() {
    let mut lab = two_shops();
    let before = lab.now;
    lab.now += 1_000_000;
    let first = rejoin(&mut lab, 1, 50);
    lab.now = before;
    lab.apply(ClusterCommand::CorrectTime { to: lab.clock() }).unwrap();
    assert!(lab.clock() < first);
    assert!(rejoin(&mut lab, 1, 51) > first);
}

#[test]
fn voters_learn_of_the_revocation_of_any_host_of_their_site() {
    let mut site = VotingSite::new(7);
    for n in [2, 7] {
        site.apply(HostCommand::Revoke { host: host(n) });
    }
    let view = site.lab.state.desired_set(host(1)).unwrap().site.unwrap();
    for id in [host(2), host(7)] {
        let of_peer = view.peer(id).and_then(|peer| peer.enrolment);
        assert_eq!(of_peer.or(view.enrolments.get(&id).copied()), Some(NONE_VALID));
    }
    assert_eq!(site.voters(), [1, 3, 4, 5, 6]);
}

#[test]
fn migration_destination_in_another_site_learns_of_a_revocation_and_a_rejoin() {
    let mut lab = two_shops();
    lab.run_vm(1, "till", 1);
    let (to, operation) = (Some(host(3)), operation(900));
    lab.apply(Command::Vm(VmCommand::Migrate {
        vm: vm(1),
        to,
        auto_converge: false,
        operation,
        expected: None,
    }))
    .unwrap();
    let set = |lab: &Fixture| lab.state.desired_set(host(3)).unwrap();
    let before = set(&lab);
    lab.apply(HostCommand::Revoke { host: host(1) }).unwrap();
    assert!(set(&lab).generation > before.generation);
    assert_eq!(set(&lab).enrolments, [(host(1), NONE_VALID)].into());
    let enrolment = rejoin(&mut lab, 1, 50);
    assert_eq!(set(&lab).enrolments, [(host(1), enrolment)].into());
}
