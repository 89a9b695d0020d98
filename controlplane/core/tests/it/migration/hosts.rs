//! Two hosts with the real agent state machines, and simulated hypervisors for one VM.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::migration::source::{
    MigrationEnd, MigrationMode, MigrationStep, SourceMigration, SourceStatus,
};
use novacron_agent_core::site::{HeldLease, SiteOptions};
use novacron_agent_core::{
    DestinationReadiness, DomainInfo, DomainState, HostAction, HostReconciler, JournalState,
    JournalUpdate, TaskOutcome, VmTask,
};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::site::register::{Register, Voter, VoterId};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::site::SiteMessage;
use novacron_protocol::{HostId, Timestamp};

use crate::fixture::{host, vm};

pub(crate) const VM: u128 = 1;

/// The simulated libvirt domain and disk of the test VM on one host.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct GuestCopy {
    pub(crate) domain: Option<DomainState>,
    /// Sequence number of the last guest write on this host's copy of the disk. `None` if the host
    /// has no copy.
    pub(crate) disk: Option<u64>,
    /// Whether the migration has delivered all of the guest's memory and disk to this host.
    complete: bool,
    /// Whether the hypervisor has recorded the guest as migrated away.
    sent: bool,
    /// Whether the domain was started only for an offline migration. To migrate a stopped VM, the
    /// agent starts it with its vCPUs paused.
    frozen: bool,
}

/// A simulated host: the agent's state machine, its on-disk state and its unfinished tasks.
pub(crate) struct Machine {
    pub(crate) agent: HostReconciler,
    pub(crate) journal: JournalState,
    writing: Option<JournalUpdate>,
    polling: bool,
    task: Option<(VmTask, Option<SourceMigration>)>,
    pub(crate) copy: GuestCopy,
    /// Number of times that the agent has started.
    runs: u64,
}

/// The hosts with the ids 1 and 2, at the indexes 0 and 1.
pub(crate) struct Hosts {
    pub(crate) machines: [Machine; 2],
    pub(crate) now: Duration,
    /// Sequence number of the guest's latest disk write.
    pub(crate) written: u64,
    /// Whether the VM is an HA VM, which may run only while its host holds a lease.
    is_protected: bool,
    /// The control plane's votes on the leases of the hosts.
    witness: BTreeMap<HostId, Register>,
}

impl Hosts {
    pub(crate) fn new(is_protected: bool) -> Self {
        let (machines, witness) = ([0, 1].map(machine), BTreeMap::new());
        Self { machines, now: Duration::ZERO, written: 0, is_protected, witness }
    }

    pub(crate) fn running(&self) -> [bool; 2] {
        [0, 1].map(|at| self.machines[at].copy.domain == Some(DomainState::On))
    }

    /// Whether the task of host `at` talks to the other host.
    pub(crate) fn is_migrating(&self, at: usize) -> bool {
        matches!(self.machines[at].task, Some((VmTask::Migrate(_) | VmTask::Confirm(_), _)))
    }

    pub(crate) fn persist(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if let Some(change) = machine.writing.take() {
            machine.journal.apply(&change);
            machine.agent.handle_persisted(self.now);
        }
    }

    pub(crate) fn poll(&mut self, at: usize) {
        let machine = &mut self.machines[at];
        if std::mem::take(&mut machine.polling) {
            let seen = machine.copy.domain.map(|state| DomainInfo::new(vm(VM), state));
            machine.agent.handle_observed(self.now, &Vec::from_iter(seen));
        }
    }

    /// Power-cycles host `at`, which stops its guest and discards its HA lease.
    pub(crate) fn cut_power(&mut self, at: usize) {
        let copy = &mut self.machines[at].copy;
        (copy.sent, copy.frozen) = (false, false);
        copy.domain = match copy.domain {
            // libvirt drops a domain whose incoming migration was incomplete.
            Some(DomainState::Paused) if !copy.complete => None,
            other => other.map(|_| DomainState::Off),
        };
        self.start_agent(at, HeldLease::default());
    }

    pub(crate) fn pass(&mut self, time: Duration) {
        self.now += time;
        self.machines.iter_mut().for_each(|it| it.agent.handle_timeout(self.now));
    }

    /// Acknowledges a heartbeat of host `at`, and delivers its messages to the other voters.
    pub(crate) fn lease(&mut self, at: usize) {
        let (now, from) = (self.now, VoterId::Host(id_of(at)));
        self.machines[at].agent.handle_acknowledged(now, now, Default::default());
        while let Some((to, message)) = self.machines[at].agent.poll_site_message() {
            match (to, message) {
                (VoterId::Witness, SiteMessage::Propose(proposal)) => {
                    let first = || Register::new(proposal.record.clone());
                    let register = self.witness.entry(proposal.record.host).or_insert_with(first);
                    register.vote(Voter { id: to, installation: 0 }, &proposal);
                    let vote =
                        SiteMessage::Vote { installation: 0, register: register.clone().into() };
                    self.machines[at].agent.handle_site_message(now, to, vote);
                }
                (_, message) => {
                    _ = self.machines[1 - at].agent.handle_site_message(now, from, message);
                }
            }
        }
    }

    /// Lets a running guest write to its disk.
    pub(crate) fn write(&mut self) {
        for copy in self.machines.iter_mut().map(|machine| &mut machine.copy) {
            if copy.domain == Some(DomainState::On) {
                self.written += 1;
                copy.disk = Some(self.written);
            }
        }
    }

    /// Restarts the agent of host `at` from its on-disk state, dropping its unfinished tasks.
    pub(crate) fn restart_agent(&mut self, at: usize) {
        self.start_agent(at, self.machines[at].agent.lease());
    }

    fn start_agent(&mut self, at: usize, inherited: HeldLease) {
        let machine = &mut self.machines[at];
        machine.runs += 1;
        let options = SiteOptions { inherited, ..options(at, machine.runs) };
        machine.agent = HostReconciler::new(self.now, machine.journal.clone(), options);
        (machine.writing, machine.polling, machine.task) = (None, false, None);
    }

    /// Takes the agents' next actions. Call this after every event.
    pub(crate) fn act(&mut self) {
        for machine in &mut self.machines {
            while let Some(action) = machine.agent.poll_action() {
                match action {
                    HostAction::WriteJournal(change) => machine.writing = Some(change),
                    HostAction::Observe => machine.polling = true,
                    HostAction::Perform { task, .. } => {
                        let is_leased = self.now < machine.agent.lease().lease.stop_at();
                        let runs = matches!(task, VmTask::Start | VmTask::Resume);
                        assert!(
                            !runs || is_leased || !self.is_protected,
                            "{task:?} without a lease"
                        );
                        let migration = match &task {
                            VmTask::Migrate(desired) => {
                                Some(SourceMigration::new(MigrationMode::of(desired)))
                            }
                            _ => None,
                        };
                        assert!(machine.task.replace((task, migration)).is_none());
                    }
                    HostAction::Abandon { .. } => {
                        if let Some((_, Some(migration))) = &mut machine.task {
                            migration.handle_cancelled();
                        }
                    }
                }
            }
        }
        assert!(self.running() != [true, true], "two copies run");
    }

    /// Runs one step of the current task of host `at`.
    pub(crate) fn work(&mut self, at: usize, succeeds: bool) {
        let Some((task, migration)) = self.machines[at].task.take() else { return };
        let outcome = match (&task, migration) {
            (VmTask::Migrate(desired), Some(mut migration)) => {
                match self.step_migration(at, desired, &mut migration, succeeds) {
                    Some(outcome) => outcome,
                    None => {
                        self.machines[at].task = Some((task, Some(migration)));
                        return;
                    }
                }
            }
            (VmTask::Confirm(desired), _) => self.confirm(at, desired, succeeds),
            _ if !succeeds => TaskOutcome::Unavailable("not now".to_owned()),
            _ => self.perform(at, &task),
        };
        self.machines[at].agent.handle_task_done(self.now, vm(VM), outcome);
    }

    fn perform(&mut self, at: usize, task: &VmTask) -> TaskOutcome {
        let written = self.written;
        let copy = &mut self.machines[at].copy;
        match (task, copy.domain) {
            (VmTask::Prepare(_), _) => copy.disk = copy.disk.or(Some(0)),
            (VmTask::Define(_), None) => copy.domain = Some(DomainState::Off),
            (VmTask::Define(_), _) => {}
            (VmTask::Remove(_), Some(DomainState::Off) | None) => *copy = GuestCopy::default(),
            (VmTask::Remove(_), _) => return TaskOutcome::Rejected("the domain is on".to_owned()),
            (_, None) => return TaskOutcome::NotFound,
            (VmTask::Start, Some(DomainState::Off))
            | (VmTask::Resume, Some(DomainState::Paused)) => {
                assert_eq!(copy.disk, Some(written), "the guest started with a stale disk");
                copy.domain = Some(DomainState::On);
                (copy.sent, copy.frozen) = (false, false);
            }
            (VmTask::Pause, Some(DomainState::On)) => copy.domain = Some(DomainState::Paused),
            (VmTask::Start | VmTask::Resume | VmTask::Pause, _) => {}
            (VmTask::Destroy | VmTask::Shutdown, _) => {
                (copy.domain, copy.frozen) = (Some(DomainState::Off), false);
            }
            (VmTask::Action(..) | VmTask::Save(_) | VmTask::CommitRebuild(_), _) => {
                unreachable!("this test requests no such task")
            }
            (VmTask::Migrate(_) | VmTask::Confirm(_) | VmTask::MoveDisk(_), _) => {
                unreachable!("migration tasks are handled in `work`")
            }
        }
        TaskOutcome::Done
    }

    /// Performs one step of the source-side migration, as the agent would.
    fn step_migration(
        &mut self,
        at: usize,
        desired: &DesiredVm,
        migration: &mut SourceMigration,
        succeeds: bool,
    ) -> Option<TaskOutcome> {
        let attempt = match &desired.migration_role {
            MigrationRole::Source(to) => to.attempt,
            MigrationRole::Cancelling(to) => {
                migration.handle_cancelled();
                to.attempt
            }
            other => panic!("{other:?}"),
        };
        let (from, other) = (host(at as u128 + 1), 1 - at);
        let guest = MigrationMode::of(desired);
        match migration.step().clone() {
            MigrationStep::Recover => {
                let copy = &mut self.machines[at].copy;
                if copy.domain == Some(DomainState::Paused) && guest != MigrationMode::Paused {
                    let is_off = std::mem::take(&mut copy.frozen) && guest == MigrationMode::Cold;
                    copy.domain = Some(if is_off { DomainState::Off } else { DomainState::On });
                }
                migration.handle_recovered(match copy.domain {
                    Some(DomainState::On | DomainState::Paused) => SourceStatus::Alive,
                    _ if copy.sent => SourceStatus::Sent,
                    _ => SourceStatus::Off,
                });
            }
            MigrationStep::Prepare if !succeeds => {
                migration.handle_prepared(Err("out of reach".to_owned()));
            }
            MigrationStep::Prepare => {
                let agent = &mut self.machines[other].agent;
                match agent.handle_prepare_migration(self.now, vm(VM), from, attempt) {
                    DestinationReadiness::Ready => migration.handle_prepared(Ok(())),
                    DestinationReadiness::Preparing => {}
                    DestinationReadiness::Failed(why) => migration.handle_prepared(Err(why)),
                    DestinationReadiness::Unexpected => {
                        migration.handle_prepared(Err("not expected".to_owned()));
                    }
                }
            }
            MigrationStep::Send => migration.handle_sent(self.send(at, other, guest, succeeds)),
            MigrationStep::End(MigrationEnd::Completed) => return Some(TaskOutcome::Done),
            MigrationStep::End(MigrationEnd::Aborted { reason }) => {
                return Some(TaskOutcome::Rejected(reason));
            }
        }
        None
    }

    /// Tells the migration destination that the source has handed the VM over. The message is lost
    /// unless `succeeds` is set.
    fn confirm(&mut self, at: usize, desired: &DesiredVm, succeeds: bool) -> TaskOutcome {
        let (MigrationRole::Source(to)
        | MigrationRole::Cancelling(to)
        | MigrationRole::HandedOver(to)) = &desired.migration_role
        else {
            panic!()
        };
        if succeeds {
            let (from, other) = (host(at as u128 + 1), &mut self.machines[1 - at].agent);
            other.handle_handover(self.now, vm(VM), from, to.attempt);
        }
        TaskOutcome::Done
    }

    /// Simulates the hypervisors' transfer. On success the guest stops on the source and is paused
    /// on the destination.
    fn send(
        &mut self,
        at: usize,
        other: usize,
        guest: MigrationMode,
        succeeds: bool,
    ) -> Result<(), String> {
        let (mut here, there) = (self.machines[at].copy, self.machines[other].copy);
        let ready = match guest {
            MigrationMode::Live => DomainState::On,
            MigrationMode::Paused => DomainState::Paused,
            MigrationMode::Cold => DomainState::Off,
        };
        if here.domain != Some(ready) || there.domain.is_some() || there.disk.is_none() {
            return Err("the guest cannot be sent".to_owned());
        }
        if guest == MigrationMode::Cold {
            here = GuestCopy { domain: Some(DomainState::Paused), frozen: true, ..here };
            self.machines[at].copy = here;
        }
        let domain = Some(DomainState::Paused);
        let complete =
            GuestCopy { domain, disk: here.disk, complete: true, sent: false, frozen: false };
        if succeeds {
            self.machines[at].copy =
                GuestCopy { domain: Some(DomainState::Off), sent: true, frozen: false, ..here };
            self.machines[other].copy = complete;
            return Ok(());
        }
        match self.now.subsec_millis() % 4 {
            // Simulate a migration that fails halfway and leaves an incomplete disk on the
            // destination.
            0 => self.machines[other].copy.disk = Some(u64::MAX),
            1 => {
                let half = GuestCopy { disk: Some(u64::MAX), complete: false, ..complete };
                self.machines[other].copy = half;
            }
            // Simulate a migration that transfers all data, but whose acknowledgement to the source
            // is lost.
            2 => self.machines[other].copy = complete,
            _ => {
                self.machines[at].copy.domain = Some(DomainState::Paused);
                self.machines[other].copy = complete;
            }
        }
        Err("the link broke".to_owned())
    }
}

fn id_of(at: usize) -> HostId {
    host(at as u128 + 1)
}

fn options(at: usize, run: u64) -> SiteOptions {
    SiteOptions::new(id_of(at), 2 * run + at as u64, Timestamp(0))
}

fn machine(at: usize) -> Machine {
    Machine {
        agent: HostReconciler::new(Duration::ZERO, JournalState::default(), options(at, 1)),
        journal: JournalState::default(),
        writing: None,
        polling: false,
        task: None,
        copy: GuestCopy::default(),
        runs: 1,
    }
}
