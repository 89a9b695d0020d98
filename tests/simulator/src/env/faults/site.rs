//! Plans the faults of the site scenario, and the requests that meet them.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::{Fault, FaultKind};
use crate::env::disk::SurvivingWrites;
use crate::env::rng::SimRng;

/// Time in which the site forms and starts its VMs.
pub const WARM_UP: Duration = Duration::from_secs(40);
/// Number of VMs. All but the first are HA VMs.
pub const VMS: usize = 5;

/// A fault or request that only the site scenario has. Hosts and VMs count from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SiteFault {
    /// One host, or the whole site, does not reach the control plane.
    UplinkCut {
        host: Option<usize>,
    },
    /// Messages from one host to another are dropped.
    LinkCut {
        from: usize,
        to: usize,
    },
    /// An agent is suspended, while its VMs and its fencer run on.
    AgentHangs {
        host: usize,
    },
    /// An agent is stopped in order, and started again.
    AgentRestarts {
        host: usize,
    },
    /// A host's journal and hypervisor take up to `ms` longer.
    SlowHost {
        host: usize,
        ms: u64,
    },
    /// A new leader takes over, and some proposals of the old one are lost.
    LeaderChanges,
    /// A host takes no new VMs, and gives up its vote if another host can replace it.
    Cordoned {
        host: usize,
    },
    Disarmed,
    VmStopped {
        vm: usize,
    },
    VmMigrates {
        vm: usize,
    },
    /// The site's UPS is on battery. A host that has shut down boots when this ends.
    OnBattery,
    /// A person tells `host` that `peer` is off.
    TakenOverByHand {
        host: usize,
        peer: usize,
    },
}

/// Generates faults in bursts. In most runs, the site has time to recover between some of them.
pub fn plan(rng: &mut SimRng, span: Range<Duration>, hosts: usize) -> Vec<Fault> {
    let sorts = Vec::from_iter((0..KINDS).filter(|_| rng.chance(500)));
    let (calm_permille, mut faults, mut at) = ([0, 500, 900][rng.index(3)], Vec::new(), span.start);
    while at < span.end && !sorts.is_empty() {
        let mut last = at;
        for _ in 0..=rng.below(4) {
            let sort = sorts[rng.index(sorts.len())];
            let lasts = [0..2, 2..10, 10..40, 40..80][rng.index(4)].clone();
            let until = at + seconds(rng, lasts);
            for kind in draw(rng, sort, hosts) {
                faults.push(Fault { number: faults.len(), at, until, kind });
            }
            (at, last) = (at + seconds(rng, 0..8), last.max(until));
        }
        if rng.chance(calm_permille) {
            at = at.max(last) + seconds(rng, 35..50);
        }
    }
    faults
}

/// Adds outages of the mains, and hosts that are switched off while the uplink is down. Many of those
/// boot about when their BMC answers, and some then do not hear their peer.
pub fn add_power_faults(
    faults: &mut Vec<Fault>,
    rng: &mut SimRng,
    span: Range<Duration>,
    hosts: usize,
) {
    let mut add = |at: Duration, until: Duration, kind: FaultKind| {
        let number = faults.len();
        faults.push(Fault { number, at, until, kind });
    };
    let mut at = span.start + seconds(rng, 0..60);
    while at < span.end {
        let (host, off_at) = (rng.index(hosts), at + seconds(rng, 4..20));
        let lasts = if rng.chance(700) { 5..15 } else { 40..60 };
        let on_at = off_at + seconds(rng, lasts);
        let until = off_at + seconds(rng, 5..70);
        if rng.chance(250) {
            add(at, on_at, FaultKind::Site(SiteFault::OnBattery));
        } else {
            let outage = match rng.chance(700) {
                true => FaultKind::Site(SiteFault::UplinkCut { host: None }),
                false => FaultKind::Blackout(SurvivingWrites::Everything),
            };
            add(at, until, outage);
            add(off_at, on_at, FaultKind::HostPowerCut { host });
        }
        let peer = (host + 1) % hosts;
        for (from, to) in [(host, peer), (peer, host)] {
            if rng.chance(300) {
                let ends_at = on_at + seconds(rng, 5..30);
                add(off_at, ends_at, FaultKind::Site(SiteFault::LinkCut { from, to }));
            }
        }
        at = until.max(on_at) + seconds(rng, 40..120);
    }
}

/// Adds restores of a backup from before a failover. The site is offline at the restore, and its hosts
/// report one by one.
pub fn add_offline_restores(
    faults: &mut Vec<Fault>,
    rng: &mut SimRng,
    span: Range<Duration>,
    hosts: usize,
) {
    let mut add = |at: Duration, until: Duration, kind: FaultKind| {
        let number = faults.len();
        faults.push(Fault { number, at, until, kind });
    };
    let mut at = span.start + seconds(rng, 0..60);
    while at < span.end {
        let (host, off_at) = (rng.index(hosts), at + seconds(rng, 1..5));
        let offline_at = off_at + seconds(rng, 0..25);
        let restored_at = offline_at + seconds(rng, 1..10);
        add(at, restored_at, FaultKind::ClusterRestored);
        add(off_at, off_at + seconds(rng, 8..50), FaultKind::HostPowerCut { host });
        for host in 0..hosts {
            let cut = FaultKind::Site(SiteFault::UplinkCut { host: Some(host) });
            add(offline_at, restored_at + seconds(rng, 0..25), cut);
        }
        at = restored_at + seconds(rng, 70..150);
    }
}

fn seconds(rng: &mut SimRng, range: Range<u64>) -> Duration {
    rng.duration(Duration::from_secs(range.start)..Duration::from_secs(range.end))
}

const KINDS: u64 = 22;

/// Returns the faults of one kind that begin and end together.
fn draw(rng: &mut SimRng, sort: u64, hosts: usize) -> Vec<FaultKind> {
    let (host, vm) = (rng.index(hosts), rng.index(VMS));
    let peer = (host + 1 + rng.index(hosts - 1)) % hosts;
    let others = (0..hosts).filter(|other| *other != host);
    let cut = |from, to| FaultKind::Site(SiteFault::LinkCut { from, to });
    let site = |fault| vec![FaultKind::Site(fault)];
    match sort {
        0 | 1 => site(SiteFault::UplinkCut { host: None }),
        2 => site(SiteFault::UplinkCut { host: Some(host) }),
        3 => vec![cut(host, peer)],
        4 => others.flat_map(|other| [cut(host, other), cut(other, host)]).collect(),
        5 => others.map(|other| cut(other, host)).collect(),
        6 => vec![FaultKind::HostPartition { host }],
        7 | 8 => vec![FaultKind::HostPowerCut { host }],
        9 => (0..hosts).map(|host| FaultKind::HostPowerCut { host }).collect(),
        10 => vec![FaultKind::AgentStops { host }],
        11 => site(SiteFault::AgentHangs { host }),
        12 => site(SiteFault::AgentRestarts { host }),
        13 => site(SiteFault::SlowHost { host, ms: rng.within(100..4_000) }),
        14 => vec![
            FaultKind::Lossy { permille: rng.within(10..700) },
            FaultKind::Duplicated { permille: 100 },
        ],
        15 => vec![FaultKind::Late { ms: rng.within(5..5_000) }],
        16 if rng.chance(500) => site(SiteFault::LeaderChanges),
        16 => vec![FaultKind::Blackout(SurvivingWrites::Everything)],
        17 => vec![FaultKind::ClusterRestored],
        18 => vec![FaultKind::HostReinstalled { host }],
        19 if rng.chance(300) => site(SiteFault::Disarmed),
        19 => site(SiteFault::Cordoned { host }),
        20 => site(SiteFault::VmStopped { vm }),
        _ => site(SiteFault::VmMigrates { vm }),
    }
}

impl fmt::Display for SiteFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::UplinkCut { host: None } => f.write_str("the site has no uplink"),
            Self::UplinkCut { host: Some(host) } => write!(f, "host {} has no uplink", host + 1),
            Self::LinkCut { from, to } => {
                write!(f, "host {} does not hear host {}", to + 1, from + 1)
            }
            Self::AgentHangs { host } => write!(f, "the agent of host {} hangs", host + 1),
            Self::AgentRestarts { host } => {
                write!(f, "the agent of host {} is restarted", host + 1)
            }
            Self::SlowHost { host, ms } => write!(f, "host {} is up to {ms} ms slower", host + 1),
            Self::LeaderChanges => f.write_str("the leader changes"),
            Self::Cordoned { host } => write!(f, "host {} is cordoned", host + 1),
            Self::OnBattery => f.write_str("the UPS is on battery"),
            Self::Disarmed => f.write_str("failover is disarmed"),
            Self::VmStopped { vm } => write!(f, "VM {} is stopped", vm + 1),
            Self::VmMigrates { vm } => write!(f, "VM {} migrates", vm + 1),
            Self::TakenOverByHand { host, peer } => {
                write!(f, "host {} is told that host {} is off", host + 1, peer + 1)
            }
        }
    }
}
