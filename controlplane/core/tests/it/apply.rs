//! What commands do to the state, told as stories.

use crate::fixture::{
    Fixture, SECRET, addresses, code, field, host, name, new_vm, operation, redemption, story, vm,
};
use novacron_controlplane_core::apply::Configuration;
use novacron_controlplane_core::command::{
    DecodeCommandError, NewImage, Redemption, RequestKey, VmAction,
};
use novacron_controlplane_core::member::MemberRole;
use novacron_controlplane_core::operation::{OPERATION_LIFE, OperationStatus};
use novacron_controlplane_core::outcome::{Outcome, RefusalCode};
use novacron_controlplane_core::vm::Observed;
use novacron_controlplane_core::{Actor, Command, Envelope};
use novacron_protocol::host::Connectivity;
use novacron_protocol::join_token::JoinRole;
use novacron_protocol::version::Version;
use novacron_protocol::vm::{
    DataDisk, DiskBus, DiskCache, ObservedVm, StopMode, Target, VmSpec, VmState,
};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{
    ByteCount, Digest, Generation, ImageId, LogIndex, MemberId, RequestId, Timestamp, VcpuCount,
};

fn data_disk() -> DataDisk {
    let (size, bus, cache) = (ByteCount::gib(2), DiskBus::Virtio, DiskCache::None);
    DataDisk { name: name("data"), size, bus, cache, pool: None, volume: None }
}

#[test]
fn a_vm_lives_from_create_to_delete() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Preparing, "fetching image").unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Restart(StopMode::Graceful), 2).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Stop(StopMode::Graceful), 3).unwrap();
    lab.report(1, VmState::Stopping, "").unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    lab.act(1, VmAction::Delete, 4).unwrap();
    lab.report(1, VmState::Absent, "").unwrap();
    assert!(lab.state.vm(vm(1)).is_none());
    assert_eq!(lab.state.host(host(1)).unwrap().allocated.vms, 0);
    assert_eq!(lab.state.open_operations().count(), 0, "every operation ended");
    insta::assert_snapshot!(story(&lab.state));
}

#[test]
fn placement_is_validated_again_in_apply() {
    let mut lab = Fixture::new();
    lab.add_host(1, 3, 8);
    lab.create_vm(1, "a").unwrap();
    lab.create_vm(2, "b").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let refusal = lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(refusal.code, RefusalCode::Infeasible);
    assert_eq!(refusal.message, "host h1 cannot take it: 2 CPUs wanted, 1 free");
    assert_eq!(code(lab.apply(Command::Place { vm: vm(1), host: host(1) })), RefusalCode::Conflict);
    assert_eq!(lab.state.host(host(1)).unwrap().allocated.cpus.0, 2);
}

#[test]
fn a_vm_grows_as_far_as_its_host_has_room_and_its_disks_never_shrink() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    let mut new = new_vm(1, "web");
    new.spec.disks = vec![data_disk()];
    let spec = (*new.spec).clone();
    lab.apply(Command::CreateVm(new)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let edit = |change: &dyn Fn(&mut VmSpec)| {
        let mut spec = spec.clone();
        change(&mut spec);
        spec
    };
    let before = lab.state.vm(vm(1)).unwrap().revision;
    let too_many = lab.edit(1, edit(&|spec| spec.cpus = VcpuCount(5)), 2).unwrap_err();
    assert_eq!(too_many.code, RefusalCode::Infeasible);
    assert_eq!(too_many.message, "host h1 cannot take it: 5 CPUs wanted, 4 free");
    let shrunk = lab.edit(1, edit(&|spec| spec.disks[0].size = ByteCount::gib(1)), 2);
    assert_eq!(field(shrunk).0, "disks/0/size");
    let moved = lab.edit(1, edit(&|spec| spec.image.0 = Digest([9; 32])), 2);
    assert_eq!(field(moved).0, "image");
    assert_eq!(lab.state.vm(vm(1)).unwrap().revision, before, "nothing half-done");

    lab.apply(Command::Cordon { host: host(1), reason: "full".into() }).unwrap();
    lab.edit(1, edit(&|spec| spec.cpus = VcpuCount(4)), 2).unwrap();
    let (known, on) = (lab.state.vm(vm(1)).unwrap(), lab.state.host(host(1)).unwrap());
    assert_eq!((known.spec.cpus, on.allocated.cpus), (VcpuCount(4), VcpuCount(4)));
    assert!(known.revision > before, "its host is told");
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(2)).unwrap().is_open());
}

#[test]
fn what_a_spec_names_has_to_be_there() {
    let mut lab = Fixture::new();
    lab.add_host(1, 4, 8);
    let mut create = |change: &dyn Fn(&mut VmSpec)| {
        let mut new = new_vm(1, "web");
        change(&mut new.spec);
        field(lab.apply(Command::CreateVm(new)))
    };
    let pool = create(&|spec| spec.root.pool = Some(name("fast")));
    assert_eq!(pool, ("root/pool".to_owned(), "no host has a pool fast".to_owned()));
    assert_eq!(create(&|spec| spec.iso = Some(ImageId(Digest([9; 32])))).0, "iso");
    let kernel = create(&|spec| spec.iso = Some(crate::fixture::image()));
    assert_eq!(kernel.1, "image tiny has no raw disk, which a CD is");
    assert_eq!(create(&|spec| spec.memory = ByteCount(1)).0, "memory");
}

#[test]
fn no_two_vms_are_given_one_network_address() {
    let mut lab = Fixture::new();
    let with = |n: u128, address: &str| {
        let mut new = new_vm(n, &format!("vm-{n}"));
        new.spec.networks[0].mac = Some(address.parse().unwrap());
        new
    };
    let (first, second) = ("52:54:00:00:00:01", "52:54:00:00:00:02");
    lab.apply(Command::CreateVm(with(1, first))).unwrap();
    let taken = ("networks/0/mac".to_owned(), format!("VM vm-1 has a card with {first}"));
    assert_eq!(field(lab.apply(Command::CreateVm(with(2, first)))), taken);
    lab.apply(Command::CreateVm(with(2, second))).unwrap();
    assert_eq!(field(lab.edit(2, *with(2, first).spec, 900)), taken);

    lab.edit(1, VmSpec { priority: 9, ..*with(1, first).spec }, 901).unwrap();
    lab.edit(1, *new_vm(1, "vm-1").spec, 902).unwrap();
    lab.edit(2, *with(2, first).spec, 903).expect("nobody has it any more");
}

#[test]
fn a_repeated_request_is_answered_and_not_done_again() {
    let mut lab = Fixture::new();
    let key = RequestKey { id: RequestId::from_uuid(crate::fixture::id(7)), fingerprint: Digest([1; 32]) };
    let create = |n| {
        Envelope::from_actor(Timestamp(0), Actor::System, Command::CreateVm(new_vm(n, "web")))
            .once(key)
    };
    let first = lab.apply_envelope(create(1));
    let again = lab.apply_envelope(create(2));
    assert_eq!(first, again);
    assert_eq!(lab.state.vms().count(), 1);
    let other = RequestKey { fingerprint: Digest([2; 32]), ..key };
    let reused = lab.apply_envelope(create(3).once(other));
    assert_eq!(code(reused), RefusalCode::KeyReused);
}

#[test]
fn words_of_an_agent_older_than_what_is_known_are_passed_over() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let old = lab.state.vm(vm(1)).unwrap().revision;
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    let mut say = |revision| {
        let seen = ObservedVm::new(vm(1), revision, VmState::Running);
        lab.apply(Command::Observe { host: host(1), generation: revision, vms: vec![seen] })
            .unwrap();
        lab.state.vm(vm(1)).unwrap().seen.as_ref().unwrap().state
    };
    assert_eq!(say(old), VmState::Stopped);
    assert_eq!(say(Generation(99)), VmState::Stopped, "nor words from a future that is not ours");
}

#[test]
fn an_old_failure_does_not_fail_a_new_operation() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let old = lab.state.vm(vm(1)).unwrap().revision;
    lab.report(1, VmState::Failed, "no such bus").unwrap();
    let created = lab.state.operation(operation(101)).unwrap();
    assert_eq!(created.status.reason(), Some("no such bus"));
    lab.act(1, VmAction::Start, 2).unwrap();
    let reason = "no such bus".into();
    let failed = ObservedVm { reason, ..ObservedVm::new(vm(1), old, VmState::Failed) };
    lab.apply(Command::Observe { host: host(1), generation: old, vms: vec![failed] }).unwrap();
    assert!(lab.state.operation(operation(2)).unwrap().is_open());
    lab.report(1, VmState::Running, "").unwrap();
    assert!(!lab.state.operation(operation(2)).unwrap().is_open());
}

#[test]
fn what_happens_once_ends_with_its_own_verdict() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(2, "bare").unwrap();
    lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap();
    lab.report(2, VmState::Running, "").unwrap();
    let bare = lab.act(2, VmAction::TakeSnapshot(name("now")), 90).unwrap_err();
    assert_eq!(bare.message, "VM bare has no disk, which is what a snapshot keeps");
    let mut new = new_vm(1, "web");
    new.spec.disks = vec![data_disk()];
    lab.apply(Command::CreateVm(new)).unwrap();
    assert_eq!(code(lab.act(1, VmAction::Reset, 2)), RefusalCode::Conflict, "it has never run");
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let mut errand = |action, op, errand_failure: &str| {
        lab.act(1, action, op).unwrap();
        let known = lab.state.vm(vm(1)).unwrap().clone();
        let mut say = |errands| {
            let running = ObservedVm::new(vm(1), known.revision, VmState::Running);
            let seen = ObservedVm { errands, errand_failure: errand_failure.into(), ..running };
            let generation = known.revision;
            lab.apply(Command::Observe { host: host(1), generation, vms: vec![seen] }).unwrap();
            lab.state.operation(operation(op)).unwrap().status.clone()
        };
        assert_eq!(say(known.errands - 1), OperationStatus::Running, "that it runs is no answer");
        say(known.errands)
    };
    assert_eq!(errand(VmAction::Reset, 2, ""), OperationStatus::Done);
    let failed = errand(VmAction::TakeSnapshot(name("a")), 3, "no disk can hold it");
    assert_eq!(failed.reason(), Some("no disk can hold it"));
}

#[test]
fn what_happens_once_never_happens_after_it_was_reported_as_failed() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.act(1, VmAction::Revert(name("monday")), 2).unwrap();
    let told = lab.state.desired_set(host(1)).unwrap();
    assert!(told.vms[0].errand.is_some());
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    lab.now += OPERATION_LIFE.0 / 1000;
    lab.apply(Command::ExpireOperations { operations: vec![operation(2)] }).unwrap();
    let given_up = lab.state.operation(operation(2)).unwrap();
    assert_eq!(given_up.status.reason(), Some("not done in time: host h1 is disconnected"));
    let now = lab.state.desired_set(host(1)).unwrap();
    assert_eq!(now.vms[0].errand, None, "the guest has worked on all the time");
    assert!(now.generation > told.generation, "its host is told when it is heard again");
}

#[test]
fn a_start_that_is_cancelled_leaves_what_should_have_been_before() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let start_and_cancel = |lab: &mut Fixture, op| {
        lab.act(1, VmAction::Start, op).unwrap();
        lab.apply(Command::CancelOperation { operation: operation(op) }).unwrap();
        let known = lab.state.vm(vm(1)).unwrap();
        (known.target, known.stop_mode)
    };
    let needless = start_and_cancel(&mut lab, 2);
    assert_eq!(needless.0, Target::Running, "it ran, and nobody wanted it stopped");
    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    lab.report(1, VmState::Stopped, "").unwrap();
    assert_eq!(start_and_cancel(&mut lab, 4), (Target::Stopped, StopMode::Graceful));
}

#[test]
fn a_running_guest_that_lacks_a_change_needs_a_restart() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let first = lab.state.vm(vm(1)).unwrap().clone();
    // Has its agent say from which revision the guest was made.
    let seen = |lab: &mut Fixture, defined| {
        let revision = lab.state.vm(vm(1)).unwrap().revision;
        let seen = ObservedVm { defined, ..ObservedVm::new(vm(1), revision, VmState::Running) };
        let observe = Command::Observe { host: host(1), generation: revision, vms: vec![seen] };
        lab.apply(observe).unwrap();
        lab.state.vm(vm(1)).unwrap().needs_restart()
    };
    let rank = VmSpec { priority: 9, ..first.spec };
    lab.edit(1, rank.clone(), 2).unwrap();
    assert!(!seen(&mut lab, first.revision), "who goes first is nothing to the guest");
    lab.edit(1, VmSpec { memory: ByteCount::gib(2), ..rank }, 3).unwrap();
    assert!(seen(&mut lab, first.revision));
    let newest = lab.state.vm(vm(1)).unwrap().revision;
    assert!(!seen(&mut lab, newest));
}

#[test]
fn memory_that_a_guest_may_still_have_goes_to_nobody_else() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 4);
    let mut new = new_vm(1, "web");
    new.spec.memory = ByteCount::gib(3);
    let small = VmSpec { memory: ByteCount::gib(1), ..(*new.spec).clone() };
    lab.apply(Command::CreateVm(new)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let first = lab.state.vm(vm(1)).unwrap().revision;
    let used = |lab: &Fixture| lab.state.host(host(1)).unwrap().allocated.memory;
    // Has its agent say from which revision the guest was made.
    let see = |lab: &mut Fixture, state, defined| {
        let generation = lab.state.vm(vm(1)).unwrap().revision;
        let vms = vec![ObservedVm { defined, ..ObservedVm::new(vm(1), generation, state) }];
        lab.apply(Command::Observe { host: host(1), generation, vms }).unwrap();
        used(lab)
    };
    lab.edit(1, small.clone(), 2).unwrap();
    assert_eq!(see(&mut lab, VmState::Running, first), ByteCount::gib(3));
    let mut other = new_vm(2, "db");
    other.spec.memory = ByteCount::gib(2);
    lab.apply(Command::CreateVm(other)).unwrap();
    let refusal = lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(refusal.message, "host h1 cannot take it: 2 GiB memory wanted, 1 GiB free");
    assert_eq!(see(&mut lab, VmState::Stopped, first), ByteCount::gib(3), "it is being restarted");
    let newest = lab.state.vm(vm(1)).unwrap().revision;
    assert_eq!(see(&mut lab, VmState::Running, newest), ByteCount::gib(1));
    lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap();

    lab.act(1, VmAction::Stop(StopMode::Force), 3).unwrap();
    see(&mut lab, VmState::Stopped, newest);
    lab.edit(1, VmSpec { memory: ByteCount::mib(512), ..small }, 4).unwrap();
    let left = ByteCount::gib(2) + ByteCount::mib(512);
    assert_eq!(see(&mut lab, VmState::Stopped, newest), left, "one that is off has none");
}

#[test]
fn a_host_keeps_free_what_its_guests_can_grow_to() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 4);
    let mut new = new_vm(1, "web");
    new.spec.memory_max = Some(ByteCount::gib(3));
    let spec = (*new.spec).clone();
    lab.apply(Command::CreateVm(new)).unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    let used = |lab: &Fixture| lab.state.host(host(1)).unwrap().allocated.memory;
    assert_eq!(used(&lab), ByteCount::gib(3));

    let mut other = new_vm(2, "db");
    other.spec.memory = ByteCount::gib(2);
    lab.apply(Command::CreateVm(other)).unwrap();
    let refusal = lab.apply(Command::Place { vm: vm(2), host: host(1) }).unwrap_err();
    assert_eq!(refusal.message, "host h1 cannot take it: 2 GiB memory wanted, 1 GiB free");

    lab.edit(1, VmSpec { memory: ByteCount::gib(3), ..spec.clone() }, 2).unwrap();
    assert_eq!(used(&lab), ByteCount::gib(3));
    let beyond = VmSpec { memory: ByteCount::gib(4), ..spec.clone() };
    let refusal = lab.edit(1, beyond, 3).unwrap_err();
    assert_eq!(refusal.message, "memory_max must be 4 GiB to 16 TiB, not 3 GiB");

    lab.edit(1, VmSpec { memory_max: None, ..spec }, 4).unwrap();
    assert_eq!(used(&lab), ByteCount::gib(3), "its guest was started with that");
}

#[test]
fn silence_makes_vms_unknown_and_never_stopped() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab.now += 60;
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(Command::SetConnectivity { hosts }).unwrap();
    let known = lab.state.vm(vm(1)).unwrap();
    assert_eq!(
        lab.state.observed(known),
        Observed::Unknown { since: lab.clock(), last: Some(VmState::Running) }
    );
    assert_eq!(known.target, Target::Running, "nothing is asked of the VM");
}

#[test]
fn a_stuck_operation_ends_with_what_it_waits_for() {
    let mut lab = Fixture::new();
    lab.create_vm(1, "web").unwrap();
    let expire = || Command::ExpireOperations { operations: vec![operation(101)] };
    lab.apply(expire()).unwrap();
    assert!(lab.state.operation(operation(101)).unwrap().is_open(), "not before its deadline");
    lab.now += OPERATION_LIFE.0 / 1000;
    lab.apply(expire()).unwrap();
    let ended = lab.state.operation(operation(101)).unwrap();
    assert_eq!(
        ended.status.reason(),
        Some("not done in time: no host can take the VM yet: there is none")
    );
    assert!(lab.state.vm(vm(1)).is_some(), "the desired state stays");
}

#[test]
fn a_vm_whose_host_is_just_being_chosen_is_not_said_to_have_none() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.create_vm(1, "web").unwrap();
    let open = lab.state.operation(operation(101)).unwrap();
    assert_eq!(lab.state.waits_for(open), "a host is being chosen");
    lab.apply(Command::Cordon { host: host(1), reason: "full".into() }).unwrap();
    let open = lab.state.operation(operation(101)).unwrap();
    let why = "no host can take the VM yet: host h1: it is cordoned: full";
    assert_eq!(lab.state.waits_for(open), why);
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    let stopped = &lab.state.operation(operation(2)).unwrap().status;
    assert_eq!(stopped, &OperationStatus::Done, "it runs nowhere");
}

#[test]
fn a_newer_request_supersedes_and_a_cancelled_create_is_withdrawn() {
    let mut lab = Fixture::new();
    lab.create_vm(1, "web").unwrap();
    lab.act(1, VmAction::Stop(StopMode::Force), 2).unwrap();
    let status = lab.state.operation(operation(101)).unwrap().status.clone();
    assert!(status.reason().unwrap().starts_with("superseded by stop-vm"));
    assert_eq!(
        code(lab.apply(Command::CancelOperation { operation: operation(2) })),
        RefusalCode::Conflict
    );
    lab.create_vm(3, "db").unwrap();
    lab.apply(Command::CancelOperation { operation: operation(103) }).unwrap();
    assert!(lab.state.vm(vm(3)).is_none());
}

#[test]
fn tokens_let_in_as_often_as_they_say_and_leave_a_record() {
    let mut lab = Fixture::new();
    let token = lab.token(77, JoinRole::Host, 1);
    let mut wrong = redemption(token, 1);
    wrong.secret = Digest([0; 32]);
    assert_eq!(code(lab.apply(Command::Redeem(wrong))), RefusalCode::TokenUnknown);
    let member =
        Redemption { role: JoinRole::Member, member: Some(addresses(2)), ..redemption(token, 1) };
    assert_eq!(code(lab.apply(Command::Redeem(member))), RefusalCode::TokenWrongRole);
    let first = lab.apply(Command::Redeem(redemption(token, 1)));
    assert_eq!(first, Ok(Outcome::Host(host(1))));
    let lost_answer = Redemption { host: host(99), ..redemption(token, 1) };
    assert_eq!(lab.apply(Command::Redeem(lost_answer)), first, "the same key gets the same id");
    assert_eq!(code(lab.apply(Command::Redeem(redemption(token, 2)))), RefusalCode::TokenUsedUp);
    lab.now += 7200;
    let late = lab.token(78, JoinRole::Host, 1);
    lab.now += 7200;
    assert_eq!(code(lab.apply(Command::Redeem(redemption(late, 3)))), RefusalCode::TokenExpired);
    insta::assert_snapshot!(story(&lab.state));
}

#[test]
fn a_known_host_comes_back_as_itself_once_and_its_old_certificates_are_void() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    lab.add_host(2, 8, 8);
    lab.create_vm(1, "web-1").unwrap();
    lab.apply(Command::Place { vm: vm(1), host: host(1) }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().generation;
    lab.now += 800_000;
    let token = lab.token_for(77, host(1));
    // With a key of its own, or with that of another host: the token is for this one.
    let back = Redemption { key: Digest([2; 32]), host: host(99), ..redemption(token, 9) };
    assert_eq!(lab.apply(Command::Redeem(back.clone())), Ok(Outcome::Host(host(1))));
    assert_eq!(lab.apply(Command::Redeem(back)), Ok(Outcome::Host(host(1))), "its answer was lost");
    let other = redemption(token, 8);
    assert_eq!(code(lab.apply(Command::Redeem(other))), RefusalCode::TokenUsedUp);

    let known = lab.state.host(host(1)).unwrap();
    assert_eq!((known.name.as_str(), known.generation), ("h1", generation));
    assert_eq!(lab.state.vm(vm(1)).unwrap().host, Some(host(1)), "what it runs is still its own");
    assert_eq!(lab.state.hosts().count(), 2);
    let returned: Vec<_> = lab.state.returned().collect();
    assert_eq!(returned, [(host(1), lab.clock())]);
    assert_eq!(lab.state.revoked().count(), 0, "the host itself is welcome");
    insta::assert_snapshot!(story(&lab.state));
}

#[test]
fn a_token_for_a_host_goes_with_that_host() {
    let mut lab = Fixture::new();
    lab.add_host(1, 8, 8);
    let token = lab.token_for(77, host(1));
    assert_eq!(lab.state.returning_host(token), Some(host(1)));
    lab.apply(Command::RemoveHost { host: host(1) }).unwrap();
    assert_eq!(lab.state.returning_host(token), None);
    let back = lab.apply(Command::Redeem(redemption(token, 9)));
    assert_eq!(code(back), RefusalCode::TokenUnknown, "it lets in nobody else");
    let gone = Command::AllowReturn { token: crate::fixture::new_token(78, lab.now), host: host(1) };
    assert_eq!(code(lab.apply(gone)), RefusalCode::NotFound);
}

#[test]
fn members_come_by_learning_and_go_with_their_identity_revoked() {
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
    assert_eq!(lab.apply(Command::Redeem(join)), Ok(Outcome::Member(MemberId(2))));
    let mut configure = |voters: &[u64], learners: &[u64]| {
        lab.index += 1;
        let ids = |ids: &[u64]| ids.iter().copied().map(MemberId).collect();
        let configuration = Configuration { voters: ids(voters), learners: ids(learners) };
        lab.state.apply_configuration(LogIndex(lab.index), &configuration);
        lab.state.member(MemberId(2)).map(|member| member.role)
    };
    assert_eq!(configure(&[1], &[2]), Some(MemberRole::Learner));
    assert_eq!(configure(&[1, 2], &[]), Some(MemberRole::Voter));
    lab.apply(Command::RemoveMember { member: MemberId(2) }).unwrap();
    assert_eq!(
        code(lab.apply(Command::RemoveMember { member: MemberId(1) })),
        RefusalCode::Conflict,
        "the last voter stays"
    );
    lab.index += 1;
    let alone = Configuration { voters: vec![MemberId(1)], learners: vec![] };
    lab.state.apply_configuration(LogIndex(lab.index), &alone);
    assert!(lab.state.member(MemberId(2)).is_none());
    assert_eq!(lab.state.revoked().collect::<Vec<_>>(), [&Peer::Member(MemberId(2))]);
}

#[test]
fn a_command_of_a_newer_release_is_told_apart_from_a_damaged_one() {
    let mut envelope = Envelope::system(Timestamp(0), Command::CreateVm(new_vm(1, "web")));
    envelope.version = Version(999);
    let bytes = envelope.encode().unwrap();
    assert_eq!(Envelope::decode(&bytes), Err(DecodeCommandError::TooNew { version: Version(999) }));
    assert!(matches!(Envelope::decode(&[1, 200]), Err(DecodeCommandError::Codec(_))));
}

#[test]
fn importing_an_image_again_adds_a_holder_and_ends_at_once_when_it_is_safe() {
    let mut lab = Fixture::new();
    let again = NewImage { operation: operation(501), ..crate::fixture::new_image() };
    assert!(lab.apply(Command::CreateImage(again)).is_ok());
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
