//! Tests instance groups: the controller and the state machine, with simulated agents.

use std::time::Duration;

use novacron_controlplane_core::command::{
    FailoverScope, GroupCommand, HostCommand, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::alert::AlertEvaluator;
use novacron_controlplane_core::controllers::group::{GroupController, ProbeResult};
use novacron_controlplane_core::resources::event::EventKind;
use novacron_controlplane_core::resources::image::ImageSpec;
use novacron_controlplane_core::resources::scheduling::group::InstanceGroup;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, scheduler};
use novacron_protocol::group::{AutoscalePolicy, GroupSpread, InstanceGroupSpec, RollingUpdate};
use novacron_protocol::host::Connectivity;
use novacron_protocol::scheduling::rules::FailureDomain;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::vm::{DataDisk, StopMode, TargetState, VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, HostId, Labels, ObjectId, VcpuCount, VolumeId};

use crate::fixture::{Fixture, id, image, name, new_vm, operation};

const STEP_S: u64 = 10;

/// Three hosts and the group `web`.
struct World {
    fixture: Fixture,
    controller: GroupController,
    is_failing: fn(&Vm) -> bool,
    cpus_used: fn(&Vm) -> Option<f64>,
    /// The extremes during the last `run`.
    instances_max: usize,
    available_min: usize,
    /// For each deleted VM, whether its disks were kept.
    kept_disks: Vec<bool>,
}

impl World {
    /// Creates the group, and runs until its instances are healthy.
    fn new(size: u32, customize: impl FnOnce(&mut InstanceGroupSpec)) -> Self {
        let mut fixture = Fixture::new();
        for number in 1..=3 {
            fixture.add_host(number, 64, 256);
        }
        let mut template = VmSpec::new(VcpuCount(1), ByteCount::gib(1), image());
        template.disks.push(DataDisk::new(name("data"), ByteCount::gib(1)));
        let mut spec = InstanceGroupSpec::new(template, size);
        spec.spread = Some(GroupSpread { topology: FailureDomain::Host, hard: false });
        spec.health.command = vec!["true".to_owned()];
        customize(&mut spec);
        let manifest = Manifest::new(ObjectId::from_uuid(id(77)), name("web"), spec);
        fixture.apply(Command::create(manifest)).unwrap();
        let mut world = Self {
            fixture,
            controller: GroupController::default(),
            is_failing: |_| false,
            cpus_used: |_| None,
            instances_max: 0,
            available_min: 0,
            kept_disks: Vec::new(),
        };
        world.run(120);
        world
    }

    fn group(&self) -> &InstanceGroup {
        self.fixture.state.store().iter().next().unwrap()
    }

    fn vm(&self, vm: &str) -> &Vm {
        self.fixture.state.vm_by_name(&name(vm)).unwrap()
    }

    fn numbers(&self) -> Vec<u64> {
        self.fixture.state.group_instances(self.group()).iter().map(|it| it.number).collect()
    }

    fn edit(&mut self, change: impl FnOnce(&mut InstanceGroupSpec)) {
        let mut manifest = Manifest::from(self.group());
        change(&mut manifest.spec);
        self.fixture.apply(Command::update(manifest, None)).unwrap();
    }

    fn edit_vm(&mut self, vm: &str, change: impl FnOnce(&mut VmSpec)) {
        let (vm, mut spec) = (self.vm(vm).meta.id, Box::new(self.vm(vm).spec.clone()));
        change(&mut spec);
        let operation = operation(self.fixture.index.into());
        self.fixture.apply(VmCommand::SetSpec { vm, spec, operation, expected: None }).unwrap();
    }

    fn act(&mut self, vm: &str, action: VmAction) {
        let (vm, operation) = (self.vm(vm).meta.id, operation(self.fixture.index.into()));
        self.fixture.apply(VmCommand::SetTarget { vm, action, operation, expected: None }).unwrap();
    }

    fn connect(&mut self, host: HostId, to: Connectivity) {
        self.fixture.apply(HostCommand::SetConnectivity { hosts: vec![(host, to)] }).unwrap();
    }

    /// Runs the controller. Each command is applied twice, and once more a step later.
    fn run(&mut self, seconds: u64) {
        (self.instances_max, self.available_min) = (0, usize::MAX);
        let mut delayed = Vec::new();
        for _ in 0..seconds / STEP_S {
            self.fixture.now += STEP_S;
            let (now, state) = (Duration::from_secs(self.fixture.now), &self.fixture.state);
            let mut commands = self.controller.autoscale(now, state, |_, vm| (self.cpus_used)(vm));
            commands.extend(self.controller.reconcile(now, state));
            for probe in self.controller.take_probes() {
                let code = (self.is_failing)(state.vm(probe.vm).unwrap()).into();
                self.controller.handle_probe(now, &probe, ProbeResult::Exited(code));
            }
            for command in commands.iter().chain(&commands).chain(&delayed) {
                let _ = self.fixture.apply(command.clone());
                let instances = self.fixture.state.group_instances(self.group());
                let available = instances.iter().filter(|it| it.is_available()).count();
                self.instances_max = self.instances_max.max(instances.len());
                self.available_min = self.available_min.min(available);
            }
            delayed = commands;
            self.run_hosts();
        }
    }

    fn run_hosts(&mut self) {
        let before = self.fixture.state.clone();
        for vm in before.vms() {
            let (id, revision) = (vm.meta.id, vm.status.revision);
            let Some(host) = before.host_of(vm) else {
                let host = scheduler::choose(&self.fixture.state, vm).unwrap();
                self.fixture.apply(VmCommand::Place { vm: id, host }).unwrap();
                continue;
            };
            let is_reported = vm.status.seen.as_ref().is_some_and(|seen| seen.revision == revision);
            if is_reported || host.status.connectivity != Connectivity::Connected {
                continue;
            }
            let state =
                VmState::ALL.into_iter().find(|it| vm.status.target.is_met_by(*it)).unwrap();
            self.kept_disks.extend((state == VmState::Absent).then_some(vm.status.keeps_disks));
            let (host, vms) = (host.meta.id, vec![ObservedVm::new(id, revision, state)]);
            self.fixture.apply(HostCommand::Observe { host, generation: revision, vms }).unwrap();
        }
    }
}

fn is_first(vm: &Vm) -> bool {
    vm.meta.name.as_str() == "web-1"
}

#[test]
fn group_stays_spread_while_it_shrinks_and_then_writes_nothing() {
    let mut world = World::new(9, |spec| spec.spread.as_mut().unwrap().hard = true);
    assert_eq!(world.instances_max, 9);
    world.edit(|spec| spec.size = 3);
    world.run(60);
    let state = &world.fixture.state;
    assert!(state.hosts().all(|host| state.vms_on(host.meta.id).count() == 1));
    assert_eq!(world.kept_disks, [true; 6]);
    let index = world.fixture.index;
    world.run(600);
    assert_eq!(world.fixture.index, index);
}

#[test]
fn rolling_update_stays_within_surge_and_unavailable() {
    for (max_surge, max_unavailable) in [(1, 0), (0, 1), (2, 2)] {
        let update = RollingUpdate { max_surge, max_unavailable };
        let mut world = World::new(4, |spec| spec.update = update);
        world.edit(|spec| spec.template.cpus = VcpuCount(2));
        world.run(500);
        assert_eq!(world.numbers(), [5, 6, 7, 8]);
        assert_eq!(world.vm("web-8").spec.cpus, VcpuCount(2));
        assert_eq!(world.instances_max, 4 + max_surge as usize);
        assert_eq!(world.available_min, 4 - max_unavailable as usize);
    }
}

#[test]
fn broken_template_backs_off_and_a_rollback_keeps_the_old_instances() {
    let mut world = World::new(3, |spec| spec.health.startup_timeout_s = 60);
    world.is_failing = |vm| vm.spec.cpus == VcpuCount(2);
    world.edit(|spec| spec.template.cpus = VcpuCount(2));
    world.run(1_800);
    assert_eq!((world.numbers(), world.available_min), (vec![1, 2, 3, 8], 3));
    world.edit(|spec| spec.template.cpus = VcpuCount(1));
    world.run(60);
    assert_eq!(world.numbers(), [1, 2, 3]);
}

#[test]
fn failing_instance_is_replaced_only_after_the_timeout() {
    let mut world = World::new(3, |_| {});
    world.is_failing = is_first;
    world.run(100);
    world.controller = GroupController::default();
    world.run(100);
    assert_eq!(world.numbers(), [1, 2, 3], "a new leader starts the timeout again");
    world.run(100);
    assert_eq!(world.numbers(), [2, 3, 4]);
}

#[test]
fn failure_of_all_checks_costs_only_one_original_instance() {
    let mut world = World::new(5, |spec| spec.health.startup_timeout_s = 60);
    world.is_failing = |_| true;
    world.run(900);
    world.is_failing = |_| false;
    world.run(200);
    assert_eq!((&world.numbers()[..4], world.numbers().len()), (&[1, 2, 3, 4][..], 5));
}

#[test]
fn instance_on_a_disconnected_host_is_supplemented_but_keeps_its_data() {
    let mut world = World::new(3, |spec| {
        spec.delete_disks = true;
        spec.health.command.clear();
    });
    let host = world.vm("web-1").status.host.unwrap();
    world.connect(host, Connectivity::Disconnected);
    world.run(900);
    assert_eq!(world.numbers(), [1, 2, 3, 4]);
    assert_eq!(world.vm("web-1").status.target, TargetState::Running);
    world.connect(host, Connectivity::Connected);
    world.run(100);
    assert_eq!(world.numbers(), [1, 2, 3]);

    world.connect(host, Connectivity::Disconnected);
    world.run(200);
    world.fixture.apply(HostCommand::ConfirmDown { host, vms: FailoverScope::Protected }).unwrap();
    world.run(200);
    let status = &world.vm("web-1").status;
    assert_eq!((status.target, status.keeps_disks), (TargetState::Absent, true));
}

#[test]
fn deleted_instance_is_replaced_but_a_stopped_one_is_not() {
    let mut world = World::new(2, |spec| spec.health.command.clear());
    world.act("web-1", VmAction::Stop(StopMode::Force));
    world.act("web-2", VmAction::Delete { keep_disks: false, purge: false });
    world.run(900);
    assert_eq!(world.numbers(), [1, 3]);
}

#[test]
fn group_spares_protected_instances_added_disks_and_vms_with_its_label() {
    let mut world = World::new(2, |spec| spec.delete_disks = true);
    let mut stranger = new_vm(900, "web-3");
    stranger.spec.labels = Labels::from_pairs(["instance-group=web"]).unwrap();
    world.fixture.apply(VmCommand::Create(stranger)).unwrap();
    world.edit_vm("web-1", |spec| spec.disks.push(DataDisk::new(name("own"), ByteCount::gib(1))));
    world.edit_vm("web-2", |spec| spec.delete_protection = true);
    world.edit(|spec| spec.template.cpus = VcpuCount(2));
    world.run(300);
    assert_eq!(world.numbers(), [2, 4]);

    world.fixture.apply(Command::delete::<InstanceGroupSpec>(world.group().meta.id, None)).unwrap();
    world.run_hosts();
    assert_eq!(world.kept_disks, [true, false]);
    assert!(["web-2", "web-3"].iter().all(|vm| world.vm(vm).status.group.is_none()));
}

#[test]
fn quota_blocks_a_group_with_one_event_until_it_is_raised() {
    let mut world = World::new(0, |_| {});
    let refusal = world.fixture.apply(Command::delete::<ImageSpec>(image(), None)).unwrap_err();
    assert_eq!(refusal.message, "cannot delete image tiny: instance group web uses it");
    world.edit(|spec| spec.size = 3);
    for quota in [2, 3] {
        let mut project = Manifest::from(world.fixture.state.project("default").unwrap());
        project.spec.quota.vms = Some(quota);
        world.fixture.apply(Command::update(project, None)).unwrap();
        world.run(100);
        assert_eq!(world.numbers().len(), quota as usize);
        let problem = world.group().status.problem.as_ref();
        assert_eq!(problem.map(|it| it.contains("VM quota is 2")), (quota == 2).then_some(true));
    }
    assert_eq!(world.fixture.state.events().total(EventKind::GroupBlocked), 1);
}

#[test]
fn autoscaler_follows_only_lasting_changes_of_load() {
    let mut world = World::new(2, |spec| spec.autoscale = Some(AutoscalePolicy::new(1, 5, 50)));
    let mut size_after = |seconds, load: fn(&Vm) -> Option<f64>| {
        world.cpus_used = load;
        world.run(seconds);
        world.numbers().len()
    };
    assert_eq!(size_after(50, |_| Some(1.0)), 2);
    assert_eq!(size_after(200, |_| Some(0.54)), 2);
    assert_eq!(size_after(100, |_| Some(1.0)), 4);
    assert_eq!(size_after(500, |_| Some(1.0)), 5);
    assert_eq!(size_after(200, |_| Some(0.25)), 5);
    assert_eq!(size_after(200, |_| Some(0.0)), 3, "the highest size in the window applies");
    assert_eq!(size_after(300, |_| Some(0.0)), 1);
}

#[test]
fn missing_or_wrong_metrics_change_no_size() {
    let mut world = World::new(3, |spec| spec.autoscale = Some(AutoscalePolicy::new(1, 9, 50)));
    let loads: [fn(&Vm) -> Option<f64>; 6] = [
        |_| None,
        |_| Some(f64::NAN),
        |_| Some(-1.0),
        |_| Some(40.0),
        |vm| (!is_first(vm)).then_some(0.0),
        |vm| is_first(vm).then_some(1.0),
    ];
    for load in loads {
        world.cpus_used = load;
        world.run(400);
        assert_eq!(world.numbers(), [1, 2, 3]);
    }
}

#[test]
fn attached_volume_is_kept_although_a_template_disk_has_its_name() {
    let mut world = World::new(1, |spec| spec.delete_disks = true);
    let host = world.vm("web-1").status.host.unwrap();
    let mut inventory = world.fixture.state.host(host).unwrap().status.inventory.clone().unwrap();
    let (id, size) = (VolumeId::from_uuid(id(60)), ByteCount::gib(1));
    inventory.volumes.push(Volume { id, name: name("logs"), size, pool: None, project: None });
    world.fixture.apply(HostCommand::SetInventory { host, inventory }).unwrap();
    let disk = DataDisk::new(name("logs"), size);
    world.edit_vm("web-1", |spec| spec.disks.push(DataDisk { volume: Some(id), ..disk.clone() }));
    world.edit(|spec| spec.template.disks.push(disk));
    world.run(300);
    assert_eq!(world.kept_disks, [true]);
}

#[test]
fn added_disk_is_kept_although_a_later_template_uses_its_name() {
    let mut world = World::new(1, |spec| spec.delete_disks = true);
    let disk = DataDisk::new(name("logs"), ByteCount::gib(1));
    world.edit_vm("web-1", |spec| spec.disks.push(disk.clone()));
    world.edit(|spec| spec.template.disks.push(disk));
    world.run(300);
    assert_eq!(world.kept_disks, [true]);
}

#[test]
fn restored_group_removes_no_instance_before_its_host_has_resynced() {
    let mut world = World::new(1, |_| {});
    world.edit(|spec| spec.size = 0);
    world.fixture = crate::restore::restored(&world.fixture.state);
    let vm = world.vm("web-1");
    let (host, generation, vms) = (vm.status.host.unwrap(), vm.status.revision, vec![vm.meta.id]);
    let reconcile = Command::Group(GroupCommand::Reconcile { group: world.group().meta.id });
    world.connect(host, Connectivity::Connected);
    world.fixture.apply(reconcile.clone()).unwrap();
    assert_eq!(world.vm("web-1").status.target, TargetState::Running);
    world.fixture.apply(HostCommand::FinishResync { host, generation, vms }).unwrap();
    world.fixture.apply(reconcile).unwrap();
    assert_eq!(world.vm("web-1").status.target, TargetState::Stopped);
}

#[test]
fn group_that_stays_below_its_size_raises_an_alert() {
    let (mut world, mut evaluator) = (World::new(0, |_| {}), AlertEvaluator::default());
    let mut set_quota_and_wait = |world: &mut World, quota| {
        let mut project = Manifest::from(world.fixture.state.project("default").unwrap());
        project.spec.quota.vms = Some(quota);
        world.fixture.apply(Command::update(project, None)).unwrap();
        world.edit(|spec| spec.size = 1);
        for _ in 0..17 {
            world.run(60);
            let lab = &mut world.fixture;
            for rule in evaluator.start_round(&lab.state) {
                let command = evaluator.evaluate(
                    Duration::from_secs(lab.now),
                    lab.clock(),
                    &lab.state,
                    &rule,
                    &[],
                );
                command.map(|command| lab.apply(command).unwrap());
            }
        }
        Vec::from_iter(world.fixture.state.alerts().map(|firing| firing.alert.subject()))
    };
    assert_eq!(
        set_quota_and_wait(&mut world, 0),
        ["condition=group-short instance_group=web project=default"]
    );
    let conditions = world.fixture.conditions().join("\n");
    assert!(
        conditions.contains("instance group web has 0 of 1 instances available: "),
        "{conditions}"
    );
    assert!(set_quota_and_wait(&mut world, 1).is_empty());
}
