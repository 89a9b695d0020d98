//! Preemption, driven by the leader's controller.

use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, VmAction, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::controllers::locked_keys::LockedKeys;
use novacron_controlplane_core::scheduler::{self, HostEvaluation};
use novacron_protocol::ByteCount;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{HaPolicy, LocalOverride, StopMode, TargetState, VmSpec, VmState};

use super::dedicated::{assert_refused, cluster, gpus};
use crate::fixture::{Fixture, host, name, new_vm, vm};

/// A cluster of hosts with 16 GiB, and its leader's controller.
struct Leader {
    lab: Fixture,
    fleet: FleetController,
    now: Duration,
}

fn spec(priority: u8, memory_gib: u64) -> VmSpec {
    let mut spec = VmSpec { priority, memory: ByteCount::gib(memory_gib), ..*new_vm(0, "a").spec };
    (spec.placement.preempt, spec.placement.preemptible) = (true, true);
    spec
}

impl Leader {
    /// Runs each spec on its host, as VM 1, 2 and so on.
    fn new(vms: &[(u128, VmSpec)]) -> Self {
        let lab = cluster(vms.iter().map(|(on, _)| *on).max().unwrap());
        let fleet = FleetController::new(Duration::ZERO, Duration::from_secs(3_600));
        let mut leader = Self { lab, fleet, now: Duration::ZERO };
        for (n, (on, spec)) in (1..).zip(vms) {
            leader.create(n, spec.clone());
            leader.lab.apply(VmCommand::Place { vm: vm(n), host: host(*on) }).unwrap();
            leader.lab.report(n, VmState::Running, "").unwrap();
        }
        leader
    }

    fn create(&mut self, n: u128, spec: VmSpec) {
        let mut new = new_vm(n, &format!("vm-{n}"));
        *new.spec = spec;
        self.lab.apply(VmCommand::Create(new)).unwrap();
    }

    /// Runs the controller, losing the commands of its first pass and duplicating the others.
    /// Returns the preempted VMs.
    fn settle(&mut self) -> Vec<u128> {
        for pass in 0..4 {
            self.now += Duration::from_secs(1);
            let commands = self.fleet.reconcile(self.now, self.lab.clock(), &self.lab.state);
            for command in commands.iter().filter(|it| pass > 0 && matches!(it, Command::Vm(_))) {
                self.lab.apply(command.clone()).unwrap();
                let _ = self.lab.apply(command.clone());
                for host in self.lab.state.hosts() {
                    let used = self.lab.state.usage_of(host.meta.id);
                    assert_eq!(used, host.status.allocated);
                    assert!(used.memory <= host.capacity().memory && used.devices <= 2);
                }
            }
        }
        (1..10).filter(|n| self.lab.state.preempted().any(|it| it.meta.id == vm(*n))).collect()
    }

    fn report_stopped(&mut self, n: u128) -> Vec<u128> {
        self.lab.report(n, VmState::Stopped, "").unwrap();
        self.settle()
    }

    fn is_placed(&self, n: u128) -> bool {
        self.lab.state.vm(vm(n)).unwrap().status.host.is_some()
    }

    fn target(&self, n: u128) -> TargetState {
        self.lab.state.vm(vm(n)).unwrap().status.target
    }
}

#[test]
fn victims_hand_over_once_all_are_off_and_restart_when_there_is_room() {
    let mut leader = Leader::new(&[(1, spec(1, 4)), (1, spec(2, 4)), (1, spec(3, 8))]);
    leader.create(9, spec(50, 8));
    leader.create(8, spec(0, 4));
    assert_eq!(leader.settle(), [1, 2]);
    leader.report_stopped(1);
    assert!(!leader.is_placed(9) && !leader.is_placed(8));
    let early = VmCommand::FinishPreemption { vm: vm(9), host: host(1) };
    assert_refused(leader.lab.apply(early), "has not stopped");
    assert_eq!(leader.report_stopped(2), [1, 2]);
    assert!(leader.is_placed(9) && leader.is_placed(1) && !leader.is_placed(8));

    leader.lab.act(2, VmAction::Stop(StopMode::Graceful), 1).unwrap();
    for n in [8, 9] {
        leader.lab.act(n, VmAction::Delete { keep_disks: false, purge: false }, n).unwrap();
    }
    leader.lab.report(9, VmState::Absent, "").unwrap();
    assert_eq!(leader.report_stopped(2), [2], "a VM that its user stopped stays off");
    assert_eq!(leader.target(1), TargetState::Running);
    leader.lab.act(2, VmAction::Start, 2).unwrap();
    assert_eq!(leader.lab.state.host(host(1)).unwrap().status.allocated.memory, ByteCount::gib(16));
}

#[test]
fn preempted_vm_is_explained_at_its_full_size() {
    let mut leader = Leader::new(&[(1, spec(1, 16)), (2, spec(9, 12))]);
    leader.create(9, spec(9, 8));
    assert_eq!(leader.settle(), [1]);
    leader.report_stopped(1);
    let state = &leader.lab.state;
    let hosts = scheduler::explain(state, state.vm(vm(1)).unwrap()).hosts;
    assert!(hosts.iter().all(|(_, it)| matches!(it, HostEvaluation::Infeasible(_))), "{hosts:?}");
}

#[test]
fn preemption_needs_both_opt_ins_a_higher_priority_and_a_fit() {
    let (mut protected, mut waiting) = (spec(1, 16), spec(9, 8));
    (protected.placement.preemptible, waiting.placement.preempt) = (false, false);
    for (victim, preemptor) in [
        (protected, spec(9, 8)),
        (spec(1, 16), waiting),
        (spec(9, 16), spec(9, 8)),
        (spec(1, 16), spec(9, 17)),
        (spec(1, 8), spec(9, 8)),
    ] {
        let mut leader = Leader::new(&[(1, victim)]);
        leader.create(9, preemptor);
        let forced = VmCommand::Preempt { vm: vm(9), host: host(1), victims: vec![vm(1)] };
        assert_refused(leader.lab.apply(forced), "outdated");
        assert!(leader.settle().is_empty());
    }
}

#[test]
fn preempted_vm_loses_its_device_and_cannot_run_without_it() {
    let with_gpu = |priority| VmSpec { dedicated: gpus(1), ..spec(priority, 1) };
    let mut leader = Leader::new(&[(1, with_gpu(5)), (1, with_gpu(2)), (1, spec(0, 1))]);
    let device = |it: &Leader, n| it.lab.state.vm(vm(n)).unwrap().desired_on(host(1)).dedicated;
    let taken = device(&leader, 2);
    leader.create(9, with_gpu(9));
    assert_eq!(leader.settle(), [2]);
    assert_refused(leader.lab.act(2, VmAction::Start, 1), "is being preempted");
    leader.report_stopped(2);
    assert_eq!((device(&leader, 9), device(&leader, 2)), (taken, None));
    assert_refused(leader.lab.act(2, VmAction::Start, 1), "pool gpu lacks 1");
    assert_refused(leader.lab.act(2, VmAction::Revert(name("a")), 1), "start it first");
    let revision = leader.lab.state.vm(vm(2)).unwrap().status.revision;
    let request =
        LocalOverride { target: TargetState::Running, stop_mode: StopMode::Force, revision };
    leader.lab.apply(VmCommand::AdoptOverride { host: host(1), vm: vm(2), request }).unwrap();
    assert_eq!(leader.target(2), TargetState::Stopped);
}

#[test]
fn preemptor_tries_another_host_only_if_its_victim_becomes_unreachable() {
    let mut leader = Leader::new(&[(1, spec(5, 16)), (2, spec(1, 16))]);
    leader.create(9, spec(9, 8));
    assert_eq!(leader.settle(), [2]);
    let set = |to| HostCommand::SetConnectivity { hosts: vec![(host(2), to)] };
    leader.lab.apply(set(Connectivity::Disconnected)).unwrap();
    assert_eq!(leader.settle(), [1, 2]);
    leader.report_stopped(1);
    leader.lab.apply(set(Connectivity::Connected)).unwrap();
    assert_eq!(leader.report_stopped(2), [1]);
    assert!(leader.is_placed(9));
    assert_eq!(leader.target(2), TargetState::Running);
}

#[test]
fn failover_assigns_new_devices_except_to_a_victim() {
    let ha = |priority| VmSpec { ha: HaPolicy::Recreate, dedicated: gpus(1), ..spec(priority, 1) };
    let mut leader = Leader::new(&[(1, ha(1)), (1, ha(9)), (2, ha(9))]);
    leader.create(9, ha(9));
    let lab = &mut leader.lab;
    lab.apply(VmCommand::Preempt { vm: vm(9), host: host(1), victims: vec![vm(1)] }).unwrap();
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    let generation = lab.state.host(host(1)).unwrap().status.generation;
    let moves = vec![(vm(1), Some(host(2))), (vm(2), Some(host(2)))];
    lab.apply(HostCommand::FailOver { host: host(1), generation, moves }).unwrap();
    let devices = lab.state.vms_on(host(2)).map(|vm| vm.assignment_on(host(2)));
    let devices: Vec<_> = devices.map(|it| it.cloned().unwrap_or_default().to_string()).collect();
    assert_eq!(devices, ["", "0001:01:00.0", "0000:01:00.0"]);
    for host in lab.state.hosts() {
        assert_eq!(host.status.allocated, lab.state.usage_of(host.meta.id));
    }
}

#[test]
fn pending_preemptor_is_examined_again_while_a_key_is_locked() {
    let mut leader = Leader::new(&[(1, spec(1, 16))]);
    leader.fleet.handle_locked_keys(LockedKeys([1].into()));
    leader.create(9, spec(9, 17));
    leader.settle();
    let next_pass = leader.now + Duration::from_secs(1);
    assert_eq!(leader.fleet.poll_timeout(), Some(next_pass));
}
