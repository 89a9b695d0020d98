//! Renaming VMs and re-enrolling hosts.

use novacron_controlplane_core::command::{HostCommand, VmAction, VmCommand};
use novacron_controlplane_core::outcome::{ApplyResult, RejectionCode};
use novacron_protocol::Millis;
use novacron_protocol::host::Connectivity;

use crate::fixture::{Fixture, code, event_lines, host, name, vm};

fn rename(lab: &mut Fixture, n: u128, to: &str) -> ApplyResult {
    lab.apply(VmCommand::Rename { vm: vm(n), name: name(to), expected: None })
}

#[test]
fn renamed_vm_frees_its_name_and_keeps_its_domain_name() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "web", 1);
    rename(&mut lab, 1, "old").unwrap();
    rename(&mut lab, 1, "older").unwrap();
    lab.run_vm(2, "web", 1);
    let set = lab.state.desired_set(host(1)).unwrap();
    let names: Vec<_> =
        set.vms.iter().map(|it| (it.name.as_str(), it.domain_name().as_str())).collect();
    assert_eq!(names, [("older", "web"), ("web", "web-000000000002")]);
    assert!(event_lines(&lab.state).contains("VM web renamed to old"));

    assert_eq!(code(rename(&mut lab, 1, "web")), RejectionCode::NameTaken);
    rename(&mut lab, 2, "web").expect("renaming is idempotent");
    lab.act(2, VmAction::Delete { keep_disks: false, purge: false }, 900).unwrap();
    rename(&mut lab, 2, "late").expect_err("the VM is being deleted");
}

#[test]
fn only_a_known_disconnected_host_reenrols_within_the_grace_period() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let may = |n, overdue, grace| {
        lab.state.check_reenrolment(host(n), Millis(overdue), Millis(grace)).is_ok()
    };
    assert!(may(1, 99, 100));
    assert!(!may(1, 100, 100), "the grace period is over");
    assert!(!may(1, 0, 0), "re-enrolment is disabled");
    assert!(!may(2, 1, 100), "the host is connected");
    assert!(!may(3, 1, 100), "the host is unknown");
}

#[test]
fn domain_does_not_get_a_name_that_libvirt_reserves() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.run_vm(1, "driver", 1);
    let set = lab.state.desired_set(host(1)).unwrap();
    assert_eq!(set.vms[0].domain_name().as_str(), "driver-000000000001");
}
