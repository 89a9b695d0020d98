//! Overlapping operations: every VM command and fault meets every phase of every operation.
//!
//! The invariants must hold after each step, and once the hosts cooperate, all work must end.

use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;
use std::time::Duration;

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{
    BackupCommand, BootTestRequest, HostCommand, NewBackup, NewClone, NewVm, OperationCommand,
    StartPolicy, VmAction, VmCommand,
};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::resources::vm::admission::VmActivity;
use novacron_protocol::ByteCount;
use novacron_protocol::backup::restore::{BootTest, ObservedRestore, RestoreStart};
use novacron_protocol::host::Connectivity;
use novacron_protocol::migration::{MigrationOutcome, MigrationRole};
use novacron_protocol::storage::disk_move::{DiskMoveOutcome, MoveDisks};
use novacron_protocol::storage::missing::DiskSource;
use novacron_protocol::vm::rebuild::{ImageDownload, RebuildPhase, RebuildProgress};
use novacron_protocol::vm::{
    ConsoleKind, DataDisk, LocalOverride, StopMode, TargetState, VmSpec, VmState,
};
use novacron_protocol::wire::desired::{DesiredSet, DesiredVm, ObservedVm};
use proptest::prelude::*;
use proptest::sample::Index;
use strum::EnumCount as _;

use super::{HOSTS, check};
use crate::apply::backups::{self, object};
use crate::fixture::{Fixture, host, image, name, new_vm, operation, vm};

/// The VM that the requests are about.
const SUBJECT: u128 = 1;
/// An unplaced VM that fits only if it preempts the subject.
const PREEMPTOR: u128 = 2;
/// No operation has more phases.
const PHASES_MAX: usize = 12;

#[derive(Clone)]
struct World {
    lab: Fixture,
    sets: BTreeMap<u128, DesiredSet>,
}

/// A command with the number of seconds that pass before it.
type Step = (u64, Command);

impl World {
    /// Three hosts with the pool `fast`, and the subject with a disk and a backup.
    fn new(is_running: bool) -> Self {
        let mut lab = backups::cluster();
        lab.add_host(3, 8, 8);
        (1..=HOSTS).for_each(|n| lab.offer_pools(n, &[("fast", 500, 1)]));
        let mut spec = *new_vm(SUBJECT, "db").spec;
        spec.disks = vec![DataDisk::new(name("data"), ByteCount::gib(1))];
        spec.placement.preemptible = true;
        lab.edit(SUBJECT, spec, 2).unwrap();
        backups::start(&mut lab, 1).unwrap();
        if !is_running {
            lab.act(SUBJECT, VmAction::Stop(StopMode::Force), 3).unwrap();
        }
        let mut world = Self { lab, sets: BTreeMap::new() };
        world.settle();
        let mut large = new_vm(PREEMPTOR, "large");
        large.spec.memory = world.lab.state.host(host(1)).unwrap().capacity().memory;
        (large.spec.priority, large.spec.placement.preempt) = (100, true);
        world.lab.apply(VmCommand::Create(large)).unwrap();
        world
    }

    /// One command of each kind, and one for each action.
    fn vm_commands(&self) -> Vec<VmCommand> {
        use VmCommand as C;
        let Some(subject) = self.lab.state.vm(vm(SUBJECT)) else { return Vec::new() };
        let n = 1_000 + u128::from(self.lab.index);
        let (id, large, operation, expected) = (vm(SUBJECT), vm(PREEMPTOR), operation(n), None);
        let (own, backup) = (subject.status.host.unwrap_or(host(1)), object(1));
        let new = NewVm { operation, ..new_vm(n, &format!("vm-{n}")) };
        let clone = NewClone {
            id: new.id,
            name: new.name.clone(),
            start: StartPolicy::Start,
            operation,
            network_config: None,
        };
        let spec = Box::new(VmSpec { memory: ByteCount::mib(512), ..subject.spec.clone() });
        let request = LocalOverride {
            target: TargetState::Stopped,
            stop_mode: StopMode::Force,
            revision: subject.status.revision,
        };
        let to_pool = MoveDisks { pool: Some(name("fast")), disk: None };
        let mut all = vec![
            C::Create(new.clone()),
            C::Clone { source: id, new: clone, expected },
            C::Adopt { host: own, vm: new.clone() },
            C::SetSpec { vm: id, spec, operation, expected },
            C::Migrate { vm: id, to: None, auto_converge: false, operation, expected },
            C::Place { vm: large, host: own },
            C::PlaceReplica { vm: id, host: host(2) },
            C::AdoptOverride { host: own, vm: id, request },
            C::RecordConsole { vm: id, port: ConsoleKind::Serial },
            C::RecordGuestAccess { vm: id, action: "read a file".to_owned() },
            C::Rename { vm: id, name: new.name.clone(), expected },
            C::Repin { vm: id, expected },
            C::Recover { vm: id, from: DiskSource::Empty, operation: Some(operation), expected },
            C::Preempt { vm: large, host: own, victims: vec![id] },
            C::FinishPreemption { vm: large, host: own },
            C::RestartPreempted { vm: id },
            C::RestoreInPlace { backup, disks: Vec::new(), start: RestoreStart::Start, operation },
            C::RestoreInPlace { backup, disks: Vec::new(), start: RestoreStart::Live, operation },
            C::TestBackup(BootTestRequest {
                backup,
                vm: new.id,
                operation,
                test: BootTest::default(),
            }),
            C::RestoreAsNew { backup, vm: new, host: Some(own), live: true },
            C::MoveDisks { vm: id, request: to_pool, operation, expected },
            C::Rebuild { vm: id, image: image(), operation, expected },
        ];
        all.extend(actions().map(|action| C::SetTarget { vm: id, action, operation, expected }));
        all
    }

    fn requests(&self) -> Vec<Step> {
        let n = 1_000 + u128::from(self.lab.index);
        let (id, operation, vm) = (object(n), operation(n), vm(SUBJECT));
        let backup =
            NewBackup { id, operation, vm, repository: None, full: false, protected: false };
        let drain =
            HostCommand::Drain { host: host(1), reason: "work".to_owned(), parallel: 1, operation };
        let commands = self.vm_commands().into_iter().map(Command::Vm);
        commands
            .chain([BackupCommand::Start(backup).into(), drain.into()])
            .map(|command| (0, command))
            .collect()
    }

    /// The requests, and cancellations, timeouts, failed work, and lost links.
    fn interruptions(&self) -> Vec<Step> {
        let mut all = self.requests();
        let operations = Vec::from_iter(self.lab.state.open_operations().map(|open| open.meta.id));
        all.extend(
            operations.iter().map(|&operation| (0, OperationCommand::Cancel { operation }.into())),
        );
        all.push((8 * 86_400, OperationCommand::Expire { operations }.into()));
        for n in 1..=2 {
            let hosts = vec![(host(n), Connectivity::Disconnected)];
            all.extend([
                (0, self.report(n, true)),
                (0, HostCommand::SetConnectivity { hosts }.into()),
            ]);
        }
        all
    }

    /// Returns whether the step was accepted.
    fn play(&mut self, (later_s, command): &Step) -> bool {
        self.lab.now += later_s;
        let is_accepted = self.lab.apply(command.clone()).is_ok();
        if is_accepted {
            check(&self.lab.state, &mut self.sets);
        }
        is_accepted
    }

    fn report(&self, n: u128, fails: bool) -> Command {
        let set = self.lab.state.desired_set(host(n)).unwrap();
        let vms = set.vms.iter().filter_map(|desired| answer(desired, fails)).collect();
        HostCommand::Observe { host: host(n), generation: set.generation, vms }.into()
    }

    /// Lets the leader and all hosts finish the current phase.
    fn advance(&mut self) {
        let mut leader = FleetController::new(Duration::ZERO, Duration::from_secs(3_600));
        let mut commands =
            leader.reconcile(Duration::from_secs(1), self.lab.clock(), &self.lab.state);
        commands.retain(|command| match command {
            Command::Vm(VmCommand::Place { vm: id, .. }) => *id != vm(PREEMPTOR),
            _ => matches!(command, Command::Vm(_) | Command::Host(HostCommand::EndDrain { .. })),
        });
        commands.extend((1..=HOSTS).map(|n| self.report(n, false)));
        for command in commands {
            let _ = self.lab.apply(command);
        }
        for n in 1..=HOSTS {
            for job in backups::jobs(&self.lab, n) {
                backups::report(&mut self.lab, n, &job, true).unwrap();
            }
        }
        check(&self.lab.state, &mut self.sets);
    }

    /// The work in progress. A VM may wait for capacity without end.
    fn work(&self) -> Vec<String> {
        let state = &self.lab.state;
        let placed = state.vms().filter(|vm| vm.status.host.is_some());
        let activities = placed
            .flat_map(|vm| state.activities(vm))
            .filter(|activity| *activity != VmActivity::Preempted);
        let drains = state.hosts().filter(|host| host.status.drain.is_some());
        activities
            .map(|activity| activity.to_string())
            .chain(drains.map(|_| "draining".to_owned()))
            .collect()
    }

    /// Reconnects the hosts, and returns the work that does not end.
    fn settle(&mut self) -> Vec<String> {
        let hosts = (1..=HOSTS).map(|n| (host(n), Connectivity::Connected)).collect();
        self.lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
        // The drain of an empty host takes a round too.
        for _ in 0..PHASES_MAX * self.lab.state.vms().count().max(1) {
            if !self.work().is_empty() {
                self.advance();
            }
        }
        self.work()
    }
}

fn actions() -> [VmAction; 11] {
    [
        VmAction::Start,
        VmAction::Stop(StopMode::Graceful),
        VmAction::Stop(StopMode::Force),
        VmAction::Restart(StopMode::Force),
        VmAction::Pause,
        VmAction::Resume,
        VmAction::Reset,
        VmAction::TakeSnapshot(name("one")),
        VmAction::Revert(name("one")),
        VmAction::DeleteSnapshot(name("one")),
        VmAction::Delete { keep_disks: false, purge: false },
    ]
}

/// The report of an agent that has done what `desired` asks for, or has failed to.
fn answer(desired: &DesiredVm, fails: bool) -> Option<ObservedVm> {
    let error = || fails.then(|| "no space".to_owned());
    let migration_outcome = match &desired.migration_role {
        MigrationRole::Destination { .. } | MigrationRole::HandedOver(_) => return None,
        MigrationRole::Source(to) if !fails => {
            Some(MigrationOutcome::Completed { attempt: to.attempt })
        }
        MigrationRole::Source(to) | MigrationRole::Cancelling(to) => {
            Some(MigrationOutcome::Aborted { attempt: to.attempt, reason: "stopped".to_owned() })
        }
        MigrationRole::Resident | MigrationRole::Received => None,
    };
    let state = match desired.target {
        _ if fails => VmState::Failed,
        TargetState::Running => VmState::Running,
        TargetState::Paused => VmState::Paused,
        TargetState::Stopped => VmState::Stopped,
        TargetState::Absent => VmState::Absent,
    };
    Some(ObservedVm {
        restarts: desired.restarts,
        actions: desired.action.as_ref().map_or(0, |action| action.number),
        migration_outcome,
        missing_disks: Vec::from_iter(fails.then(|| name("data"))),
        disk_move: desired.disk_move.as_ref().map(|wanted| {
            Box::new(DiskMoveOutcome {
                attempt: wanted.attempt,
                phase: wanted.phase,
                error: error(),
            })
        }),
        restore: desired.restore.as_ref().map(|wanted| {
            Box::new(ObservedRestore { id: wanted.id, percent: 0, has_ended: true, error: error() })
        }),
        next_image: (desired.next_image.as_ref())
            .map(|next| Box::new(ImageDownload { image: next.image, error: error() })),
        rebuild: desired.rebuild.as_ref().map(|wanted| {
            let phase = error().map_or(RebuildPhase::Done, RebuildPhase::RolledBack);
            Box::new(RebuildProgress { id: wanted.id, phase })
        }),
        ..ObservedVm::new(desired.id, desired.revision, state)
    })
}

#[test]
fn every_vm_command_is_generated() {
    let kinds: HashSet<_> = World::new(true).vm_commands().iter().map(discriminant).collect();
    assert_eq!(kinds.len(), VmCommand::COUNT);
}

#[test]
fn every_operation_ends_after_any_interruption_in_any_phase() {
    let mut seen = HashSet::new();
    for idle in [World::new(true), World::new(false)] {
        for request in idle.requests() {
            let mut world = idle.clone();
            world.play(&request);
            for phase in 0..PHASES_MAX {
                if world.work().is_empty() {
                    break;
                }
                seen.extend(world.work());
                for step in world.interruptions() {
                    let mut world = world.clone();
                    let left = if world.play(&step) { world.settle() } else { continue };
                    assert!(
                        left.is_empty(),
                        "{left:?} after {step:?} in phase {phase} of {request:?}"
                    );
                }
                world.advance();
            }
        }
    }
    let expected = "replacing-disks migrating ending-migration moving-disks restoring restoring-live receiving-disks \
                    being-cloned being-backed-up changing-snapshots changing-hardware being-preempted \
                    rebuilding busy draining";
    assert_eq!(seen, expected.split(' ').map(str::to_owned).collect());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn overlapping_operations_end(
        is_running: bool,
        steps in prop::collection::vec(prop::option::weighted(0.7, any::<Index>()), 1..30),
    ) {
        let (mut world, mut played) = (World::new(is_running), Vec::new());
        for step in steps {
            let step = step.map(|index| index.get(&world.interruptions()).clone());
            match &step {
                Some(step) => _ = world.play(step),
                None => world.advance(),
            }
            played.push(step);
        }
        let left = world.settle();
        prop_assert!(left.is_empty(), "{left:?} after {played:?}");
    }
}
