//! Facts in the log, each with its log index: what happened, to what, and by whom.
//!
//! Events are the audit record too. What people did is kept apart from the rest, so that neither a busy
//! fleet nor somebody who is refused every second pushes it out.

use std::cmp::Reverse;
use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::limits::EVENTS_KEPT;
use novacron_protocol::{
    HostId, ImageId, LogIndex, MemberId, OperationId, Timestamp, TokenId, UserId, VmId,
};

use crate::command::Actor;
use crate::queue::Queue;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// The log entry that caused it; a reader resumes after the last index it has seen whole.
    pub index: LogIndex,
    /// Distinguishes events of one entry, from 0.
    pub ordinal: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    pub object: Object,
    pub actor: Actor,
    /// A sentence for people.
    pub message: String,
}

/// What an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum Object {
    Cluster,
    Member(MemberId),
    Host(HostId),
    Vm(VmId),
    Image(ImageId),
    Token(TokenId),
    User(UserId),
    Operation(OperationId),
}

/// Stable names of events: `object.what-happened`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum EventKind {
    ClusterInitialised,
    MemberJoined,
    MemberRoleChanged,
    MemberRemoved,
    HostJoined,
    HostConnected,
    HostDisconnected,
    HostCordoned,
    HostUncordoned,
    HostRemoved,
    ImageCreated,
    ImageDeleted,
    VmCreated,
    VmPlaced,
    VmChanged,
    VmObserved,
    VmDeleted,
    OperationEnded,
    TokenCreated,
    TokenRevoked,
    UserCreated,
    UserDeleted,
    AccessRefused,
    HostReturned,
    MemberSilent,
    MemberHeard,
    LeadTransfer,
    AutopilotChanged,
    ClusterRecovered,
    VmMigrating,
    VmMigrated,
    ClusterBackedUp,
    ClusterRestored,
    HostRecalled,
    VmRecalled,
    VmFailedOver,
    HostDown,
    HaDisarmed,
    HaArmed,
    HostDrained,
    HostDrainStopped,
    VmConsoleOpened,
    VmOrdered,
    VolumeChanged,
    VmReplicaPlaced,
    ClusterUpgraded,
}

impl EventKind {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::ClusterInitialised => "cluster.initialised",
            Self::MemberJoined => "member.joined",
            Self::MemberRoleChanged => "member.role-changed",
            Self::MemberRemoved => "member.removed",
            Self::HostJoined => "host.joined",
            Self::HostConnected => "host.connected",
            Self::HostDisconnected => "host.disconnected",
            Self::HostCordoned => "host.cordoned",
            Self::HostUncordoned => "host.uncordoned",
            Self::HostRemoved => "host.removed",
            Self::ImageCreated => "image.created",
            Self::ImageDeleted => "image.deleted",
            Self::VmCreated => "vm.created",
            Self::VmPlaced => "vm.placed",
            Self::VmChanged => "vm.changed",
            Self::VmObserved => "vm.observed",
            Self::VmDeleted => "vm.deleted",
            Self::OperationEnded => "operation.ended",
            Self::TokenCreated => "token.created",
            Self::TokenRevoked => "token.revoked",
            Self::UserCreated => "user.created",
            Self::UserDeleted => "user.deleted",
            Self::AccessRefused => "access.refused",
            Self::HostReturned => "host.returned",
            Self::MemberSilent => "member.silent",
            Self::MemberHeard => "member.heard",
            Self::LeadTransfer => "cluster.lead-transfer",
            Self::AutopilotChanged => "cluster.autopilot-changed",
            Self::ClusterRecovered => "cluster.recovered",
            Self::VmMigrating => "vm.migrating",
            Self::VmMigrated => "vm.migrated",
            Self::ClusterBackedUp => "cluster.backed-up",
            Self::ClusterRestored => "cluster.restored",
            Self::HostRecalled => "host.recalled",
            Self::VmRecalled => "vm.recalled",
            Self::VmFailedOver => "vm.failed-over",
            Self::HostDown => "host.down",
            Self::HaDisarmed => "ha.disarmed",
            Self::HaArmed => "ha.armed",
            Self::HostDrained => "host.drained",
            Self::HostDrainStopped => "host.drain-stopped",
            Self::VmConsoleOpened => "vm.console-opened",
            Self::VmOrdered => "vm.ordered",
            Self::VolumeChanged => "host.volume-changed",
            Self::VmReplicaPlaced => "vm.replica-placed",
            Self::ClusterUpgraded => "cluster.upgraded",
        }
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// Which events a reader wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Everything,
    /// What people did.
    Audit,
}

/// The newest [`EVENTS_KEPT`] events of what people did, and as many of the rest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventLog {
    /// The rest, and what people did.
    rings: [Ring; 2],
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Ring {
    events: Queue<Event>,
    /// Every event up to and including this index may be gone.
    forgotten: LogIndex,
}

/// A reader asked for events that are no longer kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "events up to {forgotten} are no longer kept; read the present state and resume from there"
)]
pub struct EventsForgotten {
    pub forgotten: LogIndex,
}

impl EventLog {
    /// From what [`Self::iter`] and [`Self::marks`] gave.
    pub(crate) fn restore(events: Vec<Event>, marks: [LogIndex; 2]) -> Self {
        let mut log = Self { rings: marks.map(|forgotten| Ring { forgotten, ..Ring::default() }) };
        events.into_iter().for_each(|event| log.push(event));
        log
    }

    pub(crate) fn push(&mut self, event: Event) {
        let [rest, deeds] = &mut self.rings;
        let ring = if event.is_deed() { deeds } else { rest };
        ring.push(event);
    }

    /// Events of entries after `index`, oldest first.
    pub fn after(
        &self,
        scope: Scope,
        index: LogIndex,
    ) -> Result<impl Iterator<Item = &Event>, EventsForgotten> {
        let forgotten = self.forgotten(scope);
        if index < forgotten {
            return Err(EventsForgotten { forgotten });
        }
        Ok(merged(self.rings(scope), index.next()))
    }

    /// After which index the newest `count` events are, and what else their log entries brought; or all that are kept
    /// without a gap.
    pub fn before_newest(&self, scope: Scope, count: usize) -> LogIndex {
        let indexes = |ring: &Ring| -> Vec<LogIndex> {
            ring.events.iter().rev().take(count).map(|event| event.index).collect()
        };
        let mut newest: Vec<LogIndex> = self.rings(scope).iter().flat_map(indexes).collect();
        newest.sort_unstable_by_key(|index| Reverse(*index));
        let oldest = count.checked_sub(1).and_then(|last| newest.get(last));
        oldest
            .map_or(LogIndex(0), |oldest| LogIndex(oldest.0.saturating_sub(1)))
            .max(self.forgotten(scope))
    }

    /// All kept events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Event> {
        merged(&self.rings, LogIndex(0))
    }

    pub(crate) fn len(&self) -> usize {
        self.rings.iter().map(|ring| ring.events.len()).sum()
    }

    /// Up to where events of each ring may be gone.
    pub(crate) fn marks(&self) -> [LogIndex; 2] {
        self.rings.each_ref().map(|ring| ring.forgotten)
    }

    fn forgotten(&self, scope: Scope) -> LogIndex {
        self.rings(scope).iter().map(|ring| ring.forgotten).max().unwrap_or_default()
    }

    fn rings(&self, scope: Scope) -> &[Ring] {
        match scope {
            Scope::Everything => &self.rings,
            Scope::Audit => &self.rings[1..],
        }
    }
}

impl Ring {
    fn from(&self, first: LogIndex) -> impl Iterator<Item = &Event> {
        self.events.skip(self.events.partition_point(|event| event.index < first))
    }

    fn push(&mut self, event: Event) {
        self.events.push(event);
        if self.events.len() > EVENTS_KEPT {
            self.forgotten = self.events.first().map_or(self.forgotten, |oldest| oldest.index);
            self.events.pop();
        }
    }
}

impl Event {
    /// Whether a person did it. What was refused was not done.
    fn is_deed(&self) -> bool {
        match self.kind {
            EventKind::AccessRefused => false,
            // Done on a member or host itself, where nobody is asked for a name.
            EventKind::ClusterInitialised
            | EventKind::ClusterRecovered
            | EventKind::ClusterRestored
            | EventKind::VmOrdered => true,
            _ => match self.actor {
                // Newcomers bring a token that somebody gave them.
                Actor::User { .. } | Actor::Token(_) | Actor::Unknown { .. } => true,
                Actor::System | Actor::Host(_) | Actor::Member(_) => false,
            },
        }
    }
}

/// Events of `rings` from the entry at `first` on, in their order.
fn merged(rings: &[Ring], first: LogIndex) -> impl Iterator<Item = &Event> {
    let mut rings: Vec<_> = rings.iter().map(|ring| ring.from(first).peekable()).collect();
    std::iter::from_fn(move || {
        let next = rings
            .iter_mut()
            .enumerate()
            .filter_map(|(at, ring)| ring.peek().map(|event| (event.index, event.ordinal, at)));
        let (.., at) = next.min()?;
        rings[at].next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn event(index: u64, kind: EventKind, actor: Actor) -> Event {
        let (index, at, object) = (LogIndex(index), Timestamp(index), Object::Cluster);
        Event { index, ordinal: 0, at, kind, object, actor, message: String::new() }
    }

    #[test]
    fn neither_a_busy_fleet_nor_refusals_push_out_what_people_did() {
        let ann = Actor::User { id: UserId::from_uuid(Uuid::nil()), name: "ann".parse().unwrap() };
        let mut log = EventLog::default();
        log.push(event(1, EventKind::VmDeleted, ann.clone()));
        log.push(event(2, EventKind::VmOrdered, Actor::System));
        let last = 3 * EVENTS_KEPT as u64;
        for index in (3..last).step_by(2) {
            log.push(event(index, EventKind::VmObserved, Actor::System));
            log.push(event(index + 1, EventKind::AccessRefused, ann.clone()));
        }
        let audit = log.after(Scope::Audit, LogIndex(0)).unwrap().map(|event| event.index);
        assert_eq!(audit.collect::<Vec<_>>(), [LogIndex(1), LogIndex(2)]);
        assert_eq!(log.before_newest(Scope::Audit, 1), LogIndex(1));

        let forgotten = log.after(Scope::Everything, LogIndex(0)).err().unwrap().forgotten;
        assert_eq!(log.before_newest(Scope::Everything, usize::MAX), forgotten);
        let rest: Vec<_> = log.after(Scope::Everything, forgotten).unwrap().collect();
        assert_eq!(rest.len(), EVENTS_KEPT);
        assert!(rest.is_sorted_by_key(|event| event.index), "of both rings in their order");
        let kept = log.iter().cloned().collect();
        assert_eq!(EventLog::restore(kept, log.marks()), log);
    }
}
