//! The leader's loops: from what agents say and what the state wants, to commands.
//!
//! Level-triggered and idempotent: [`Fleet::reconcile`] looks at the whole difference each time,
//! so a command that got lost is simply proposed again, and one too many changes nothing. The
//! shell proposes what it returns, waits until that is applied or given up, and calls again.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::lease;
use novacron_protocol::replica::ObservedReplica;
use novacron_protocol::vm::{DiskOrigin, LocalName, ObservedVm, Target};
use novacron_protocol::wire::agent::{Heartbeat, Report};
use novacron_protocol::{Generation, HostId, OperationId, Timestamp, VmId};

use crate::command::Command;
use crate::drain::{self, Next};
use crate::failover;
use crate::host::Host;
use crate::lease::Leases;
use crate::liveness::Liveness;
use crate::placement;
use crate::replica::Patience;
use crate::state::State;
use crate::vm::Vm;

/// VMs in one `Observe` command. A report may have three texts of 1,024 bytes for each: with them they
/// take 200 kB, and stay below the command limit.
const OBSERVATIONS_PER_COMMAND: usize = 64;
/// The same for copies of disks: each may have a text of 512 bytes.
const REPLICAS_PER_COMMAND: usize = 256;
/// Placements proposed in one round; the rest wait for the next, so that a burst of creates does
/// not hold up the reports of hosts.
const PLACEMENTS_PER_ROUND: usize = 256;
/// Operations expired by one command.
const EXPIRIES_PER_COMMAND: usize = 1_000;

/// What the leader has heard since it leads.
#[derive(Debug)]
pub struct Fleet {
    liveness: Liveness,
    leases: Leases,
    /// When any host was heard last, and since when that was never long ago.
    heard: Duration,
    heard_since: Duration,
    /// The last `now` of [`Self::reconcile`].
    looked_at: Duration,
    inventories: BTreeMap<HostId, HostInventory>,
    reports: BTreeMap<HostId, Report>,
    /// Orders given on hosts that were put on record.
    adopted: BTreeSet<(VmId, Generation)>,
    /// Hosts whose report may say something that the state does not know.
    unsettled: BTreeSet<HostId>,
    /// What hosts said last of copies of disks, and hosts that have said it since it was looked at.
    replicas: BTreeMap<HostId, Vec<ObservedReplica>>,
    copiers: BTreeSet<HostId>,
    patience: Patience,
}

impl Fleet {
    /// A new leader's fleet; nothing is heard yet.
    pub fn new(now: Duration, silence_max: Duration) -> Self {
        Self {
            liveness: Liveness::new(now, silence_max),
            leases: Leases::default(),
            heard: now,
            heard_since: now,
            looked_at: now,
            inventories: BTreeMap::new(),
            reports: BTreeMap::new(),
            adopted: BTreeSet::new(),
            unsettled: BTreeSet::new(),
            replicas: BTreeMap::new(),
            copiers: BTreeSet::new(),
            patience: Patience::default(),
        }
    }

    pub fn handle_heartbeat(
        &mut self,
        now: Duration,
        host: HostId,
        session: u64,
        heartbeat: &Heartbeat,
    ) {
        self.handle_heard(now, host);
        self.leases.handle_heartbeat(host, session, heartbeat);
    }

    fn handle_heard(&mut self, now: Duration, host: HostId) {
        self.liveness.handle_heard(now, host);
        if now.saturating_sub(self.heard) > lease::HEARTBEAT_INTERVAL_MAX * 2 {
            self.heard_since = now;
        }
        self.heard = now;
    }

    /// The answers to heartbeats.
    pub fn leases(&mut self) -> &mut Leases {
        &mut self.leases
    }

    pub fn handle_inventory(&mut self, now: Duration, host: HostId, inventory: HostInventory) {
        self.handle_heard(now, host);
        self.inventories.insert(host, inventory);
    }

    pub fn handle_report(&mut self, now: Duration, host: HostId, report: Report) {
        self.handle_heard(now, host);
        #[cfg(feature = "planted")]
        if novacron_protocol::planted::is(novacron_protocol::planted::Bug::LoseOperation)
            && self.reports.get(&host).is_none_or(|before| before.vms == report.vms)
        {
            self.reports.insert(host, report);
            return;
        }
        self.reports.insert(host, report);
        self.unsettled.insert(host);
    }

    /// A host says what has become of all copies of disks that its set names.
    pub fn handle_replicas(&mut self, now: Duration, host: HostId, replicas: Vec<ObservedReplica>) {
        self.handle_heard(now, host);
        self.replicas.insert(host, replicas);
        self.copiers.insert(host);
    }

    /// Everything that should be proposed now. `at` is the wall clock, for deadlines of operations.
    pub fn reconcile(&mut self, now: Duration, at: Timestamp, state: &State) -> Vec<Command> {
        self.looked_at = now;
        self.forget_removed(state);
        let mut commands = self.new_inventories(state);
        let changes = self.liveness.poll_changes(now, state);
        if !changes.is_empty() {
            commands.push(Command::SetConnectivity { hosts: changes });
        }
        commands.extend(self.new_observations(state));
        commands.extend(self.new_orders(state));
        commands.extend(self.new_replicas(now, state));
        let mut plan = state.clone();
        commands.extend(self.failovers(now, &mut plan));
        commands.extend(placements(state, &mut plan));
        commands.extend(self.patience.placements(now, &mut plan));
        commands.extend(drains(state, at));
        commands.extend(expiries(state, at));
        commands
    }

    /// When `reconcile` has something to do although nothing is heard and nothing changes.
    pub fn poll_timeout(&self, state: &State) -> Option<Duration> {
        let silent = state.hosts().filter(|host| host.connectivity == Connectivity::Disconnected);
        let lost = silent.map(|host| self.lost_at(host.id)).filter(|at| *at > self.looked_at).min();
        [self.liveness.poll_timeout(state), lost].into_iter().flatten().min()
    }

    /// When no lease can be left that the host was ever given. Silence of all hosts says nothing about
    /// one: after it the first that is back must not get everybody's VMs.
    fn lost_at(&self, host: HostId) -> Duration {
        self.liveness.last_heard(host).max(self.heard_since) + lease::OVER_AFTER
    }

    /// Moves VMs away from hosts that cannot run them any more; each choice counts in `plan`.
    fn failovers(&mut self, now: Duration, plan: &mut State) -> Vec<Command> {
        self.leases.settle(plan);
        let is_armed = plan.disarmed().is_none();
        let is_lost = |host: &Host| match host.connectivity {
            // After a restoration a host says first what it runs.
            _ if host.is_unasked => false,
            Connectivity::Down => true,
            Connectivity::Disconnected => is_armed && now >= self.lost_at(host.id),
            Connectivity::Joining | Connectivity::Connected => false,
        };
        let known = plan.clone();
        let lost: Vec<&Host> = known.hosts().filter(|host| is_lost(host)).collect();
        let mut moves = failover::moves(plan, &lost);
        let mut commands = Vec::new();
        for host in known.hosts() {
            let moves = moves.remove(&host.id).unwrap_or_default();
            if !moves.is_empty() || self.leases.is_undecided(host.id) {
                let generation = host.generation;
                commands.push(Command::FailOver { host: host.id, generation, moves });
            }
        }
        for command in &commands {
            if let Command::FailOver { host, generation, .. } = command {
                self.leases.give_up(*host, *generation);
            }
        }
        commands
    }

    fn forget_removed(&mut self, state: &State) {
        let known = |id: &HostId| state.host(*id).is_some();
        self.liveness.retain_known(state);
        self.inventories.retain(|id, _| known(id));
        self.reports.retain(|id, _| known(id));
        self.unsettled.retain(known);
        self.replicas.retain(|id, _| known(id));
    }

    /// What hosts say of copies of disks and the state does not know. It is compared anew now and then: a copy may have
    /// been forgotten and be wanted again before its host heard of either.
    fn new_replicas(&mut self, now: Duration, state: &State) -> Vec<Command> {
        let mut hosts = std::mem::take(&mut self.copiers);
        if self.patience.is_over(now) {
            hosts.extend(self.replicas.keys().copied());
        }
        let mut commands = Vec::new();
        for host in hosts {
            let is_news = |replica: &&ObservedReplica| {
                let vm = state.vm(replica.vm);
                vm.is_some_and(|vm| vm.is_replica_news(host, &replica.news))
            };
            let said = self.replicas.get(&host).into_iter().flatten();
            let news: Vec<ObservedReplica> = said.filter(is_news).cloned().collect();
            commands
                .extend(news.chunks(REPLICAS_PER_COMMAND).map(|replicas| {
                    Command::ObserveReplicas { host, replicas: replicas.to_vec() }
                }));
        }
        commands
    }

    fn new_inventories(&self, state: &State) -> Vec<Command> {
        let differs = |host: &HostId, inventory: &HostInventory| {
            state.host(*host).is_some_and(|known| known.inventory.as_ref() != Some(inventory))
        };
        self.inventories
            .iter()
            .filter(|(host, inventory)| differs(host, inventory))
            .map(|(host, inventory)| Command::SetInventory {
                host: *host,
                inventory: inventory.clone(),
            })
            .collect()
    }

    /// What was ordered on hosts while they were alone, each once.
    fn new_orders(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        for (host, report) in &self.reports {
            for (id, order) in &report.orders {
                let Some(vm) = state.vm(*id).filter(|vm| vm.host == Some(*host)) else { continue };
                // Proposed again until it shows; what a newer order overrules is only put on record.
                let is_new = self.adopted.insert((*id, order.revision));
                if is_new || (order.revision == vm.revision && vm.target != Target::Absent) {
                    commands.push(Command::AdoptOrder { host: *host, vm: *id, order: *order });
                }
            }
        }
        self.adopted.retain(|(vm, _)| state.vm(*vm).is_some());
        commands
    }

    fn new_observations(&mut self, state: &State) -> Vec<Command> {
        let mut commands = Vec::new();
        let mut settled = Vec::new();
        for id in &self.unsettled {
            // What a host reports of VMs that the state does not know yet would be news for ever.
            let host = state.host(*id).filter(|host| !host.is_unasked);
            let (Some(report), Some(host)) = (self.reports.get(id), host) else { continue };
            let news: Vec<ObservedVm> =
                report.vms.iter().filter(|seen| is_news(state, *id, seen)).cloned().collect();
            if news.is_empty() && report.generation.min(host.generation) <= host.accepted {
                settled.push(*id);
                continue;
            }
            let mut chunks: Vec<Vec<ObservedVm>> =
                news.chunks(OBSERVATIONS_PER_COMMAND).map(<[ObservedVm]>::to_vec).collect();
            if chunks.is_empty() {
                chunks.push(Vec::new());
            }
            let generation = report.generation;
            let observe = |vms| Command::Observe { host: *id, generation, vms };
            commands.extend(chunks.into_iter().map(observe));
        }
        for id in settled {
            self.unsettled.remove(&id);
        }
        commands
    }
}

/// Whether a report says something of a VM that the state does not know. A VM that is gone, or
/// placed elsewhere, is no news; that what it left is removed, is.
fn is_news(state: &State, host: HostId, report: &ObservedVm) -> bool {
    if let Some(host) = state.host(host).filter(|host| host.has_leftover(report.id)) {
        return host.is_rid_of(report);
    }
    let Some(vm) = state.vm(report.id) else { return false };
    if vm.news_of_migration(host, report).is_some() {
        return true;
    }
    // What would be passed over is no news either: it would be proposed for ever.
    if vm.host != Some(host) || report.revision > vm.revision {
        return false;
    }
    match &vm.seen {
        None => true,
        Some(seen) if report.revision < seen.revision => false,
        Some(seen) => {
            seen.state != report.state
                || seen.revision != report.revision
                || seen.restarts != report.restarts
                || seen.reason != report.reason
                || seen.errands != report.errands
                || seen.errand_failure != report.errand_failure
                || seen.defined != report.defined
                || seen.has_snapshots != report.has_snapshots
        }
    }
}

/// A host for each VM that waits and can have one, those of the highest priority first, then the
/// oldest. Each choice counts in `plan` for the next.
fn placements<'a>(state: &'a State, plan: &mut State) -> Vec<Command> {
    // Hosts only fill up meanwhile: what found no room says that for all that want no less.
    let mut hopeless: Vec<&Vm> = Vec::new();
    let place = |vm: &'a Vm| {
        // One whose copy is on a host finds some of its room there taken by itself.
        let is_alone = vm.replicas.0.whole().is_none();
        if is_alone && hopeless.iter().any(|known| wants_no_less(vm, known)) {
            return None;
        }
        let Some(host) = placement::choose(plan, vm) else {
            if !waits_for_its_own(plan, vm) {
                hopeless.push(vm);
            }
            return None;
        };
        plan.assume_placed(vm.id, host);
        Some(Command::Place { vm: vm.id, host })
    };
    let mut waiting: Vec<&Vm> = state.unplaced().collect();
    waiting.sort_by_key(|vm| Reverse(vm.spec.priority));
    waiting.into_iter().filter_map(place).take(PLACEMENTS_PER_ROUND).collect()
}

/// Whether a host that cannot take `known` cannot take `vm` either.
fn wants_no_less(vm: &Vm, known: &Vm) -> bool {
    fn plugs(vm: &Vm) -> impl Iterator<Item = (&Option<LocalName>, &Option<LocalName>)> {
        vm.spec.networks.iter().map(|card| (&card.bridge, &card.network))
    }
    let (more, less) = (vm.usage(), known.usage());
    vm.spec.host_labels == known.spec.host_labels
        && more.pools == less.pools
        && plugs(vm).eq(plugs(known))
        && (more.cpus >= less.cpus && more.memory >= less.memory)
        && (more.disk >= less.disk && more.described >= less.described)
}

/// Whether hosts have something against `vm` that they have against no other.
fn waits_for_its_own(state: &State, vm: &Vm) -> bool {
    state.may_run_already(vm)
        || vm.origin == DiskOrigin::Replica
        || vm.volumes().next().is_some()
        || state.hosts().any(|host| host.has_leftover(vm.id))
}

/// The next migrations of each drain, or its end.
fn drains(state: &State, at: Timestamp) -> Vec<Command> {
    let mut commands = Vec::new();
    for host in state.hosts() {
        let Some(drain) = &host.drain else { continue };
        match drain::next(state, host, drain) {
            Next::Wait => {}
            Next::Done | Next::Stuck(_) => commands.push(Command::EndDrain { host: host.id }),
            Next::Send(vms) => commands.extend(vms.into_iter().filter_map(|(id, to)| {
                let operation = drain::operation_id(host.id, state.vm(id)?, at);
                Some(Command::MigrateVm { vm: id, to: Some(to), operation, expected: None })
            })),
        }
    }
    commands
}

fn expiries(state: &State, at: Timestamp) -> Option<Command> {
    let late = state.open_operations().filter(|operation| operation.deadline <= at);
    let operations: Vec<OperationId> =
        late.map(|operation| operation.id).take(EXPIRIES_PER_COMMAND).collect();
    (!operations.is_empty()).then_some(Command::ExpireOperations { operations })
}
