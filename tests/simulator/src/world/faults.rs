//! Event handlers that start and end faults.

use std::time::Duration;

use novacron_protocol::version::SUPPORTED;

use super::{Event, World};
use crate::checks::Violation;
use crate::env::disk::SurvivingWrites;
use crate::env::faults::{FaultKind, FaultTarget};
use crate::env::network::NetworkConditions;
use crate::env::release;

impl World {
    pub(super) fn begin_fault(&mut self, number: usize) -> Result<(), Violation> {
        let fault = self.case.faults[number];
        let affected = self.affected(fault.kind);
        self.active.push((number, affected));
        self.trace_log.record(self.now, || format!("fault {fault} (member {})", affected + 1));
        self.set_conditions();
        let now = self.now;
        let member = &mut self.members[affected];
        match fault.kind {
            FaultKind::Crash(_, leftover) => self.crash(affected, leftover),
            FaultKind::CrashInWrite { changes, .. } => member.disk.die_after(changes),
            FaultKind::Blackout(leftover) => {
                for place in 0..self.members.len() {
                    self.crash(place, leftover);
                }
            }
            FaultKind::Pause(_) => member.paused_until = member.paused_until.max(fault.until),
            FaultKind::FullDisk(_) => member.disk.set_full(true),
            FaultKind::ClockRate { permille, .. } => member.clock.set_rate(now, permille),
            FaultKind::WallClock { ahead_s, .. } => member.clock.set_wall(ahead_s * 1000),
            FaultKind::OlderRelease(_) => member.version = release::PREVIOUS,
            FaultKind::AgentStops { host } => self.stop_agent(host),
            FaultKind::HostPowerCut { host } => {
                self.machines[host].cut_power();
                self.stop_agent(host);
                self.observe_vms(host)?;
            }
            FaultKind::HostLost { host } => {
                self.machines[host].lose();
                self.stop_agent(host);
                self.observe_vms(host)?;
            }
            FaultKind::HypervisorUnreachable { host } => {
                self.machines[host].hypervisor.set_unreachable(true);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn end_fault(&mut self, number: usize) -> Result<(), Violation> {
        let Some(at) = self.active.iter().position(|(active, _)| *active == number) else {
            return Ok(());
        };
        let (_, affected) = self.active.remove(at);
        let fault = self.case.faults[number];
        if matches!(fault.kind, FaultKind::HostLost { .. }) {
            return Ok(());
        }
        self.trace_log.record(self.now, || format!("fault {} is over", fault.number));
        self.set_conditions();
        let now = self.now;
        let member = &mut self.members[affected];
        match fault.kind {
            FaultKind::Crash(..) => self.queue.schedule(now, Event::Start(affected)),
            FaultKind::CrashInWrite { .. } if member.disk.is_dead() => {
                self.crash(affected, SurvivingWrites::Some);
                self.queue.schedule(now, Event::Start(affected));
            }
            FaultKind::CrashInWrite { .. } => {
                member.disk.cancel_power_cut();
                self.queue.schedule(now, Event::Start(affected));
            }
            FaultKind::Blackout(_) => {
                for place in 0..self.members.len() {
                    let at = now + self.rng.duration(Duration::ZERO..Duration::from_secs(1));
                    self.queue.schedule(at, Event::Start(place));
                }
            }
            FaultKind::FullDisk(_) => member.disk.set_full(false),
            FaultKind::HostFrozen { host } => self.turn_agent(host)?,
            FaultKind::ClockRate { .. } => member.clock.set_rate(now, 1000),
            FaultKind::WallClock { .. } => member.clock.set_wall(0),
            FaultKind::OlderRelease(_) => {
                member.version = SUPPORTED.newest;
                if member.process.is_some() && !member.disk.is_dead() {
                    self.kill_process(affected);
                    self.queue.schedule(now, Event::Start(affected));
                }
            }
            FaultKind::AgentStops { host } | FaultKind::HostPowerCut { host } => {
                self.queue.schedule(now, Event::StartAgent(host));
            }
            FaultKind::HypervisorUnreachable { host } => {
                self.machines[host].hypervisor.set_unreachable(false);
            }
            _ => {}
        }
        Ok(())
    }

    /// Returns when `host` wakes, if it is frozen.
    pub(super) fn frozen_until(&self, host: usize) -> Option<Duration> {
        let active = self.active.iter().map(|(number, _)| self.case.faults[*number]);
        let freezes = active.filter(|fault| fault.kind == FaultKind::HostFrozen { host });
        freezes.map(|fault| fault.until).max().filter(|until| *until > self.now)
    }

    /// The member that a fault affects, or 0 if it targets no single member.
    fn affected(&self, kind: FaultKind) -> usize {
        let kind = match kind {
            FaultKind::FinalLeaderPartition => FaultKind::Partition(FaultTarget::Leader),
            kind => kind,
        };
        let (FaultKind::Partition(target)
        | FaultKind::OutboundLoss(target)
        | FaultKind::InboundLoss(target)
        | FaultKind::Crash(target, _)
        | FaultKind::CrashInWrite { target, .. }
        | FaultKind::Pause(target)
        | FaultKind::SlowDisk { target, .. }
        | FaultKind::FullDisk(target)
        | FaultKind::OlderRelease(target)
        | FaultKind::ClockRate { target, .. }
        | FaultKind::WallClock { target, .. }
        | FaultKind::HostPartitionFrom { target, .. }
        | FaultKind::LateToHosts { target, .. }) = kind
        else {
            return 0;
        };
        let leads = |status: novacron_controlplane::cluster::RaftStatus| status.is_leader();
        match target {
            FaultTarget::Member(place) => place,
            FaultTarget::Leader => self
                .members
                .iter()
                .position(|member| member.status().is_some_and(leads))
                .unwrap_or(0),
        }
    }

    fn set_conditions(&mut self) {
        let mut conditions = NetworkConditions::default();
        for (number, affected) in &self.active {
            match self.case.faults[*number].kind {
                FaultKind::Partition(_) | FaultKind::FinalLeaderPartition => {
                    conditions.outbound_blocked.push(*affected);
                    conditions.inbound_blocked.push(*affected);
                }
                FaultKind::OutboundLoss(_) => conditions.outbound_blocked.push(*affected),
                FaultKind::InboundLoss(_) => conditions.inbound_blocked.push(*affected),
                FaultKind::Lossy { permille } => {
                    conditions.lost_permille = conditions.lost_permille.max(permille);
                }
                FaultKind::Duplicated { permille } => {
                    conditions.doubled_permille = conditions.doubled_permille.max(permille);
                }
                FaultKind::HostPartition { host } | FaultKind::HostFrozen { host } => {
                    conditions.partitioned_hosts.push((host, None));
                }
                FaultKind::HostPartitionFrom { host, .. } => {
                    conditions.partitioned_hosts.push((host, Some(*affected)));
                }
                FaultKind::LateToHosts { ms, .. } => {
                    conditions.late_to_hosts.push((*affected, Duration::from_millis(ms)));
                }
                FaultKind::Late { ms } => {
                    conditions.late = conditions.late.max(Duration::from_millis(ms));
                }
                _ => {}
            }
        }
        self.network.set_conditions(conditions);
    }
}
