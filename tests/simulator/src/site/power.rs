//! The BMCs and the UPS of a site, and the agent's tasks that read them.

use std::time::Duration;

use novacron_agent_core::ups::UpsReading;
use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::HostCommand;
use novacron_controlplane_core::resources::host::HostBmc;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::power::{BmcProtocol, BmcSettings, UpsSettings};
use novacron_protocol::{HostId, Millis};

use super::SiteWorld;
use crate::bootstrap::host_id;
use crate::checks::Violation;
use crate::env::faults::FaultKind;
use crate::env::faults::site::SiteFault;

/// Pause between an agent's questions to a BMC, and between its readings of the UPS.
const INTERVAL: Duration = Duration::from_secs(3);
const BMC_TIMEOUT: Duration = Duration::from_secs(15);
/// Time from the start of a shutdown until the battery is empty.
const BATTERY: Duration = Duration::from_secs(20);

/// One host's dealings with the BMCs and the UPS. Times are simulation times.
#[derive(Debug, Default)]
pub(super) struct PowerWatch {
    question: Option<BmcQuestion>,
    ask_at: Duration,
    /// Whether the last answer was late or lost. The next one then is not, which bounds a takeover.
    was_unreliable: bool,
    read_ups_at: Duration,
    battery_ends_at: Option<Duration>,
    /// Whether the host has shut down on battery, and the power has not returned.
    pub(super) is_halted: bool,
}

#[derive(Debug, Clone, Copy)]
struct BmcQuestion {
    /// The start count of the agent that asks.
    incarnation: u32,
    peer: HostId,
    /// The time of the question, on the agent's clock.
    asked_at: Duration,
    /// The one instant for which the answer is true. `None` once it has passed, or if the answer is lost.
    read_at: Option<Duration>,
    ends_at: Duration,
    is_off: bool,
}

pub(super) fn ups() -> UpsSettings {
    UpsSettings {
        name: "ups".parse().expect("the name is valid"),
        address: "10.0.2.100:3493".parse().expect("the address is valid"),
        delay: Millis(5_000),
    }
}

/// Returns the command that gives host `node` a BMC.
pub(super) fn set_bmc(node: usize) -> Command {
    let settings = BmcSettings {
        protocol: BmcProtocol::Ipmi,
        address: format!("10.0.2.{}:623", node + 1).parse().expect("the address is valid"),
        user: "admin".to_owned(),
        system: None,
        insecure: false,
        cipher_suite: None,
        power_off_when_empty: false,
    };
    let bmc = HostBmc { settings, password: Sealed { key: 1, bytes: vec![1] } };
    HostCommand::SetBmc { host: host_id(0, node), bmc: Some(Box::new(bmc)) }.into()
}

impl SiteWorld {
    pub(super) fn step_power(&mut self, node: usize) -> Result<(), Violation> {
        if !self.case.has_bmcs_and_ups() {
            return Ok(());
        }
        self.watch_ups(node)?;
        match self.hosts[node].power.question.take() {
            Some(question) => self.await_bmc(node, question),
            None => {
                self.ask_bmc(node);
                Ok(())
            }
        }
    }

    fn ask_bmc(&mut self, node: usize) {
        if self.now < self.hosts[node].power.ask_at || self.is_hanging(node) {
            return;
        }
        let host = &mut self.hosts[node];
        host.power.ask_at = self.now + INTERVAL;
        let asked_at = host.clock.read(self.now);
        let wanted = host.machine.core().and_then(|core| core.bmcs_to_ask(asked_at).pop());
        let Some((peer, _)) = wanted else { return };
        let is_unreliable = !host.power.was_unreliable && self.rng.chance(600);
        host.power.was_unreliable = is_unreliable;
        let longest = if is_unreliable { BMC_TIMEOUT } else { Duration::from_secs(1) };
        let ends_at = self.now + self.rng.duration(Duration::ZERO..longest);
        let is_lost = is_unreliable && self.rng.chance(300);
        let read_at = (!is_lost).then_some(self.rng.duration(self.now..ends_at));
        let incarnation = host.machine.incarnation;
        host.power.question =
            Some(BmcQuestion { incarnation, peer, asked_at, read_at, ends_at, is_off: false });
    }

    fn await_bmc(&mut self, node: usize, mut question: BmcQuestion) -> Result<(), Violation> {
        if question.read_at.take_if(|at| *at <= self.now).is_some() {
            let peer = self.node_of(question.peer);
            // A BMC has its own network port, so only a partition of a whole machine cuts it off.
            let is_cut = |host: usize| self.active.contains(&FaultKind::HostPartition { host });
            let is_off = self.hosts[peer].power.is_halted
                || self.active.contains(&FaultKind::HostPowerCut { host: peer });
            question.is_off = is_off && !is_cut(node) && !is_cut(peer);
        }
        if self.now < question.ends_at || self.is_hanging(node) {
            self.hosts[node].power.question = Some(question);
            return Ok(());
        }
        let host = &mut self.hosts[node];
        host.power.ask_at = self.now + INTERVAL;
        let now = host.clock.read(self.now);
        if question.is_off
            && host.machine.incarnation == question.incarnation
            && let Some((core, _)) = host.machine.parts()
        {
            let taken = core.handle_peer_off(now, question.peer, question.asked_at);
            self.trace_log
                .record(self.now, || format!("h{}: the BMC says off; takes {taken:?}", node + 1));
        }
        self.turn(node)
    }

    fn watch_ups(&mut self, node: usize) -> Result<(), Violation> {
        let is_on_battery = self.active.contains(&FaultKind::Site(SiteFault::OnBattery));
        let is_hanging = self.is_hanging(node);
        let host = &mut self.hosts[node];
        let now = host.clock.read(self.now);
        let mut must_halt = host.power.battery_ends_at.is_some_and(|at| at <= self.now);
        host.power.is_halted &= is_on_battery;
        match host.machine.parts().filter(|_| !is_hanging) {
            Some((core, _)) if core.is_shutting_down() => {
                let remaining = core.advance_shutdown(now);
                if remaining == 0 {
                    core.begin_stop(false);
                }
                must_halt |= remaining == 0 && core.is_ready_to_stop(now);
            }
            Some((core, _)) if host.power.read_ups_at <= self.now => {
                host.power.read_ups_at = self.now + INTERVAL;
                let reading =
                    if is_on_battery { UpsReading::OnBattery } else { UpsReading::OnLine };
                if core.handle_ups(now, reading) {
                    host.power.battery_ends_at.get_or_insert(self.now + BATTERY);
                }
            }
            _ if must_halt => {}
            _ => return Ok(()),
        }
        if must_halt {
            host.machine.cut_power();
            (host.session, host.exits_at) = (None, None);
            (host.power.battery_ends_at, host.power.is_halted) = (None, true);
            self.trace_log.record(self.now, || format!("h{}: powers off", node + 1));
        }
        self.turn(node)
    }
}
