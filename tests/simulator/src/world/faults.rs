//! Faults: how they begin, what they do to the network, and how they end.

use std::time::Duration;

use novacron_protocol::version::{CLUSTER_VERSION, SUPPORTED, Version};

use super::{Event, World};
use crate::checks::Violation;
use crate::disk::Leftover;
use crate::faults::{Kind, Whom};
use crate::network::Weather;

impl World {
    pub(super) fn begin_fault(&mut self, number: usize) -> Result<(), Violation> {
        let fault = self.case.faults[number];
        let struck = self.struck(fault.kind);
        self.active.push((number, struck));
        self.story.tell(self.now, || format!("fault {fault} (member {})", struck + 1));
        self.set_weather();
        let now = self.now;
        let member = &mut self.members[struck];
        match fault.kind {
            Kind::Crash(_, leftover) => self.crash(struck, leftover),
            Kind::CrashInWrite { changes, .. } => member.disk.die_after(changes),
            Kind::Blackout(leftover) => {
                for place in 0..self.members.len() {
                    self.crash(place, leftover);
                }
            }
            Kind::Pause(_) => member.paused_until = member.paused_until.max(fault.until),
            Kind::FullDisk(_) => member.disk.set_full(true),
            Kind::ClockRate { permille, .. } => member.clock.set_rate(now, permille),
            Kind::WallClock { ahead_s, .. } => member.clock.set_wall(ahead_s * 1000),
            Kind::OlderRelease(_) => member.speaks = Version(CLUSTER_VERSION.0 - 1),
            Kind::AgentStops { host } => self.stop_agent(host),
            Kind::HostFalls { host } => {
                self.machines[host].fall();
                self.stop_agent(host);
                self.see_vms(host)?;
            }
            Kind::HostLost { host } => {
                self.machines[host].lose();
                self.stop_agent(host);
                self.see_vms(host)?;
            }
            Kind::HypervisorAway { host } => self.machines[host].hypervisor.set_away(true),
            _ => {}
        }
        Ok(())
    }

    pub(super) fn end_fault(&mut self, number: usize) -> Result<(), Violation> {
        let Some(at) = self.active.iter().position(|(active, _)| *active == number) else {
            return Ok(());
        };
        let (_, struck) = self.active.remove(at);
        let fault = self.case.faults[number];
        if matches!(fault.kind, Kind::HostLost { .. }) {
            return Ok(());
        }
        self.story.tell(self.now, || format!("fault {} is over", fault.number));
        self.set_weather();
        let now = self.now;
        let member = &mut self.members[struck];
        match fault.kind {
            Kind::Crash(..) => self.agenda.plan(now, Event::Start(struck)),
            Kind::CrashInWrite { .. } if member.disk.is_dead() => {
                self.crash(struck, Leftover::Some);
                self.agenda.plan(now, Event::Start(struck));
            }
            Kind::CrashInWrite { .. } => {
                member.disk.spare();
                self.agenda.plan(now, Event::Start(struck));
            }
            Kind::Blackout(_) => {
                for place in 0..self.members.len() {
                    let at = now + self.dice.duration(Duration::ZERO..Duration::from_secs(1));
                    self.agenda.plan(at, Event::Start(place));
                }
            }
            Kind::FullDisk(_) => member.disk.set_full(false),
            Kind::ClockRate { .. } => member.clock.set_rate(now, 1000),
            Kind::WallClock { .. } => member.clock.set_wall(0),
            Kind::OlderRelease(_) => {
                member.speaks = SUPPORTED.newest;
                if member.life.is_some() && !member.disk.is_dead() {
                    self.end_life(struck);
                    self.agenda.plan(now, Event::Start(struck));
                }
            }
            Kind::AgentStops { host } | Kind::HostFalls { host } => {
                self.agenda.plan(now, Event::StartAgent(host));
            }
            Kind::HypervisorAway { host } => self.machines[host].hypervisor.set_away(false),
            _ => {}
        }
        Ok(())
    }

    /// Whom a fault strikes; some strike nobody in particular.
    fn struck(&self, kind: Kind) -> usize {
        let kind = match kind {
            Kind::LeaderLostLast => Kind::CutOff(Whom::Leader),
            kind => kind,
        };
        let (Kind::CutOff(whom)
        | Kind::Unheard(whom)
        | Kind::Deaf(whom)
        | Kind::Crash(whom, _)
        | Kind::CrashInWrite { whom, .. }
        | Kind::Pause(whom)
        | Kind::SlowDisk { whom, .. }
        | Kind::FullDisk(whom)
        | Kind::OlderRelease(whom)
        | Kind::ClockRate { whom, .. }
        | Kind::WallClock { whom, .. }
        | Kind::HostApartFrom { whom, .. }
        | Kind::LateToHosts { whom, .. }) = kind
        else {
            return 0;
        };
        let leads = |status: novacron_controlplane::cluster::Status| status.leads();
        match whom {
            Whom::Member(place) => place,
            Whom::Leader => self
                .members
                .iter()
                .position(|member| member.status().is_some_and(leads))
                .unwrap_or(0),
        }
    }

    fn set_weather(&mut self) {
        let mut weather = Weather::default();
        for (number, struck) in &self.active {
            match self.case.faults[*number].kind {
                Kind::CutOff(_) | Kind::LeaderLostLast => {
                    weather.unheard.push(*struck);
                    weather.deaf.push(*struck);
                }
                Kind::Unheard(_) => weather.unheard.push(*struck),
                Kind::Deaf(_) => weather.deaf.push(*struck),
                Kind::Lossy { permille } => {
                    weather.lost_permille = weather.lost_permille.max(permille);
                }
                Kind::Doubled { permille } => {
                    weather.doubled_permille = weather.doubled_permille.max(permille);
                }
                Kind::HostApart { host } => weather.apart.push((host, None)),
                Kind::HostApartFrom { host, .. } => weather.apart.push((host, Some(*struck))),
                Kind::LateToHosts { ms, .. } => {
                    weather.late_to_hosts.push((*struck, Duration::from_millis(ms)));
                }
                Kind::Late { ms } => weather.late = weather.late.max(Duration::from_millis(ms)),
                _ => {}
            }
        }
        self.network.set_weather(weather);
    }
}
