//! Random faults of the soak test.
//!
//! The first member and the first agent are suspended instead of killed, because a restart would
//! hide their leaks of memory and file descriptors.

use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Context, Result};
use rand::RngExt;
use rand::rngs::StdRng;
use rustix::process::Signal;

use crate::chaos::Victim;
use crate::lab::process::Daemon;
use crate::lab::{Lab, Plan};

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    target: FaultTarget,
    delay: Duration,
    duration: Duration,
}

#[derive(Debug, Clone, Copy)]
enum FaultTarget {
    Process(Victim),
    /// The link of the host with this number.
    Link(u8),
}

impl Fault {
    pub(super) fn draw(rng: &mut StdRng, plan: &Plan) -> Self {
        let host = rng.random_range(0..plan.hosts);
        let target = match rng.random_range(0..8) {
            0 | 1 => FaultTarget::Process(Victim::Leader),
            2 => FaultTarget::Process(Victim::Follower),
            3 | 4 => FaultTarget::Process(Victim::Agent(host.into())),
            5 => FaultTarget::Process(Victim::Libvirtd(host.into())),
            _ => FaultTarget::Link(host + 1),
        };
        let is_long = match target {
            FaultTarget::Link(_) => rng.random_ratio(2, 3),
            FaultTarget::Process(_) => rng.random_ratio(1, 6),
        };
        let duration = if is_long { LONG_OUTAGE } else { SHORT_OUTAGE_MAX.mul_f64(rng.random()) };
        Self { target, delay: DELAY_MAX.mul_f64(rng.random()), duration }
    }

    /// Waits for the fault's delay, injects it, and repairs it after its duration.
    pub(super) fn inject(self, lab: &mut Lab) -> Result<()> {
        let leader = lab.fleet().leader()?;
        thread::sleep(self.delay);
        match self.target {
            FaultTarget::Process(victim @ (Victim::Leader | Victim::Follower)) => {
                let mut members = lab.members.iter_mut().rev();
                let found = members.find(|it| (it.name() == leader) == (victim == Victim::Leader));
                let member = found.context("the leader is not a lab member")?;
                self.interrupt(&mut member.daemon, member.number)
            }
            FaultTarget::Process(Victim::Agent(at)) => {
                let host = &mut lab.hosts[at];
                self.interrupt(&mut host.agent, host.number)
            }
            FaultTarget::Process(Victim::Libvirtd(at)) => {
                lab.hosts[at].libvirtd.as_mut().context("libvirtd is not running")?.kill()?;
                thread::sleep(self.duration);
                lab.hosts[at].start_libvirtd()
            }
            FaultTarget::Link(host) => {
                lab.network.cut(host)?;
                thread::sleep(self.duration);
                lab.network.heal(host)
            }
        }
    }

    fn interrupt(self, daemon: &mut Daemon, number: u8) -> Result<()> {
        daemon.expect_running()?;
        if number == UNINTERRUPTED {
            daemon.signal(Signal::STOP)?;
            thread::sleep(self.duration);
            return daemon.signal(Signal::CONT);
        }
        daemon.kill()?;
        thread::sleep(self.duration);
        daemon.start()
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.target {
            FaultTarget::Process(Victim::Leader) => write!(f, "the leader"),
            FaultTarget::Process(Victim::Follower) => write!(f, "a follower"),
            FaultTarget::Process(Victim::Agent(at)) => write!(f, "the agent of h{}", at + 1),
            FaultTarget::Process(Victim::Libvirtd(at)) => write!(f, "libvirtd of h{}", at + 1),
            FaultTarget::Link(host) => write!(f, "the link of h{host}"),
        }?;
        write!(f, " fails after {:.1?} for {:.1?}", self.delay, self.duration)
    }
}

/// Number of the member and the host whose daemons are never killed.
pub(super) const UNINTERRUPTED: u8 = 1;
const DELAY_MAX: Duration = Duration::from_secs(5);
const SHORT_OUTAGE_MAX: Duration = Duration::from_secs(8);
/// Longer than a host's lease, so that its VMs fail over.
const LONG_OUTAGE: Duration = Duration::from_secs(35);
