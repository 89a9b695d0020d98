//! What goes wrong, and when. All of it is planned from the seed before anything runs, so that a
//! failure can be shrunk by leaving faults out.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use crate::dice::Dice;
use crate::disk::Leftover;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fault {
    /// Its place in the plan of the seed.
    pub number: usize,
    pub at: Duration,
    pub until: Duration,
    pub kind: Kind,
}

/// Whom a fault strikes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Whom {
    Member(usize),
    /// Whoever leads when it begins.
    Leader,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A member and the others do not reach each other. Clients reach all of them.
    CutOff(Whom),
    /// A member hears the others, but they do not hear it.
    Unheard(Whom),
    /// A member does not hear the others, but they hear it.
    Deaf(Whom),
    Lossy {
        permille: u64,
    },
    Doubled {
        permille: u64,
    },
    /// Messages take up to so much longer, each on its own: they overtake each other.
    Late {
        ms: u64,
    },
    /// The leader and the others do not reach each other as the calm begins: whoever leads next has to
    /// find out by itself what ended meanwhile, for nothing new comes.
    LeaderLostLast,
    /// The power of a member goes.
    Crash(Whom, Leftover),
    /// The power of a member goes in the middle of a write.
    CrashInWrite {
        whom: Whom,
        changes: u64,
    },
    /// The power of all members goes.
    Blackout(Leftover),
    /// A process does not get to run, and goes on as if nothing had been.
    Pause(Whom),
    SlowDisk {
        whom: Whom,
        ms: u64,
    },
    FullDisk(Whom),
    /// A clock goes too fast or too slowly.
    ClockRate {
        whom: Whom,
        permille: u32,
    },
    /// A wall clock is wrong.
    WallClock {
        whom: Whom,
        ahead_s: i64,
    },
    /// A member is of the release before this one, from the beginning; the end of that is its upgrade.
    OlderRelease(Whom),
    /// A host reaches no member.
    HostApart {
        host: usize,
    },
    /// A host does not reach one member.
    HostApartFrom {
        host: usize,
        whom: Whom,
    },
    /// What a member says to hosts takes so much longer, and arrives when another may lead already.
    LateToHosts {
        whom: Whom,
        ms: u64,
    },
    /// The process of an agent is not there; VMs run on.
    AgentStops {
        host: usize,
    },
    /// A host loses its power, and its VMs with it.
    HostFalls {
        host: usize,
    },
    /// The hypervisor of a host does not answer.
    HypervisorAway {
        host: usize,
    },
    /// A host loses its power and never has it again.
    HostLost {
        host: usize,
    },
}

impl Kind {
    /// Whether some who run do not reach each other.
    pub fn is_partition(self) -> bool {
        matches!(
            self,
            Self::CutOff(_)
                | Self::Unheard(_)
                | Self::Deaf(_)
                | Self::LeaderLostLast
                | Self::HostApart { .. }
                | Self::HostApartFrom { .. }
        )
    }
}

/// How many sorts of faults [`draw`] knows.
const SORTS: u64 = 20;
/// How long a host is away when that is long: mostly longer than its lease lasts.
const LONG: Range<Duration> = Duration::from_secs(20)..Duration::from_secs(180);
/// What happens once, a host's loss for good or an upgrade, does within so long, so that short runs see it too.
const ONCE_WITHIN: Duration = Duration::from_secs(300);

/// Faults within `span`. Each seed has its own mix of sorts, and its own pace: rare faults leave time for
/// what takes long, frequent ones meet each other.
pub fn plan(dice: &mut Dice, span: Range<Duration>, members: usize, hosts: usize) -> Vec<Fault> {
    let sorts: Vec<u64> = (0..SORTS).filter(|_| dice.chance(400)).collect();
    let pace = [2, 6, 20, 60][dice.index(4)];
    let mut faults = Vec::new();
    let mut at = span.start;
    while !sorts.is_empty() {
        at += dice.duration(Duration::from_millis(50)..Duration::from_secs(2 * pace));
        if at >= span.end {
            break;
        }
        let mut lasts = match dice.below(3) {
            0 => dice.duration(Duration::from_millis(5)..Duration::from_millis(500)),
            1 => dice.duration(Duration::from_millis(500)..Duration::from_secs(5)),
            _ => dice.duration(Duration::from_secs(5)..Duration::from_secs(30)),
        };
        let sort = sorts[dice.index(sorts.len())];
        let kind = draw(dice, sort, members, hosts);
        if kind.is_of_host() && dice.chance(400) {
            lasts = dice.duration(LONG);
        }
        faults.push(Fault { number: faults.len(), at, until: (at + lasts).min(span.end), kind });
    }
    if dice.chance(500) {
        let (at, kind) = (dice.duration(span.start..ONCE_WITHIN), Kind::HostLost { host: 0 });
        faults.push(Fault { number: faults.len(), at, until: span.end, kind });
    }
    if dice.chance(500) {
        let (at, until, kind) = (span.end, span.end, Kind::LeaderLostLast);
        faults.push(Fault { number: faults.len(), at, until, kind });
    }
    if dice.chance(300) {
        for member in 0..members {
            let (at, until) = (Duration::ZERO, dice.duration(span.start..ONCE_WITHIN));
            let kind = Kind::OlderRelease(Whom::Member(member));
            faults.push(Fault { number: faults.len(), at, until, kind });
        }
    }
    faults
}

fn draw(dice: &mut Dice, sort: u64, members: usize, hosts: usize) -> Kind {
    let whom = match dice.below(3) {
        0 => Whom::Leader,
        _ => Whom::Member(dice.index(members)),
    };
    let host = dice.index(hosts);
    let leftover =
        [Leftover::Nothing, Leftover::Everything, Leftover::Some, Leftover::Some][dice.index(4)];
    match sort {
        0 => Kind::CutOff(whom),
        1 => Kind::Unheard(whom),
        2 => Kind::Deaf(whom),
        3 => Kind::Lossy { permille: dice.within(10..400) },
        4 => Kind::Doubled { permille: dice.within(10..400) },
        5 => Kind::Late { ms: dice.within(5..1_000) },
        6 => Kind::Crash(whom, leftover),
        7 => Kind::CrashInWrite { whom, changes: dice.within(0..20) },
        8 => Kind::Blackout(leftover),
        9 => Kind::Pause(whom),
        10 => Kind::SlowDisk { whom, ms: dice.within(5..2_000) },
        11 => Kind::FullDisk(whom),
        12 => Kind::ClockRate { whom, permille: dice.within(800..1_250) as u32 },
        13 => Kind::HostApart { host },
        14 => Kind::HostApartFrom { host, whom },
        15 => Kind::AgentStops { host },
        16 => Kind::HostFalls { host },
        17 => Kind::HypervisorAway { host },
        18 => Kind::LateToHosts { whom, ms: dice.within(500..8_000) },
        _ => Kind::WallClock { whom, ahead_s: dice.below(7_200) as i64 - 3_600 },
    }
}

impl Kind {
    /// Whether it keeps a host from hearing members, or from doing what they want.
    fn is_of_host(self) -> bool {
        matches!(
            self,
            Self::HostApart { .. }
                | Self::AgentStops { .. }
                | Self::HostFalls { .. }
                | Self::HypervisorAway { .. }
        )
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, until) = (self.at.as_secs_f64(), self.until.as_secs_f64());
        write!(f, "{}, {at:.3} to {until:.3} s: {}", self.number, self.kind)
    }
}

impl fmt::Display for Whom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Member(index) => write!(f, "member {}", index + 1),
            Self::Leader => f.write_str("the leader"),
        }
    }
}

impl fmt::Display for Leftover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Nothing => "nothing that was not synced is left",
            Self::Everything => "all that was written is left",
            Self::Some => "some of what was not synced is left",
        })
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::CutOff(whom) => write!(f, "{whom} is cut off"),
            Self::Unheard(whom) => write!(f, "{whom} is not heard"),
            Self::Deaf(whom) => write!(f, "{whom} hears nobody"),
            Self::LeaderLostLast => f.write_str("the leader is cut off at last"),
            Self::Lossy { permille } => write!(f, "{permille} of 1000 messages get lost"),
            Self::Doubled { permille } => write!(f, "{permille} of 1000 messages come twice"),
            Self::Late { ms } => write!(f, "messages are up to {ms} ms late"),
            Self::Crash(whom, leftover) => write!(f, "{whom} loses its power; {leftover}"),
            Self::CrashInWrite { whom, changes } => {
                write!(f, "{whom} loses its power in its write number {changes}")
            }
            Self::Blackout(leftover) => write!(f, "all members lose their power; {leftover}"),
            Self::Pause(whom) => write!(f, "{whom} stands still"),
            Self::SlowDisk { whom, ms } => write!(f, "the disk of {whom} takes {ms} ms longer"),
            Self::FullDisk(whom) => write!(f, "the disk of {whom} is full"),
            Self::ClockRate { whom, permille } => {
                write!(f, "the clock of {whom} goes at {permille} of 1000")
            }
            Self::WallClock { whom, ahead_s } => {
                write!(f, "the wall clock of {whom} is {ahead_s} s ahead")
            }
            Self::OlderRelease(whom) => write!(f, "{whom} is not upgraded yet"),
            Self::HostApart { host } => write!(f, "host {} reaches no member", host + 1),
            Self::HostApartFrom { host, whom } => {
                write!(f, "host {} does not reach {whom}", host + 1)
            }
            Self::LateToHosts { whom, ms } => write!(f, "hosts hear {whom} {ms} ms late"),
            Self::AgentStops { host } => write!(f, "the agent of host {} stops", host + 1),
            Self::HostFalls { host } => write!(f, "host {} loses its power", host + 1),
            Self::HypervisorAway { host } => {
                write!(f, "the hypervisor of host {} does not answer", host + 1)
            }
            Self::HostLost { host } => write!(f, "host {} is lost for good", host + 1),
        }
    }
}
