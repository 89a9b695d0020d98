//! Scenario tests of the state machine's commands.

mod admission;
mod alerts;
pub(crate) mod backups;
pub(crate) mod ca_rotation;
mod clocks;
mod disk_moves;
mod drills;
mod host_choice;
mod host_devices;
mod host_labels;
mod imports;
mod keys;
mod logins;
mod lost_hosts;
mod missing_disks;
mod mixed_hosts;
mod names;
mod networks;
mod pools;
mod power;
mod projects;
mod request_order;
pub(crate) mod restores;
mod revocation;
mod schedules;
mod site_credentials;
mod site_members;
mod site_recovery;
mod site_repositories;
mod site_voters;
mod sites;
mod trash;
mod volume_moves;
mod witness_hosts;

use novacron_controlplane_core::apply::RaftConfiguration;
use novacron_controlplane_core::command::{
    ClusterCommand, DecodeCommandError, HostCommand, ImageCommand, NewImage, OperationCommand,
    Redemption, RequestKey, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::{Outcome, RejectionCode};
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::member::{MemberRole, MemberSpec};
use novacron_controlplane_core::resources::operation::{OPERATION_TIMEOUT, OperationStatus};
use novacron_controlplane_core::resources::vm::ObservedState;
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::pool::DiskCache;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{CdDrive, DataDisk, DiskBus, StopMode, TargetState, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{
    ByteCount, Digest, Generation, ImageId, LogIndex, MemberId, RequestId, Timestamp, VcpuCount,
};

use crate::fixture::{
    self, Fixture, SECRET, addresses, code, event_lines, field, host, name, new_vm, operation,
    redemption, vm,
};

fn data_disk() -> DataDisk {
    let (size, bus, cache) = (ByteCount::gib(2), DiskBus::Virtio, DiskCache::None);
    DataDisk { bus: Some(bus), cache, ..DataDisk::new(name("data"), size) }
}

#[test]
fn a_vm_lives_from_create_to_delete() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Preparing, "fetching image").unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Restart(StopMode::Graceful), 2).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Stop(StopMode::Graceful), 3).unwrap();
    lab.report(1, VmState::Stopping, "").unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    lab.act(1, VmAction::Delete { keep_disks: false, purge: false }, 4).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_none());
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated.vms, 0);
    assert_eq!(lab.state.open_operations().count(), 0, "every operation ended");
    insta::assert_snapshot!(event_lines(&lab.state));
}

#[test]
fn placement_is_validated_again_in_apply() {
    let mut lab = Fixture::new();
    lab.add_host(1, 3, 8);
    lab.create_vm(1, "a").unwrap();
    lab.create_vm(2, "b").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let rejection = lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(rejection.code, RejectionCode::Infeasible);
    assert_eq!(rejection.message, "host h1 cannot take the VM: 2 CPUs wanted, 1 free");
    assert_eq!(
        code(lab.apply(VmCommand::Place { vm: vm(1), host: host(1) })),
        RejectionCode::Conflict
    );
    assert_eq!(lab.state.host(host(1)).unwrap().status.allocated.cpus.0, 2);
}

#[test]
fn resize_is_limited_by_host_capacity_and_disks_cannot_shrink() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    let mut new = new_vm(1, "web");
    new.spec.disks = vec![data_disk()];
    let spec = (*new.spec).clone();
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let edit = |change: &dyn Fn(&mut VmSpec)| {
        let mut spec = spec.clone();
        change(&mut spec);
        spec
    };
    let before = lab.state.vm(vm(1)).unwrap().status.revision;
    let too_many = lab.edit(1, edit(&|spec| spec.cpus = VcpuCount(5)), 2).unwrap_err();
    assert_eq!(too_many.code, RejectionCode::Infeasible);
    assert_eq!(too_many.message, "host h1 cannot take the VM: 5 CPUs wanted, 4 free");
    let shrunk = lab.edit(1, edit(&|spec| spec.disks[0].size = ByteCount::gib(1)), 2);
    assert_eq!(field(shrunk).0, "disks/0/size");
    let moved = lab.edit(1, edit(&|spec| spec.image = Some(ImageId(Digest([9; 32])))), 2);
    assert_eq!(field(moved).0, "image");
    assert_eq!(
        lab.state.vm(vm(1)).unwrap().status.revision,
        before,
        "rejected edits leave the VM unchanged"
    );

    lab.apply(HostCommand::Cordon { host: host(1), reason: "full".into() }).unwrap();
    lab.edit(1, edit(&|spec| spec.cpus = VcpuCount(4)), 2).unwrap();
    let (known, on) = (lab.state.vm(vm(1)).unwrap(), lab.state.host(host(1)).unwrap());
    assert_eq!((known.spec.cpus, on.status.allocated.cpus), (VcpuCount(4), VcpuCount(4)));
    assert!(known.status.revision > before, "the edit creates a new revision");
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(2)).unwrap().is_open());
}

#[test]
fn spec_references_must_exist() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    let mut create = |change: &dyn Fn(&mut VmSpec)| {
        let mut new = new_vm(1, "web");
        change(&mut new.spec);
        field(lab.apply(VmCommand::Create(new)))
    };
    let pool = create(&|spec| spec.root.pool = Some(name("fast")));
    assert_eq!(pool, ("root/pool".to_owned(), "there is no pool fast".to_owned()));
    let cd = |image| vec![CdDrive { image: Some(image), slot: None }];
    assert_eq!(create(&|spec| spec.cdroms = cd(ImageId(Digest([9; 32])))).0, "cdroms/0/image");
    let kernel = create(&|spec| spec.cdroms = cd(fixture::image()));
    assert_eq!(kernel.1, "image tiny cannot be used as a CD-ROM: it is not an ISO image");
    assert_eq!(create(&|spec| spec.memory = ByteCount(1)).0, "memory");
}

#[test]
fn mac_addresses_are_unique() {
    let mut lab = Fixture::new();
    let with = |n: u128, address: &str| {
        let mut new = new_vm(n, &format!("vm-{n}"));
        new.spec.networks[0].mac = Some(address.parse().unwrap());
        new
    };
    let (first, second) = ("52:54:00:00:00:01", "52:54:00:00:00:02");
    lab.apply(VmCommand::Create(with(1, first))).unwrap();
    let taken =
        ("networks/0/mac".to_owned(), format!("VM vm-1 already has a NIC with address {first}"));
    assert_eq!(field(lab.apply(VmCommand::Create(with(2, first)))), taken);
    lab.apply(VmCommand::Create(with(2, second))).unwrap();
    assert_eq!(field(lab.edit(2, *with(2, first).spec, 900)), taken);

    lab.edit(1, VmSpec { priority: 9, ..*with(1, first).spec }, 901).unwrap();
    lab.edit(1, *new_vm(1, "vm-1").spec, 902).unwrap();
    lab.edit(2, *with(2, first).spec, 903).expect("the address is free again");

    let plain = new_vm(1, "vm-1");
    let generated = plain.spec.networks[0].mac_address(plain.id, 0).to_string();
    assert_eq!(field(lab.apply(VmCommand::Create(with(3, &generated)))).0, taken.0);
    lab.edit(1, *with(1, &generated).spec, 904).expect("a VM may name its own address");
}

#[test]
fn repeated_request_returns_the_cached_response() {
    let mut lab = Fixture::new();
    let key = RequestKey { id: RequestId::from_uuid(fixture::id(7)), fingerprint: Digest([1; 32]) };
    let create = |n| {
        Envelope::from_actor(
            Timestamp(0),
            Actor::System,
            Command::Vm(VmCommand::Create(new_vm(n, "web"))),
        )
        .once(key)
    };
    let first = lab.apply_envelope(create(1));
    let again = lab.apply_envelope(create(2));
    assert_eq!(first, again);
    assert_eq!(lab.state.vms().count(), 1);
    let other = RequestKey { fingerprint: Digest([2; 32]), ..key };
    let reused = lab.apply_envelope(create(3).once(other));
    assert_eq!(code(reused), RejectionCode::KeyReused);
}

#[test]
fn stale_agent_reports_are_ignored() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let old = lab.state.vm(vm(1)).unwrap().status.revision;
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    let mut report = |revision| {
        let seen = ObservedVm::new(vm(1), revision, VmState::Running);
        lab.apply(HostCommand::Observe { host: host(1), generation: revision, vms: vec![seen] })
            .unwrap();
        lab.state.vm(vm(1)).unwrap().status.seen.as_ref().unwrap().state
    };
    assert_eq!(report(old), VmState::Stopped);
    assert_eq!(
        report(Generation(99)),
        VmState::Stopped,
        "reports of unknown revisions are ignored"
    );
}

#[test]
fn an_old_failure_does_not_fail_a_new_operation() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let old = lab.state.vm(vm(1)).unwrap().status.revision;
    lab.report(1, VmState::Failed, "no such bus").unwrap();
    let created = lab.state.operation(operation(101)).unwrap();
    assert_eq!(created.status.state.reason(), Some("no such bus"));
    lab.act(1, VmAction::Start, 2).unwrap();
    let reason = "no such bus".into();
    let failed = ObservedVm { reason, ..ObservedVm::new(vm(1), old, VmState::Failed) };
    lab.apply(HostCommand::Observe { host: host(1), generation: old, vms: vec![failed] }).unwrap();
    assert!(lab.state.operation(operation(2)).unwrap().is_open());
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(2)).unwrap().is_open());
}

#[test]
fn one_shot_operation_ends_with_the_result_of_its_action() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(2, "bare").unwrap();
    lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap();
    lab.report(2, VmState::Running, "").unwrap();
    let bare = lab.act(2, VmAction::TakeSnapshot(name("now")), 90).unwrap_err();
    assert_eq!(bare.message, "cannot snapshot VM bare: it has no disk");
    let mut new = new_vm(1, "web");
    new.spec.disks = vec![data_disk()];
    lab.apply(VmCommand::Create(new)).unwrap();
    assert_eq!(code(lab.act(1, VmAction::Reset, 2)), RejectionCode::Conflict, "it has never run");
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let mut run_action = |action, op, action_failure: &str| {
        lab.act(1, action, op).unwrap();
        let known = lab.state.vm(vm(1)).unwrap().clone();
        let mut report = |actions| {
            let running = ObservedVm::new(vm(1), known.status.revision, VmState::Running);
            let seen = ObservedVm { actions, action_failure: action_failure.into(), ..running };
            let generation = known.status.revision;
            lab.apply(HostCommand::Observe { host: host(1), generation, vms: vec![seen] }).unwrap();
            lab.state.operation(operation(op)).unwrap().status.state.clone()
        };
        assert_eq!(
            report(known.status.actions - 1),
            OperationStatus::Running,
            "the action has not run yet"
        );
        report(known.status.actions)
    };
    assert_eq!(run_action(VmAction::Reset, 2, ""), OperationStatus::Done);
    let failed = run_action(VmAction::TakeSnapshot(name("a")), 3, "no disk can hold it");
    assert_eq!(failed.reason(), Some("no disk can hold it"));
}

#[test]
fn timed_out_one_shot_action_is_withdrawn() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Revert(name("monday")), 2).unwrap();
    let before = lab.state.desired_set(host(1)).unwrap();
    assert!(before.vms[0].action.is_some());
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    lab.now += OPERATION_TIMEOUT.0 / 1000;
    lab.apply(OperationCommand::Expire { operations: vec![operation(2)] }).unwrap();
    let expired = lab.state.operation(operation(2)).unwrap();
    assert_eq!(expired.status.state.reason(), Some("timed out: host h1 is disconnected"));
    let now = lab.state.desired_set(host(1)).unwrap();
    assert_eq!(now.vms[0].action, None, "a late revert would lose the guest's writes");
    assert!(now.generation > before.generation, "the host gets a new desired set");
}

#[test]
fn cancelled_start_restores_the_previous_target() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let start_and_cancel = |lab: &mut Fixture, op| {
        lab.act(1, VmAction::Start, op).unwrap();
        lab.apply(OperationCommand::Cancel { operation: operation(op) }).unwrap();
        let known = lab.state.vm(vm(1)).unwrap();
        (known.status.target, known.status.stop_mode)
    };
    let needless = start_and_cancel(&mut lab, 2);
    assert_eq!(needless.0, TargetState::Running, "the VM was already running");
    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    assert_eq!(start_and_cancel(&mut lab, 4), (TargetState::Stopped, StopMode::Graceful));
}

#[test]
fn a_running_guest_that_lacks_a_change_needs_a_restart() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let first = lab.state.vm(vm(1)).unwrap().clone();
    // Simulates the host reporting that the guest runs with version `defined` of the VM's spec.
    // Returns whether the VM needs a restart to apply the latest spec.
    let seen = |lab: &mut Fixture, defined| {
        let revision = lab.state.vm(vm(1)).unwrap().status.revision;
        let seen = ObservedVm { defined, ..ObservedVm::new(vm(1), revision, VmState::Running) };
        let observe = Command::Host(HostCommand::Observe {
            host: host(1),
            generation: revision,
            vms: vec![seen],
        });
        lab.apply(observe).unwrap();
        lab.state.vm(vm(1)).unwrap().needs_restart()
    };
    let rank = VmSpec { priority: 9, ..first.spec };
    lab.edit(1, rank.clone(), 2).unwrap();
    assert!(!seen(&mut lab, first.status.revision), "priority does not affect the guest");
    lab.edit(1, VmSpec { memory: ByteCount::gib(2), ..rank }, 3).unwrap();
    assert!(seen(&mut lab, first.status.revision));
    let newest = lab.state.vm(vm(1)).unwrap().status.revision;
    assert!(!seen(&mut lab, newest));
}

#[test]
fn memory_stays_reserved_until_the_guest_releases_it() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 4);
    let mut new = new_vm(1, "web");
    new.spec.memory = ByteCount::gib(3);
    let small = VmSpec { memory: ByteCount::gib(1), ..(*new.spec).clone() };
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let first = lab.state.vm(vm(1)).unwrap().status.revision;
    let used = |lab: &Fixture| lab.state.host(host(1)).unwrap().status.allocated.memory;
    // Simulates the host reporting that the libvirt domain uses version `defined` of the VM's spec.
    // Returns the memory reserved on the host.
    let observe = |lab: &mut Fixture, state, defined| {
        let generation = lab.state.vm(vm(1)).unwrap().status.revision;
        let vms = vec![ObservedVm { defined, ..ObservedVm::new(vm(1), generation, state) }];
        lab.apply(HostCommand::Observe { host: host(1), generation, vms }).unwrap();
        used(lab)
    };
    lab.edit(1, small.clone(), 2).unwrap();
    assert_eq!(observe(&mut lab, VmState::Running, first), ByteCount::gib(3));
    let mut other = new_vm(2, "db");
    other.spec.memory = ByteCount::gib(2);
    lab.apply(VmCommand::Create(other)).unwrap();
    let rejection = lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(rejection.message, "host h1 cannot take the VM: 2 GiB memory wanted, 1 GiB free");
    assert_eq!(
        observe(&mut lab, VmState::Stopped, first),
        ByteCount::gib(3),
        "it is being restarted"
    );
    let newest = lab.state.vm(vm(1)).unwrap().status.revision;
    assert_eq!(observe(&mut lab, VmState::Running, newest), ByteCount::gib(1));
    lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap();

    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    observe(&mut lab, VmState::Stopped, newest);
    lab.edit(1, VmSpec { memory: ByteCount::mib(512), ..small }, 4).unwrap();
    let left = ByteCount::gib(2) + ByteCount::mib(512);
    assert_eq!(
        observe(&mut lab, VmState::Stopped, newest),
        left,
        "a stopped VM releases memory immediately"
    );
}

#[test]
fn host_reserves_memory_max() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 4);
    let mut new = new_vm(1, "web");
    new.spec.memory_max = Some(ByteCount::gib(3));
    let spec = (*new.spec).clone();
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let used = |lab: &Fixture| lab.state.host(host(1)).unwrap().status.allocated.memory;
    assert_eq!(used(&lab), ByteCount::gib(3));

    let mut other = new_vm(2, "db");
    other.spec.memory = ByteCount::gib(2);
    lab.apply(VmCommand::Create(other)).unwrap();
    let rejection = lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(rejection.message, "host h1 cannot take the VM: 2 GiB memory wanted, 1 GiB free");

    lab.edit(1, VmSpec { memory: ByteCount::gib(3), ..spec.clone() }, 2).unwrap();
    assert_eq!(used(&lab), ByteCount::gib(3));
    let beyond = VmSpec { memory: ByteCount::gib(4), ..spec.clone() };
    let rejection = lab.edit(1, beyond, 3).unwrap_err();
    assert_eq!(rejection.message, "memory_max must be at least `memory`, 4 GiB");

    lab.edit(1, VmSpec { memory_max: None, ..spec }, 4).unwrap();
    assert_eq!(used(&lab), ByteCount::gib(3), "the guest was started with the old limit");
}

#[test]
fn vms_on_a_disconnected_host_are_unknown() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.now += 60;
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!(
        lab.state.observed(known),
        ObservedState::Unknown { since: lab.clock(), last: Some(VmState::Running) }
    );
    assert_eq!(known.status.target, TargetState::Running, "the target is unchanged");
}

#[test]
fn expired_operation_reports_why_it_was_waiting() {
    let mut lab = Fixture::new();
    lab.create_vm(1, "web").unwrap();
    let expire =
        || Command::Operation(OperationCommand::Expire { operations: vec![operation(101)] });
    lab.apply(expire()).unwrap();
    assert!(lab.state.operation(operation(101)).unwrap().is_open(), "not before its deadline");
    lab.now += OPERATION_TIMEOUT.0 / 1000;
    lab.apply(expire()).unwrap();
    let ended = lab.state.operation(operation(101)).unwrap();
    assert_eq!(
        ended.status.state.reason(),
        Some("timed out: no host can take the VM yet: the cluster has no hosts")
    );
    assert!(lab.state.vm(vm(1)).is_some(), "the desired state stays");
}

#[test]
fn pending_placement_is_distinguished_from_infeasible_placement() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    let open = lab.state.operation(operation(101)).unwrap();
    assert_eq!(lab.state.operation_step(open).detail, "a host is being chosen");
    lab.apply(HostCommand::Cordon { host: host(1), reason: "full".into() }).unwrap();
    let open = lab.state.operation(operation(101)).unwrap();
    let why = "no host can take the VM yet: host h1: it is cordoned: full";
    assert_eq!(lab.state.operation_step(open).detail, why);
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    let stopped = &lab.state.operation(operation(2)).unwrap().status.state;
    assert_eq!(stopped, &OperationStatus::Done, "an unplaced VM is already stopped");
}

#[test]
fn a_newer_request_supersedes_and_a_cancelled_create_is_withdrawn() {
    let mut lab = Fixture::new();
    lab.create_vm(1, "web").unwrap();
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    let status = lab.state.operation(operation(101)).unwrap().status.state.clone();
    assert!(status.reason().unwrap().starts_with("superseded by stop-vm"));
    assert_eq!(
        code(lab.apply(OperationCommand::Cancel { operation: operation(2) })),
        RejectionCode::Conflict
    );
    lab.create_vm(3, "db").unwrap();
    lab.apply(OperationCommand::Cancel { operation: operation(103) }).unwrap();
    assert!(lab.state.vm(vm(3)).is_none());
}

#[test]
fn tokens_enforce_their_use_count_and_are_audited() {
    let mut lab = Fixture::new();
    let token = lab.token(77, JoinRole::Host, 1);
    let mut wrong = redemption(token, 1);
    wrong.secret = Digest([0; 32]);
    assert_eq!(code(lab.apply(ClusterCommand::Redeem(wrong))), RejectionCode::TokenUnknown);
    let member =
        Redemption { role: JoinRole::Member, member: Some(addresses(2)), ..redemption(token, 1) };
    assert_eq!(code(lab.apply(ClusterCommand::Redeem(member))), RejectionCode::TokenWrongRole);
    let first = lab.apply(ClusterCommand::Redeem(redemption(token, 1)));
    assert_eq!(first, Ok(Outcome::Host(host(1))));
    let retry = Redemption { host: host(99), ..redemption(token, 1) };
    assert_eq!(lab.apply(ClusterCommand::Redeem(retry)), first, "the same key gets the same id");
    assert_eq!(
        code(lab.apply(ClusterCommand::Redeem(redemption(token, 2)))),
        RejectionCode::TokenUsedUp
    );
    lab.now += 7200;
    let late = lab.token(78, JoinRole::Host, 1);
    lab.now += 7200;
    assert_eq!(
        code(lab.apply(ClusterCommand::Redeem(redemption(late, 3)))),
        RejectionCode::TokenExpired
    );
    insta::assert_snapshot!(event_lines(&lab.state));
}

#[test]
fn rejoin_keeps_the_host_id_and_revokes_old_certificates() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    lab.now += 800_000;
    let token = lab.token_for(77, host(1));
    // The rejoin token determines which host rejoins, even if the request presents another host's
    // public key.
    let back = Redemption { key: Digest([2; 32]), host: host(99), ..redemption(token, 9) };
    assert_eq!(lab.apply(ClusterCommand::Redeem(back.clone())), Ok(Outcome::Host(host(1))));
    assert_eq!(
        lab.apply(ClusterCommand::Redeem(back)),
        Ok(Outcome::Host(host(1))),
        "a retry is idempotent"
    );
    let other = redemption(token, 8);
    assert_eq!(code(lab.apply(ClusterCommand::Redeem(other))), RejectionCode::TokenUsedUp);

    let known = lab.state.host(host(1)).unwrap();
    // The new generation tells the host which of its disks must exist.
    assert_eq!((known.meta.name.as_str(), known.status.generation), ("h1", generation.next()));
    assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(1)), "the host keeps its VMs");
    assert_eq!(lab.state.hosts().count(), 2);
    let returned: Vec<_> = lab.state.oldest_enrolments().collect();
    assert_eq!(returned, [(host(1), lab.clock())]);
    assert_eq!(lab.state.revoked().count(), 0, "the host's identity is not revoked");
    insta::assert_snapshot!(event_lines(&lab.state));
}

#[test]
fn removing_a_host_deletes_its_rejoin_tokens() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let token = lab.token_for(77, host(1));
    assert_eq!(lab.state.rejoining_host(token), Some(host(1)));
    lab.apply(Command::delete::<HostSpec>(host(1), None)).unwrap();
    assert_eq!(lab.state.rejoining_host(token), None);
    let back = lab.apply(ClusterCommand::Redeem(redemption(token, 9)));
    assert_eq!(code(back), RejectionCode::TokenUnknown, "the token admits no other host");
    let mut token = fixture::new_token(78, lab.now);
    token.spec.host = Some(host(1));
    assert_eq!(code(lab.apply(Command::create(token))), RejectionCode::NotFound);
}

#[test]
fn members_join_as_learners_and_are_revoked_on_removal() {
    let mut lab = Fixture::new();
    let token = lab.token(77, JoinRole::Member, 1);
    let join = Redemption {
        token,
        secret: SECRET,
        role: JoinRole::Member,
        key: Digest([42; 32]),
        name: name("m2"),
        host: host(1),
        member: Some(addresses(2)),
    };
    assert_eq!(lab.apply(ClusterCommand::Redeem(join)), Ok(Outcome::Member(MemberId(2))));
    let mut configure = |voters: &[u64], learners: &[u64]| {
        lab.index += 1;
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let configuration = RaftConfiguration { voters: ids(voters), learners: ids(learners) };
        lab.state.apply_configuration(LogIndex(lab.index), &configuration);
        lab.state.member(MemberId(2)).map(|member| member.status.role)
    };
    assert_eq!(configure(&[1], &[2]), Some(MemberRole::Learner));
    assert_eq!(configure(&[1, 2], &[]), Some(MemberRole::Voter));
    lab.apply(Command::delete::<MemberSpec>(MemberId(2), None)).unwrap();
    assert_eq!(
        code(lab.apply(Command::delete::<MemberSpec>(MemberId(1), None))),
        RejectionCode::Conflict,
        "the last voter stays"
    );
    lab.index += 1;
    let alone = RaftConfiguration { voters: vec![MemberId(1)], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &alone);
    assert!(lab.state.member(MemberId(2)).is_none());
    assert_eq!(lab.state.revoked().collect::<Vec<_>>(), [&Peer::Member(MemberId(2))]);
}

#[test]
fn newer_command_is_distinguished_from_a_corrupt_one() {
    let mut envelope =
        Envelope::system(Timestamp(0), Command::Vm(VmCommand::Create(new_vm(1, "web"))));
    envelope.version = Version(999);
    let bytes = envelope.encode().unwrap();
    assert_eq!(Envelope::decode(&bytes), Err(DecodeCommandError::TooNew { version: Version(999) }));
    assert!(matches!(Envelope::decode(&[1, 200]), Err(DecodeCommandError::Codec(_))));
}

#[test]
fn importing_an_image_again_adds_a_holder_and_ends_at_once_when_it_is_safe() {
    let mut lab = Fixture::new();
    let again = NewImage { operation: operation(501), ..fixture::new_image() };
    assert!(lab.apply(ImageCommand::Import(again)).is_ok());
    assert!(!lab.state.operation(operation(501)).unwrap().is_open());
    assert_eq!(lab.state.images().count(), 1);
}

#[test]
#[should_panic(expected = "applied after")]
fn entries_out_of_order_stop_the_member() {
    let mut lab = Fixture::new();
    lab.index = 0;
    let _ = lab.create_vm(1, "web");
}
