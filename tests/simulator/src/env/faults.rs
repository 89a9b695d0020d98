//! Plans the faults of a simulation run. All faults are generated from the seed in advance, so that
//! a failing run can be minimized by omitting some without changing the others.

pub mod site;

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::env::disk::SurvivingWrites;
use crate::env::rng::SimRng;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// Index of this fault in the list of faults generated from the random seed.
    pub number: usize,
    pub at: Duration,
    pub until: Duration,
    pub kind: FaultKind,
}

/// The member that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTarget {
    Member(usize),
    /// The member that is leader when the fault starts.
    Leader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// A member is partitioned from the other members, but not from clients.
    Partition(FaultTarget),
    /// Messages from a member to other members are dropped.
    OutboundLoss(FaultTarget),
    /// The target member receives no messages from other members, but can still send.
    InboundLoss(FaultTarget),
    Lossy {
        permille: u64,
    },
    Duplicated {
        permille: u64,
    },
    /// Each message is delayed by up to `ms`, which reorders them.
    Late {
        ms: u64,
    },
    /// The leader is partitioned just before the clients stop sending requests at the end of the
    /// run. This tests that the new leader finishes open operations on its own.
    FinalLeaderPartition,
    /// A member loses power.
    Crash(FaultTarget, SurvivingWrites),
    /// A member loses power in the middle of a write.
    CrashInWrite {
        target: FaultTarget,
        changes: u64,
    },
    /// All members lose power.
    Blackout(SurvivingWrites),
    /// A member's process is suspended and later resumed.
    Pause(FaultTarget),
    SlowDisk {
        target: FaultTarget,
        ms: u64,
    },
    FullDisk(FaultTarget),
    /// A member's clock runs at `permille` thousandths of the true rate.
    ClockRate {
        target: FaultTarget,
        permille: u32,
    },
    /// A member's wall clock is `ahead_s` seconds ahead of the true time, or behind if negative.
    WallClock {
        target: FaultTarget,
        ahead_s: i64,
    },
    /// A member runs the previous software release from the start of the simulation. It is upgraded
    /// at the time `Fault::until`.
    OlderRelease(FaultTarget),
    /// A host is partitioned from all members.
    HostPartition {
        host: usize,
    },
    /// A host is partitioned from a single member.
    HostPartitionFrom {
        host: usize,
        target: FaultTarget,
    },
    /// Messages from a member to hosts are delayed by `ms` milliseconds, so they may arrive after
    /// the leader has changed.
    LateToHosts {
        target: FaultTarget,
        ms: u64,
    },
    /// An agent's process stops while its VMs keep running.
    AgentStops {
        host: usize,
    },
    /// A host loses power, which stops its agent and all its VMs.
    HostPowerCut {
        host: usize,
    },
    /// The hypervisor of a host does not answer.
    HypervisorUnreachable {
        host: usize,
    },
    /// A host does nothing, and later continues where it was.
    HostFrozen {
        host: usize,
    },
    /// A host loses power permanently.
    HostLost {
        host: usize,
    },
    /// A host loses all its files, and joins again when the fault ends.
    HostReinstalled {
        host: usize,
    },
    /// Like [`Self::WallClock`], for a host.
    HostClock {
        host: usize,
        ahead_s: i64,
    },
    /// The control plane is backed up, and that backup is restored when the fault ends.
    ClusterRestored,
    Site(site::SiteFault),
}

impl FaultKind {
    /// Whether the fault is a network partition.
    pub fn is_partition(self) -> bool {
        matches!(
            self,
            Self::Partition(_)
                | Self::OutboundLoss(_)
                | Self::InboundLoss(_)
                | Self::FinalLeaderPartition
                | Self::HostPartition { .. }
                | Self::HostPartitionFrom { .. }
                | Self::Site(site::SiteFault::LinkCut { .. } | site::SiteFault::UplinkCut { .. })
        )
    }
}

/// Number of fault kinds that [`draw`] generates.
const KINDS: u64 = 20;
/// Range of durations for long host outages. Most are long enough for the host's lease to expire.
const LONG: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(180);
/// Permanent host failures and member upgrades happen at most this long after the simulation
/// starts. If they came later, short runs would miss them.
const ONCE_WITHIN: Duration = Duration::from_secs(300);

/// Generates random faults for the time range `span`. The kinds and frequency of faults vary by
/// seed: infrequent faults let slow operations finish, and frequent faults overlap each other.
pub fn plan(rng: &mut SimRng, span: Range<Duration>, members: usize, hosts: usize) -> Vec<Fault> {
    let sorts: Vec<u64> = (0..KINDS).filter(|_| rng.chance(400)).collect();
    let pace = [2, 6, 20, 60][rng.index(4)];
    let mut faults = Vec::new();
    let mut at = span.start;
    while !sorts.is_empty() {
        at += rng.duration(Duration::from_millis(50)..Duration::from_secs(2 * pace));
        if at >= span.end {
            break;
        }
        let mut lasts = match rng.below(3) {
            0 => rng.duration(Duration::from_millis(5)..Duration::from_millis(500)),
            1 => rng.duration(Duration::from_millis(500)..Duration::from_secs(5)),
            _ => rng.duration(Duration::from_secs(5)..Duration::from_secs(30)),
        };
        let sort = sorts[rng.index(sorts.len())];
        let kind = draw(rng, sort, members, hosts);
        if kind.affects_host() && rng.chance(400) {
            lasts = rng.duration(LONG);
        }
        faults.push(Fault { number: faults.len(), at, until: (at + lasts).min(span.end), kind });
    }
    if rng.chance(500) {
        let (at, kind) = (rng.duration(span.start..ONCE_WITHIN), FaultKind::HostLost { host: 0 });
        faults.push(Fault { number: faults.len(), at, until: span.end, kind });
    }
    if rng.chance(500) {
        let (at, until, kind) = (span.end, span.end, FaultKind::FinalLeaderPartition);
        faults.push(Fault { number: faults.len(), at, until, kind });
    }
    if rng.chance(300) {
        for member in 0..members {
            let (at, until) = (Duration::ZERO, rng.duration(span.start..ONCE_WITHIN));
            let kind = FaultKind::OlderRelease(FaultTarget::Member(member));
            faults.push(Fault { number: faults.len(), at, until, kind });
        }
    }
    faults
}

/// Like [`plan`], for the data scenario.
pub fn plan_for_data(rng: &mut SimRng, span: Range<Duration>, hosts: usize) -> Vec<Fault> {
    const DAY_S: i64 = 86_400;
    let sorts: Vec<u64> = (0..9).filter(|_| rng.chance(600)).collect();
    let pace = Duration::from_secs([40, 80, 160][rng.index(3)]);
    let (mut faults, mut at) = (Vec::new(), span.start);
    while at < span.end && !sorts.is_empty() {
        at += rng.duration(Duration::ZERO..pace);
        let (host, ahead_s) = (rng.index(hosts), [-400, -2, 2, 30][rng.index(4)] * DAY_S);
        let kind = match sorts[rng.index(sorts.len())] {
            0 => FaultKind::HostPartition { host },
            1 => FaultKind::AgentStops { host },
            2 => FaultKind::HostPowerCut { host },
            3 => FaultKind::HypervisorUnreachable { host },
            4 => FaultKind::HostReinstalled { host },
            5 => FaultKind::HostClock { host, ahead_s },
            6 => FaultKind::WallClock { target: FaultTarget::Leader, ahead_s },
            7 => FaultKind::Blackout(SurvivingWrites::Everything),
            _ => FaultKind::ClusterRestored,
        };
        let is_long = kind == FaultKind::ClusterRestored || rng.chance(400);
        let lasts = rng.duration(if is_long { LONG } else { Duration::from_secs(1)..LONG.start });
        faults.push(Fault { number: faults.len(), at, until: at + lasts, kind });
    }
    faults
}

/// Adds restores of the control plane, each of which misses a failover: a host is cut off after the
/// backup, and returns with its older disks at the restore.
pub fn add_missed_failovers(
    faults: &mut Vec<Fault>,
    rng: &mut SimRng,
    span: Range<Duration>,
    hosts: usize,
) {
    let mut until = span.start;
    while until < span.end {
        let at = until + rng.duration(LONG);
        until = at + rng.duration(LONG.end / 2..LONG.end);
        let host = rng.index(hosts);
        for kind in [FaultKind::ClusterRestored, FaultKind::HostPartition { host }] {
            faults.push(Fault { number: faults.len(), at, until, kind });
        }
    }
}

fn draw(rng: &mut SimRng, sort: u64, members: usize, hosts: usize) -> FaultKind {
    let target = match rng.below(3) {
        0 => FaultTarget::Leader,
        _ => FaultTarget::Member(rng.index(members)),
    };
    let host = rng.index(hosts);
    let leftover = [
        SurvivingWrites::Nothing,
        SurvivingWrites::Everything,
        SurvivingWrites::Some,
        SurvivingWrites::Some,
    ][rng.index(4)];
    match sort {
        0 => FaultKind::Partition(target),
        1 => FaultKind::OutboundLoss(target),
        2 => FaultKind::InboundLoss(target),
        3 => FaultKind::Lossy { permille: rng.within(10..400) },
        4 => FaultKind::Duplicated { permille: rng.within(10..400) },
        5 => FaultKind::Late { ms: rng.within(5..1_000) },
        6 => FaultKind::Crash(target, leftover),
        7 => FaultKind::CrashInWrite { target, changes: rng.within(0..20) },
        8 => FaultKind::Blackout(leftover),
        9 => FaultKind::Pause(target),
        10 => FaultKind::SlowDisk { target, ms: rng.within(5..2_000) },
        11 => FaultKind::FullDisk(target),
        12 => FaultKind::ClockRate { target, permille: rng.within(800..1_250) as u32 },
        13 => FaultKind::HostPartition { host },
        14 => FaultKind::HostPartitionFrom { host, target },
        15 => FaultKind::AgentStops { host },
        16 => FaultKind::HostPowerCut { host },
        17 => FaultKind::HypervisorUnreachable { host },
        18 => FaultKind::LateToHosts { target, ms: rng.within(500..8_000) },
        _ => FaultKind::WallClock { target, ahead_s: rng.below(7_200) as i64 - 3_600 },
    }
}

impl FaultKind {
    /// Whether the fault prevents a host from receiving or applying its desired state.
    fn affects_host(self) -> bool {
        matches!(
            self,
            Self::HostPartition { .. }
                | Self::AgentStops { .. }
                | Self::HostPowerCut { .. }
                | Self::HypervisorUnreachable { .. }
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, until) = (self.at.as_secs_f64(), self.until.as_secs_f64());
        write!(f, "{}, {at:.3} to {until:.3} s: {}", self.number, self.kind)
    }
}

impl fmt::Display for FaultTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(index) => write!(f, "member {}", index + 1),
            Self::Leader => f.write_str("the leader"),
        }
    }
}

impl fmt::Display for SurvivingWrites {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "unsynced writes are lost",
            Self::Everything => "unsynced writes survive",
            Self::Some => "some unsynced writes survive",
        })
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Partition(target) => write!(f, "{target} is partitioned"),
            Self::OutboundLoss(target) => write!(f, "messages from {target} are dropped"),
            Self::InboundLoss(target) => write!(f, "messages to {target} are dropped"),
            Self::FinalLeaderPartition => {
                f.write_str("the leader is partitioned before the quiet period")
            }
            Self::Lossy { permille } => write!(f, "{permille} of 1000 messages get lost"),
            Self::Duplicated { permille } => write!(f, "{permille} of 1000 messages come twice"),
            Self::Late { ms } => write!(f, "messages are up to {ms} ms late"),
            Self::Crash(target, leftover) => write!(f, "{target} loses its power; {leftover}"),
            Self::CrashInWrite { target, changes } => {
                write!(f, "{target} loses its power in its write number {changes}")
            }
            Self::Blackout(leftover) => write!(f, "all members lose their power; {leftover}"),
            Self::Pause(target) => write!(f, "{target} is suspended"),
            Self::SlowDisk { target, ms } => write!(f, "the disk of {target} takes {ms} ms longer"),
            Self::FullDisk(target) => write!(f, "the disk of {target} is full"),
            Self::ClockRate { target, permille } => {
                write!(f, "the clock of {target} goes at {permille} of 1000")
            }
            Self::WallClock { target, ahead_s } => {
                write!(f, "the wall clock of {target} is {ahead_s} s ahead")
            }
            Self::OlderRelease(target) => write!(f, "{target} is not upgraded yet"),
            Self::HostPartition { host } => write!(f, "host {} reaches no member", host + 1),
            Self::HostPartitionFrom { host, target } => {
                write!(f, "host {} does not reach {target}", host + 1)
            }
            Self::LateToHosts { target, ms } => {
                write!(f, "messages from {target} to hosts are {ms} ms late")
            }
            Self::AgentStops { host } => write!(f, "the agent of host {} stops", host + 1),
            Self::HostPowerCut { host } => write!(f, "host {} loses its power", host + 1),
            Self::HypervisorUnreachable { host } => {
                write!(f, "the hypervisor of host {} does not answer", host + 1)
            }
            Self::HostFrozen { host } => write!(f, "host {} is frozen", host + 1),
            Self::HostReinstalled { host } => write!(f, "host {} is reinstalled", host + 1),
            Self::HostClock { host, ahead_s } => {
                write!(f, "the wall clock of host {} is {ahead_s} s ahead", host + 1)
            }
            Self::ClusterRestored => {
                f.write_str("the control plane is backed up, and later restored")
            }
            Self::Site(fault) => fault.fmt(f),
            Self::HostLost { host } => write!(f, "host {} is permanently lost", host + 1),
        }
    }
}
