//! Applies the faults of the site scenario.

use std::time::Duration;

use novacron_protocol::site::register::TakeoverCause;

use super::SiteWorld;
use crate::bootstrap;
use crate::checks::Violation;
use crate::env::clock::Clock;
use crate::env::faults::FaultKind;
use crate::env::faults::site::SiteFault;
use crate::env::network::NetworkConditions;

/// The time that a stopping agent waits for its site.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

impl SiteWorld {
    pub(super) fn begin_fault(&mut self, index: usize) -> Result<(), Violation> {
        let fault = self.case.faults[index];
        self.trace_log.record(self.now, || format!("fault {fault}"));
        self.summary.partitions += u64::from(fault.kind.is_partition());
        self.availability.handle_fault(self.now, fault.kind);
        self.active.push(fault.kind);
        self.set_conditions();
        match fault.kind {
            FaultKind::AgentStops { host } => self.hosts[host].machine.stop(),
            FaultKind::HostPowerCut { host } => self.hosts[host].machine.cut_power(),
            FaultKind::HostReinstalled { host } => {
                self.hosts[host].machine.erase();
                self.hosts[host].must_rejoin = true;
            }
            FaultKind::Blackout(_) | FaultKind::Site(SiteFault::LeaderChanges) => {
                self.stop_leader();
            }
            FaultKind::ClusterRestored => {
                _ = self.control.backups.insert(index, self.control.state.clone());
            }
            FaultKind::Site(SiteFault::AgentRestarts { host }) => {
                if let Some((core, _)) = self.hosts[host].machine.parts() {
                    core.begin_stop(true);
                    self.hosts[host].exits_at.get_or_insert(self.now + STOP_TIMEOUT);
                }
            }
            FaultKind::Site(SiteFault::TakenOverByHand { host, peer }) => {
                let (now, peer) =
                    (self.hosts[host].clock.read(self.now), self.hosts[peer].machine.id);
                let taken = self.hosts[host]
                    .machine
                    .parts()
                    .map(|(core, _)| core.take_over(now, peer, TakeoverCause::Operator));
                self.trace_log.record(self.now, || format!("h{}: takes over {taken:?}", host + 1));
            }
            _ => {}
        }
        for node in 0..self.hosts.len() {
            let host = &mut self.hosts[node];
            if !host.machine.runs() {
                (host.session, host.exits_at) = (None, None);
            }
            self.turn(node)?;
        }
        Ok(())
    }

    pub(super) fn end_fault(&mut self, index: usize) -> Result<(), Violation> {
        let fault = self.case.faults[index];
        self.trace_log.record(self.now, || format!("fault {} is over", fault.number));
        let at =
            self.active.iter().position(|kind| *kind == fault.kind).expect("the fault has begun");
        self.active.remove(at);
        self.availability.handle_recovery(self.now);
        self.set_conditions();
        if let Some(backup) = self.control.backups.remove(&index) {
            self.stop_leader();
            if let Ok(state) = bootstrap::restore(backup, Clock::new().timestamp(self.now)) {
                self.control.state = state;
            }
        }
        (0..self.hosts.len()).try_for_each(|node| self.turn(node))
    }

    pub(super) fn start_or_stop_agent(&mut self, host: usize) -> Result<(), Violation> {
        let outages = [
            FaultKind::AgentStops { host },
            FaultKind::HostPowerCut { host },
            FaultKind::HostReinstalled { host },
            FaultKind::Site(SiteFault::AgentRestarts { host }),
        ];
        let (it, is_out) =
            (&mut self.hosts[host], outages.iter().any(|kind| self.active.contains(kind)));
        let now = it.clock.read(self.now);
        let is_ready = || it.machine.core().is_some_and(|core| core.is_ready_to_stop(now));
        if it.exits_at.is_some_and(|at| at <= self.now || is_ready()) {
            it.machine.stop();
            (it.session, it.exits_at) = (None, None);
        } else if it.machine.can_start() && !is_out && !it.power.is_halted && self.rng.chance(300) {
            it.machine.start(now, it.clock.timestamp(self.now));
            self.trace_log.record(self.now, || format!("h{}: the agent starts", host + 1));
            self.turn(host)?;
        }
        Ok(())
    }

    pub(super) fn is_hanging(&self, host: usize) -> bool {
        self.active.contains(&FaultKind::Site(SiteFault::AgentHangs { host }))
    }

    /// Whether messages pass from one host to another. A reinstalled host has no certificate yet.
    pub(super) fn is_open(&self, from: usize, to: usize) -> bool {
        let is_cut = |host: usize| {
            self.hosts[host].must_rejoin || self.active.contains(&FaultKind::HostPartition { host })
        };
        !is_cut(from)
            && !is_cut(to)
            && !self.active.contains(&FaultKind::Site(SiteFault::LinkCut { from, to }))
    }

    pub(super) fn has_uplink(&self, node: usize) -> bool {
        !self.active.iter().any(|fault| match *fault {
            FaultKind::Site(SiteFault::UplinkCut { host }) => host.is_none_or(|host| host == node),
            FaultKind::HostPartition { host } => host == node,
            fault => matches!(fault, FaultKind::Blackout(_)),
        })
    }

    fn set_conditions(&mut self) {
        let mut conditions = NetworkConditions::default();
        for fault in &self.active {
            match *fault {
                FaultKind::Lossy { permille } => conditions.lost_permille = permille,
                FaultKind::Duplicated { permille } => conditions.doubled_permille = permille,
                FaultKind::Late { ms } => conditions.late = Duration::from_millis(ms),
                _ => {}
            }
        }
        self.lan.set_conditions(conditions);
    }
}
