//! Import batches.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    HostCommand, ImportCommand, Manifest, NewImport, StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_protocol::import::batch::{ImportAction, ImportBatchSpec};
use novacron_protocol::import::job::{ImportStep, ObservedImport};
use novacron_protocol::import::source::ImportSourceSpec;
use novacron_protocol::vm::{DataDisk, TargetState, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, ObjectId};

use crate::fixture::{Fixture, host, id, name, new_vm, vm};

const DELETE: VmAction = VmAction::Delete { keep_disks: false, purge: false };

fn batch_id() -> ObjectId {
    ObjectId::from_uuid(id(70))
}

fn cluster() -> Fixture {
    let mut lab = Fixture::new();
    lab.add_host(1, 16, 64);
    lab.add_host(2, 16, 64);
    let source =
        Manifest::new(ObjectId::from_uuid(id(71)), name("old"), ImportSourceSpec::default());
    lab.apply(Command::create(source)).unwrap();
    lab
}

fn start(lab: &mut Fixture, names: &[&str]) -> ApplyResult {
    let new = |(n, text): (u128, &&str)| {
        let mut vm = new_vm(n, text);
        (vm.spec.image, vm.start) = (None, StartPolicy::LeaveStopped);
        vm.spec.disks = vec![DataDisk::new(name("vda"), ByteCount::gib(1))];
        let (source_id, source_name) = (n.to_string(), (*text).to_owned());
        NewImport {
            vm,
            source_id,
            source_name,
            disks: Vec::new(),
            converts: false,
            notes: Vec::new(),
        }
    };
    let spec = ImportBatchSpec { cutover: true, ..ImportBatchSpec::new(name("old"), Vec::new()) };
    let batch = Box::new(Manifest::new(batch_id(), name("wave"), spec));
    lab.apply(ImportCommand::Start { batch, vms: (1..).zip(names).map(new).collect() })
}

/// A batch of three VMs on host 1, which cuts over by itself.
fn started() -> Fixture {
    let mut lab = cluster();
    start(&mut lab, &["db", "app", "web"]).unwrap();
    for n in 1..=3 {
        lab.apply(VmCommand::Place { vm: vm(n), host: host(1) }).unwrap();
    }
    lab
}

/// Like [`started`], with the first cutover under way.
fn cutting_over() -> Fixture {
    let mut lab = started();
    (1..=3).for_each(|n| answer(&mut lab, n, VmState::Preparing, |_| {}));
    lab
}

/// Reports the end of the current order of VM `n`, whose guest runs on the source.
fn answer(lab: &mut Fixture, n: u128, state: VmState, edit: fn(&mut ObservedImport)) {
    let status = &lab.state.vm(vm(n)).unwrap().status;
    let (number, generation) = (status.import.as_ref().unwrap().order.number, status.revision);
    let mut seen =
        ObservedImport { number, has_ended: true, is_source_running: true, ..Default::default() };
    edit(&mut seen);
    let vms =
        vec![ObservedVm { import: Some(seen.into()), ..ObservedVm::new(vm(n), generation, state) }];
    lab.apply(HostCommand::Observe { host: host(1), generation, vms }).unwrap();
}

fn switched(seen: &mut ObservedImport) {
    seen.is_switched = true;
}

fn states(lab: &Fixture) -> String {
    let entries = &lab.state.import_batches().next().unwrap().status.entries;
    Vec::from_iter(entries.iter().map(|entry| entry.state.to_string())).join(" ")
}

fn orders(lab: &Fixture, n: u128) -> (Option<ImportStep>, TargetState) {
    let status = &lab.state.vm(vm(n)).unwrap().status;
    (status.import.as_ref().map(|import| import.order.step), status.target)
}

#[test]
fn cutovers_run_in_order_once_all_copies_are_ready() {
    let mut lab = started();
    assert_eq!(states(&lab), "copying copying queued");
    answer(&mut lab, 1, VmState::Preparing, |_| {});
    answer(&mut lab, 2, VmState::Preparing, |_| {});
    assert_eq!(states(&lab), "ready ready copying");
    answer(&mut lab, 3, VmState::Preparing, |_| {});
    assert_eq!(orders(&lab, 1), (Some(ImportStep::Cutover), TargetState::Running));
    answer(&mut lab, 1, VmState::Preparing, switched);
    assert_eq!(states(&lab), "cutting-over ready ready");
    answer(&mut lab, 1, VmState::Running, switched);
    assert_eq!(orders(&lab, 1).0, Some(ImportStep::Release));
    answer(&mut lab, 1, VmState::Running, switched);
    assert_eq!((states(&lab).as_str(), orders(&lab, 1).0), ("done cutting-over ready", None));
}

#[test]
fn failed_cutover_withdraws_the_later_ones_and_can_be_repeated() {
    let mut lab = cutting_over();
    answer(&mut lab, 1, VmState::Preparing, |seen| seen.error = Some("full".to_owned()));
    assert_eq!(states(&lab), "failed ready ready");
    assert_eq!(orders(&lab, 1), (Some(ImportStep::Wait), TargetState::Stopped));
    let (batch, action) = (batch_id(), ImportAction::Cutover);
    lab.apply(ImportCommand::Steer { batch, action, vms: Vec::new() }).unwrap();
    assert_eq!(states(&lab), "copying ready ready");
}

#[test]
fn vm_that_does_not_start_goes_back_to_its_source_and_its_copy_to_the_trash() {
    let mut lab = cutting_over();
    answer(&mut lab, 1, VmState::Failed, switched);
    assert_eq!(orders(&lab, 1), (Some(ImportStep::Revert), TargetState::Stopped));
    let mut has_run = cutting_over();
    answer(&mut has_run, 1, VmState::Failed, switched);
    answer(&mut has_run, 1, VmState::Stopped, switched);
    assert_eq!(orders(&has_run, 1), (Some(ImportStep::Release), TargetState::Running));

    answer(&mut lab, 1, VmState::Stopped, |_| {});
    assert_eq!(
        (states(&lab).as_str(), orders(&lab, 1).1),
        ("cancelled ready ready", TargetState::Absent)
    );
    assert!(lab.state.vm(vm(1)).unwrap().status.trash.is_some());
}

#[test]
fn deletion_waits_for_the_host_and_spares_a_vm_that_has_switched() {
    let mut lab = cutting_over();
    for operation in [60, 61] {
        lab.act(1, DELETE, operation).unwrap();
        assert_eq!(orders(&lab, 1), (Some(ImportStep::Cancel), TargetState::Running));
    }
    answer(&mut lab, 1, VmState::Running, switched);
    answer(&mut lab, 1, VmState::Running, switched);
    assert_eq!(orders(&lab, 1), (None, TargetState::Running));

    lab.act(3, DELETE, 62).unwrap();
    answer(&mut lab, 3, VmState::Preparing, |it| {
        (it.has_ended, it.error) = (false, Some("gone".to_owned()));
    });
    lab.act(3, DELETE, 63).unwrap();
    assert_eq!(orders(&lab, 3), (None, TargetState::Absent));
}

#[test]
fn batch_is_created_whole_or_not_at_all() {
    let mut lab = cluster();
    let rejection = start(&mut lab, &["db", "db"]).unwrap_err();
    assert!(rejection.message.starts_with("cannot import db"), "{rejection:?}");
    assert_eq!((lab.state.vms().count(), lab.state.import_batches().count()), (0, 0));
}

#[test]
fn only_a_host_that_imports_gets_the_source() {
    let lab = started();
    let sources = |n| lab.state.desired_set(host(n)).unwrap().import_sources.len();
    assert_eq!((sources(1), sources(2)), (1, 0));
}
