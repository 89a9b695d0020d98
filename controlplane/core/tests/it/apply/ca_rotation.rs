//! The phases of a CA rotation, and the hosts that miss one.

use novacron_controlplane_core::command::{HostCommand, PkiCommand};
use novacron_controlplane_core::controllers::ca_rotation::{TrustReports, next_step, waiting_for};
use novacron_controlplane_core::resources::operation::OperationSubject;
use novacron_protocol::MemberId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::pki::{CaCertificates, TrustStatus};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;

use crate::fixture::{Fixture, host};

const MEMBER: Peer = Peer::Member(MemberId(1));

pub(crate) fn begin(from: u8, strict: bool) -> PkiCommand {
    let next = CaCertificates { root: vec![from + 1], cross: Some(vec![0]) };
    PkiCommand::Begin { current: vec![from], next, key: Sealed { key: 1, bytes: vec![7] }, strict }
}

/// Starts a rotation while host 1 is connected and host 2 is not.
fn rotating() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    let hosts = vec![(host(2), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.apply(begin(1, false)).unwrap();
    lab
}

fn target(lab: &Fixture) -> TrustStatus {
    lab.state.pki().trust.as_ref().unwrap().target_status()
}

fn reports(lab: &Fixture) -> TrustReports {
    [(MEMBER, target(lab)), (Peer::Host(host(1)), target(lab))].into()
}

fn finish(lab: &mut Fixture) {
    for _ in 0..2 {
        let step = next_step(&lab.state, &reports(lab)).unwrap();
        lab.apply(step).unwrap();
    }
    assert_eq!(next_step(&lab.state, &reports(lab)), None);
}

#[test]
fn phase_waits_for_all_members_and_connected_hosts() {
    let mut lab = rotating();
    assert_eq!(waiting_for(&lab.state, &TrustReports::new()), [MEMBER, Peer::Host(host(1))]);
    let step = next_step(&lab.state, &reports(&lab)).unwrap();
    lab.apply(step.clone()).unwrap();
    lab.apply(step).expect_err("a repeated step must not skip a phase");
    let mut reports = reports(&lab);
    reports.insert(MEMBER, TrustStatus { issuer: 1, ..target(&lab) });
    assert_eq!(waiting_for(&lab.state, &reports), [MEMBER]);
    assert_eq!(next_step(&lab.state, &reports), None);
}

#[test]
fn retirement_drops_the_key_and_join_tokens_and_resends_unchanged_vms() {
    let mut lab = rotating();
    lab.run_vm(1, "web", 1);
    lab.token(77, JoinRole::Host, 1);
    let before = lab.state.desired_set(host(1)).unwrap();
    finish(&mut lab);
    let after = lab.state.desired_set(host(1)).unwrap();
    assert!(after.generation > before.generation);
    assert_eq!(after.vms, before.vms);
    assert_eq!((&lab.state.pki().key, lab.state.tokens().count()), (&None, 0));
    lab.apply(begin(1, false)).expect_err("the cross-certificate is from a retired CA");
}

#[test]
fn only_an_absent_host_reenrols_from_a_retired_ca_until_it_has_returned() {
    let mut lab = rotating();
    finish(&mut lab);
    lab.apply(begin(2, false)).unwrap();
    finish(&mut lab);
    let may =
        |lab: &Fixture, n, issuer| lab.state.check_reenrolment_issuer(host(n), issuer).is_ok();
    assert!(may(&lab, 2, 1) && may(&lab, 1, 3));
    assert!(!may(&lab, 1, 2));
    let step = next_step(&lab.state, &[(Peer::Host(host(2)), target(&lab))].into()).unwrap();
    lab.apply(step).unwrap();
    assert!(!may(&lab, 2, 1));
}

#[test]
fn rotation_can_be_made_strict_but_not_lenient() {
    let mut lab = rotating();
    lab.apply(begin(1, true)).unwrap();
    lab.apply(begin(1, false)).unwrap();
    finish(&mut lab);
    assert_eq!(target(&lab).epoch.generation, 2);
    lab.state.check_reenrolment_issuer(host(2), 1).unwrap_err();
}

#[test]
fn restore_to_an_earlier_index_keeps_the_old_ca_retired() {
    let mut lab = rotating();
    let mut earlier = lab.state.clone();
    finish(&mut lab);
    earlier.restore_trust(lab.state.pki().trust.as_deref().unwrap());
    earlier.check_reenrolment_issuer(host(1), 1).unwrap_err();
}

#[test]
fn rotation_is_one_operation_that_cannot_be_cancelled() {
    let (mut lab, subject) = (rotating(), OperationSubject::Authority);
    lab.apply(begin(1, true)).unwrap();
    assert_eq!(lab.state.operations().filter(|it| it.spec.subject == subject).count(), 1);
    assert_eq!(lab.operation_on(subject), "rotate-ca running: trust");
    lab.cancel_on(subject).unwrap_err();
    finish(&mut lab);
    assert_eq!(lab.operation_on(subject), "rotate-ca done");
}
