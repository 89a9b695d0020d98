//! A simulated host for the HA lease tests.
//!
//! It runs the agent's real decision logic. It simulates the agent's files on disk, a slow libvirt,
//! and the fencer process that kills HA VMs before the host's lease expires.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_agent_core::{
    DomainInfo, DomainState, HostAction, HostReconciler, JournalState, JournalUpdate, TaskOutcome,
    VmTask,
};
use novacron_protocol::host::{HostSummary, HypervisorHealth};
use novacron_protocol::vm::lease::{KILL_MARGIN, TTL};
use novacron_protocol::wire::agent::Heartbeat;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{Millis, VmId};

use super::{DriftingClock, Packet, STEP, SimRng};

pub(crate) struct Machine {
    clock: DriftingClock,
    now: u64,
    booted_at: u64,
    /// Simulation time at which the host's power cut ends. The next three fields are the end times
    /// of a network partition, an agent crash and an agent hang.
    off_until: u64,
    pub(crate) cut_until: u64,
    dead_until: u64,
    pub(crate) frozen_until: u64,
    /// Counts agent restarts. Messages sent to an earlier process are lost.
    pub(crate) incarnation: u32,
    cuts: u32,
    host: Option<HostReconciler>,
    disk: JournalState,
    /// Start time of this simulated host's HA lease. Models the file that the fencing process reads
    /// in order to kill HA VMs if the lease is not renewed.
    lease_start: Option<Duration>,
    guarded: BTreeMap<VmId, Option<Duration>>,
    domains: BTreeMap<VmId, DomainState>,
    /// libvirt calls in progress. They complete even if the agent dies.
    calls: Vec<(u64, u32, VmId, VmTask)>,
    ended: Vec<(VmId, TaskOutcome)>,
    writing: Option<(u64, JournalUpdate)>,
    polling: Option<u64>,
    received: Vec<Received>,
    /// The member that the agent considers the leader.
    leader: usize,
    next_beat: u64,
    reported: Option<(usize, u32, u64)>,
}

#[expect(clippy::large_enum_variant, reason = "the size does not matter in a test")]
enum Received {
    Lease(Duration),
    Desired(DesiredSet),
}

impl Machine {
    pub(crate) fn new(rng: &mut SimRng) -> Self {
        Self {
            clock: DriftingClock::new(rng),
            now: 0,
            booted_at: 0,
            off_until: 0,
            cut_until: 0,
            dead_until: 0,
            frozen_until: 0,
            incarnation: 0,
            cuts: 0,
            host: None,
            disk: JournalState::default(),
            lease_start: None,
            guarded: BTreeMap::new(),
            domains: BTreeMap::new(),
            calls: Vec::new(),
            ended: Vec::new(),
            writing: None,
            polling: None,
            received: Vec::new(),
            leader: 0,
            next_beat: 0,
            reported: None,
        }
    }

    pub(crate) fn heal(&mut self) {
        for until in
            [&mut self.off_until, &mut self.cut_until, &mut self.dead_until, &mut self.frozen_until]
        {
            *until = (*until).min(self.now);
        }
    }

    pub(crate) fn runs(&self, vm: VmId) -> bool {
        self.domains.get(&vm) == Some(&DomainState::On)
    }

    /// Returns the earliest simulation time at which the host's HA lease can expire.
    pub(crate) fn lease_ends(&self) -> u64 {
        let ends = self.lease_start.map_or(Duration::ZERO, |sent| sent + TTL);
        let left = ends.saturating_sub(self.clock()).as_millis() as u64;
        // Convert the remaining lease time from the host's drifting clock to simulation time.
        // Subtract the maximum drift of 0.45 % to get the earliest possible expiry.
        self.now + left * 99_550 / 100_000
    }

    pub(crate) fn kill_agent(&mut self, until: u64) {
        self.dead_until = until;
        self.host = None;
        self.incarnation += 1;
        (self.writing, self.polling) = (None, None);
        self.ended.clear();
        self.received.clear();
    }

    /// Cuts the power, which stops all guests and keeps their disks.
    pub(crate) fn lose_power(&mut self, until: u64) {
        self.kill_agent(until);
        self.off_until = until;
        self.calls.clear();
        for state in self.domains.values_mut() {
            *state = DomainState::Off;
        }
    }

    /// Identifies the agent's connection to the control plane. Changes with each agent restart and
    /// network partition.
    pub(crate) fn session(&self) -> u32 {
        self.incarnation * 10_000 + self.cuts
    }

    /// Sends a message to or from this host. Returns false if the host is unreachable.
    pub(crate) fn send(
        &self,
        now: u64,
        rng: &mut SimRng,
        mail: &mut Vec<(u64, Packet)>,
        message: Packet,
    ) -> bool {
        let is_up = now >= self.cut_until && now >= self.off_until && self.host.is_some();
        if is_up {
            mail.push((now + rng.span(100, 5_000), message));
        }
        is_up
    }

    pub(crate) fn receive_lease(&mut self, incarnation: u32, sent: Duration) {
        if incarnation == self.incarnation && self.now >= self.cut_until {
            self.received.push(Received::Lease(sent));
        }
    }

    pub(crate) fn receive_desired(&mut self, incarnation: u32, set: DesiredSet) {
        if incarnation == self.incarnation && self.now >= self.cut_until {
            self.received.push(Received::Desired(set));
        }
    }

    pub(crate) fn step(
        &mut self,
        at: usize,
        now: u64,
        newest: usize,
        rng: &mut SimRng,
        mail: &mut Vec<(u64, Packet)>,
    ) {
        if self.now < self.cut_until && now >= self.cut_until {
            self.cuts += 1;
        }
        self.now = now;
        if now < self.off_until {
            self.booted_at = now;
            // A host loses its HA lease when it reboots.
            self.lease_start = None;
            self.guarded.values_mut().for_each(|since| *since = None);
            return;
        }
        self.libvirt();
        self.fence(rng);
        if now < self.dead_until || now < self.frozen_until {
            return;
        }
        let clock = self.clock();
        if self.host.is_none() {
            let mut host = HostReconciler::new(clock, self.disk.clone());
            if let Some(lease_start) = self.lease_start {
                host.handle_lease(clock, lease_start);
            }
            self.host = Some(host);
            self.reported = None;
        }
        // The agent learns of a leader change after a random delay.
        if self.leader != newest && rng.one_in(20) {
            self.leader = newest;
        }
        self.agent(clock);
        self.act(rng);
        self.send_updates(at, clock, rng, mail);
    }

    fn clock(&self) -> Duration {
        self.clock.after(self.now - self.booted_at)
    }

    /// Completes the libvirt calls that are due.
    fn libvirt(&mut self) {
        let now = self.now;
        let calls = std::mem::take(&mut self.calls);
        let (due, later): (Vec<_>, Vec<_>) = calls.into_iter().partition(|call| call.0 <= now);
        self.calls = later;
        for (_, incarnation, vm, task) in due {
            match task {
                VmTask::Prepare(_) | VmTask::Shutdown => {}
                VmTask::Define(_) => {
                    self.domains.entry(vm).or_insert(DomainState::Off);
                }
                VmTask::Start => drop(self.domains.insert(vm, DomainState::On)),
                VmTask::Destroy => drop(self.domains.insert(vm, DomainState::Off)),
                VmTask::Remove(_) => drop(self.domains.remove(&vm)),
                other => unreachable!("unexpected task {other:?}"),
            }
            if incarnation == self.incarnation {
                self.ended.push((vm, TaskOutcome::Done));
            }
        }
    }

    /// Simulates the fencer process, which checks about every 200 ms for HA VMs whose lease is
    /// about to expire and kills them.
    fn fence(&mut self, rng: &mut SimRng) {
        let (clock, lease_start) = (self.clock(), self.lease_start);
        if !rng.one_in(200 / STEP) {
            return;
        }
        let is_over = |since: &Option<Duration>| {
            lease_start.max(*since).is_none_or(|begin| begin + (TTL - KILL_MARGIN) <= clock)
        };
        for (vm, state) in &mut self.domains {
            if self.guarded.get(vm).is_some_and(is_over) && *state == DomainState::On {
                *state = DomainState::Off;
                if let Some(host) = &mut self.host {
                    host.handle_domain_event(Duration::ZERO, *vm);
                }
            }
        }
    }

    /// Passes received messages and the results of finished I/O to the agent's state machine.
    fn agent(&mut self, clock: Duration) {
        let Some(host) = &mut self.host else { return };
        for received in self.received.drain(..) {
            match received {
                Received::Lease(sent) => {
                    self.lease_start = self.lease_start.max(Some(sent));
                    host.handle_lease(clock, sent);
                }
                Received::Desired(set) => drop(host.handle_desired(clock, set)),
            }
        }
        for (vm, outcome) in self.ended.drain(..) {
            host.handle_task_done(clock, vm, outcome);
        }
        if let Some((_, change)) = self.writing.take_if(|(at, _)| *at <= self.now) {
            self.disk.apply(&change);
            host.handle_persisted(clock);
            self.guarded = host.protected().map(|(vm, since)| (vm.id, since)).collect();
        }
        if self.polling.take_if(|at| *at <= self.now).is_some() {
            let domain = |(id, state): (&VmId, &DomainState)| DomainInfo::new(*id, *state);
            let list: Vec<DomainInfo> = self.domains.iter().map(domain).collect();
            host.handle_observed(clock, &list);
        }
        if host.poll_timeout().is_some_and(|at| at <= clock) {
            host.handle_timeout(clock);
        }
    }

    fn act(&mut self, rng: &mut SimRng) {
        let Some(host) = &mut self.host else { return };
        while let Some(action) = host.poll_action() {
            match action {
                HostAction::WriteJournal(change) => {
                    self.writing = Some((self.now + rng.below(200), change));
                }
                HostAction::Observe => self.polling = Some(self.now + rng.below(300)),
                HostAction::Abandon { .. } => {}
                HostAction::Perform { vm, task } => {
                    // Limit a simulated VM start to 3.5 s. A slower start could finish after the
                    // host's HA lease has expired. The VM would then run without a lease until the
                    // next periodic fencing check kills it.
                    let longest = if task == VmTask::Start { 3_500 } else { 20_000 };
                    self.calls.push((
                        self.now + rng.span(800, longest),
                        self.incarnation,
                        vm,
                        task,
                    ));
                }
            }
        }
    }

    fn send_updates(
        &mut self,
        at: usize,
        clock: Duration,
        rng: &mut SimRng,
        mail: &mut Vec<(u64, Packet)>,
    ) {
        let Some(host) = &self.host else { return };
        let (to, from, incarnation) = (self.leader, at, self.incarnation);
        if self.now >= self.next_beat {
            self.next_beat = self.now + 1_000;
            let heartbeat = Heartbeat {
                sent: Millis::from(clock),
                generation: host.generation(),
                hypervisor: HypervisorHealth::Ready,
                summary: HostSummary::default(),
            };
            self.send(self.now, rng, mail, Packet::Heartbeat { to, from, incarnation, heartbeat });
        }
        let version = (self.leader, self.session(), host.report_version());
        if self.reported != Some(version)
            && let Some(report) = host.report()
            && self.send(self.now, rng, mail, Packet::Report { to, from, report })
        {
            self.reported = Some(version);
        }
    }
}
