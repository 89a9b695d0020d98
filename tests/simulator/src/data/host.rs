//! A host of the data scenario: its session with the leader, its guests and its replication.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::DomainState;
use novacron_agent_core::replication::ReplicationSchedule;
use novacron_protocol::storage::replica::{ObservedReplica, ReplicaStatus, ReplicationSide};
use novacron_protocol::wire::agent::{FromAgent, ToAgent};
use novacron_protocol::{Generation, VmId};

use super::DataWorld;
use super::backups::HostBackups;
use super::files::{HostFiles, StoredReplica};
use super::ledger::name_of;
use super::sync::{self, DrbdState};
use crate::bootstrap::{host_id, host_name};
use crate::checks::{Invariant, Violation};
use crate::env::clock::Clock;
use crate::env::rng::SimRng;
use crate::machine::{AgentTurn, Machine};

#[derive(Debug)]
pub(super) struct DataHost {
    pub(super) machine: Machine,
    pub(super) files: HostFiles,
    pub(super) backups: HostBackups,
    pub(super) drbd: DrbdState,
    pub(super) clock: Clock,
    pub(super) session: Option<Session>,
    pub(super) is_cut_off: bool,
    /// Whether the host was reinstalled, and has not joined again.
    pub(super) must_rejoin: bool,
    replication: ReplicationSchedule,
}

/// The connection between an agent and the leader. Its messages are lost with it.
#[derive(Debug, Default)]
pub(super) struct Session {
    pub(super) number: u64,
    pub(super) up: Vec<FromAgent>,
    pub(super) down: Vec<ToAgent>,
    pub(super) sent_set: Generation,
    pub(super) sent_replicas: Vec<ObservedReplica>,
}

impl DataHost {
    pub(super) fn new(node: usize, mut rng: SimRng) -> Self {
        let mut machine = Machine::new(host_id(0, node), node, false, rng.fork());
        machine.add_pool(sync::pool_name());
        Self {
            machine,
            drbd: DrbdState::default(),
            files: HostFiles::new(host_name(node), rng),
            backups: HostBackups::default(),
            clock: Clock::new(),
            session: None,
            is_cut_off: false,
            must_rejoin: false,
            replication: ReplicationSchedule::default(),
        }
    }

    pub(super) fn stop_agent(&mut self) {
        self.machine.stop();
        self.backups.handle_stopped();
        (self.session, self.replication) = Default::default();
    }

    /// Runs the agent's event loop once, and sends its messages to the leader.
    pub(super) fn turn(&mut self, now: Duration) -> AgentTurn {
        self.machine.replicas = self.files.replicas.keys().copied().collect();
        if let Some(listing) = self.files.poll_listing() {
            self.machine.set_trash(listing);
        }
        let mut turn = self.machine.turn(now, |_| Some(self.session.as_ref()?.number));
        if let Some(session) = &mut self.session {
            session.up.extend(turn.messages.drain(..).map(|(_, message)| message));
        }
        turn
    }

    fn report_replicas(&mut self) {
        let Some((core, session)) = self.machine.core().zip(self.session.as_mut()) else { return };
        let stored = core
            .desired()
            .replicas
            .iter()
            .filter(|it| !matches!(it.side, ReplicationSide::Sender { .. }));
        let replicas = Vec::from_iter(stored.map(|it| ObservedReplica {
            vm: it.vm,
            status: ReplicaStatus::Receiver(self.files.replicas.get(&it.vm).map(|it| it.at)),
        }));
        if replicas != session.sent_replicas {
            session.sent_replicas.clone_from(&replicas);
            session.up.push(FromAgent::Replicas(replicas));
        }
    }

    pub(super) fn replication_side(&self, vm: VmId) -> Option<&ReplicationSide> {
        Some(&self.machine.core()?.desired().replicas.iter().find(|it| it.vm == vm)?.side)
    }

    fn is_writing(&self, vm: VmId) -> bool {
        self.machine.hypervisor.state(vm) == Some(DomainState::On)
    }
}

impl DataWorld {
    pub(super) fn step_host(&mut self, node: usize) -> Result<(), Violation> {
        let (now, host) = (self.ledger.now, &mut self.hosts[node]);
        host.machine.fence(now);
        if let Some(session) = host.session.as_mut().filter(|_| self.rng.chance(800)) {
            session.down.drain(..).for_each(|message| host.machine.receive(now, message));
        }
        let vms = Vec::from_iter(host.files.vms());
        if let Some((core, hypervisor)) = host.machine.parts() {
            host.files.follow(core.desired(), &mut self.ledger);
            for vm in vms.iter().filter(|vm| core.begin_drift_check(**vm)) {
                host.files.mark_resident(*vm);
            }
            if self.rng.chance(300) {
                host.backups.restore(
                    core,
                    hypervisor,
                    &mut host.files,
                    &self.repository,
                    &mut self.ledger,
                );
            }
            self.step_backups(node);
            self.replicate(node);
        }
        self.step_sync(node);
        self.turn_agent(node);
        self.check_takeovers(node)?;
        self.hosts[node].report_replicas();
        for vm in vms {
            if !self.hosts[node].is_writing(vm) {
                continue;
            }
            if self.hosts[..node].iter().any(|other| other.is_writing(vm)) {
                return Err(Invariant::VmsRunOnce.violated(format!("{} runs twice", name_of(vm))));
            }
            self.write_through_drbd(node, vm)?;
        }
        Ok(())
    }

    fn replicate(&mut self, node: usize) -> Option<()> {
        let (now, host) = (self.ledger.now, &mut self.hosts[node]);
        let core = host.machine.core()?;
        let listed = core.desired().replicas.iter().filter(|it| core.may_replicate(it.vm));
        let wanted = listed
            .filter_map(|it| Some((it.vm, core.vm(it.vm)?.0.spec.replicate?.interval()?.into())));
        host.replication.handle_wanted(now, &BTreeMap::from_iter(wanted));
        let vm = host.replication.due(now)?;
        match self.send_replica(node, vm) {
            Some(()) => self.hosts[node].replication.handle_copied(now, vm, Duration::ZERO),
            None => self.hosts[node].replication.handle_failed(now, vm),
        }
        Some(())
    }

    fn send_replica(&mut self, node: usize, vm: VmId) -> Option<()> {
        let host = &self.hosts[node];
        let ReplicationSide::Sender { to, .. } =
            host.replication_side(vm).filter(|_| !host.is_cut_off)?
        else {
            return None;
        };
        let replica = StoredReplica {
            content: host.files.content(vm)?,
            at: host.clock.timestamp(self.now()),
        };
        let (expected, to) =
            (ReplicationSide::Receiver { from: Some(host.machine.id) }, self.node_of(*to));
        let receiver = &mut self.hosts[to];
        (!receiver.is_cut_off && receiver.replication_side(vm) == Some(&expected))
            .then(|| receiver.files.store_replica(vm, replica, &mut self.ledger))
    }
}
