//! The event log, which is also the audit log.
//!
//! User actions have their own ring buffer, so that system events and rejected requests cannot
//! evict them.

use std::cmp::Reverse;
use std::fmt;

use bincode::{Decode, Encode};
use novacron_protocol::limits::EVENTS_RETAINED;
use novacron_protocol::{
    HostId, ImageId, LogIndex, MemberId, OperationId, Timestamp, TokenId, UserId, VmId,
};

use crate::command::Actor;
use crate::store::queue::Queue;

/// A change to the cluster, with its subject and its actor.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Event {
    /// Index of the log entry that caused the event. Readers resume after the last index that they
    /// received completely.
    pub index: LogIndex,
    /// Position among the events of the same log entry, from 0.
    pub ordinal: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    pub object: EventObject,
    pub actor: Actor,
    /// Human-readable description.
    pub message: String,
}

/// The object that an event concerns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum EventObject {
    Cluster,
    Member(MemberId),
    Host(HostId),
    Vm(VmId),
    Image(ImageId),
    Token(TokenId),
    User(UserId),
    Operation(OperationId),
}

/// Event types. Their names have the form `object.change` and are part of the API.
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
    HostRejoined,
    MemberUnreachable,
    MemberReachable,
    LeadershipTransfer,
    AutopilotChanged,
    ClusterRecovered,
    VmMigrating,
    VmMigrated,
    ClusterBackedUp,
    ClusterRestored,
    HostResynced,
    VmResynced,
    VmFailedOver,
    HostDown,
    HaDisarmed,
    HaArmed,
    HostDrained,
    HostDrainStopped,
    VmConsoleOpened,
    VmOverridden,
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
            Self::HostRejoined => "host.rejoined",
            Self::MemberUnreachable => "member.unreachable",
            Self::MemberReachable => "member.reachable",
            Self::LeadershipTransfer => "cluster.leadership-transfer",
            Self::AutopilotChanged => "cluster.autopilot-changed",
            Self::ClusterRecovered => "cluster.recovered",
            Self::VmMigrating => "vm.migrating",
            Self::VmMigrated => "vm.migrated",
            Self::ClusterBackedUp => "cluster.backed-up",
            Self::ClusterRestored => "cluster.restored",
            Self::HostResynced => "host.resynced",
            Self::VmResynced => "vm.resynced",
            Self::VmFailedOver => "vm.failed-over",
            Self::HostDown => "host.down",
            Self::HaDisarmed => "ha.disarmed",
            Self::HaArmed => "ha.armed",
            Self::HostDrained => "host.drained",
            Self::HostDrainStopped => "host.drain-stopped",
            Self::VmConsoleOpened => "vm.console-opened",
            Self::VmOverridden => "vm.overridden",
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

/// Selects all events or only the audit log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventScope {
    Everything,
    /// Only actions of users.
    Audit,
}

/// The latest [`EVENTS_RETAINED`] user actions, and as many other events.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EventLog {
    /// System events first, user actions second.
    rings: [EventRing; 2],
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct EventRing {
    events: Queue<Event>,
    /// Events up to and including this index may have been evicted.
    evicted: LogIndex,
}

/// A reader asked for events that are no longer kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("events up to {evicted} are no longer kept; read the current state and resume from there")]
pub struct EventsEvicted {
    pub evicted: LogIndex,
}

impl EventLog {
    /// From what [`Self::iter`] and [`Self::marks`] gave.
    pub(crate) fn restore(events: Vec<Event>, evicted_up_to: [LogIndex; 2]) -> Self {
        let mut log = Self {
            rings: evicted_up_to.map(|evicted| EventRing { evicted, ..EventRing::default() }),
        };
        events.into_iter().for_each(|event| log.push(event));
        log
    }

    pub(crate) fn push(&mut self, event: Event) {
        let [rest, audit] = &mut self.rings;
        let ring = if event.is_user_action() { audit } else { rest };
        ring.push(event);
    }

    /// Events of log entries after `index`, oldest first.
    ///
    /// # Errors
    /// [`EventsEvicted`] if some of them are no longer kept.
    pub fn after(
        &self,
        scope: EventScope,
        index: LogIndex,
    ) -> Result<impl Iterator<Item = &Event>, EventsEvicted> {
        let evicted = self.evicted(scope);
        if index < evicted {
            return Err(EventsEvicted { evicted });
        }
        Ok(merged(self.rings(scope), index.next()))
    }

    /// The index to pass to [`Self::after`] for the latest `count` events. It is rounded to whole
    /// log entries and excludes evicted ranges.
    pub fn before_newest(&self, scope: EventScope, count: usize) -> LogIndex {
        let indexes = |ring: &EventRing| -> Vec<LogIndex> {
            ring.events.iter().rev().take(count).map(|event| event.index).collect()
        };
        let mut newest: Vec<LogIndex> = self.rings(scope).iter().flat_map(indexes).collect();
        newest.sort_unstable_by_key(|index| Reverse(*index));
        let oldest = count.checked_sub(1).and_then(|last| newest.get(last));
        oldest
            .map_or(LogIndex(0), |oldest| LogIndex(oldest.0.saturating_sub(1)))
            .max(self.evicted(scope))
    }

    /// All kept events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Event> {
        merged(&self.rings, LogIndex(0))
    }

    pub(crate) fn len(&self) -> usize {
        self.rings.iter().map(|ring| ring.events.len()).sum()
    }

    /// Up to where events of each ring may be gone.
    pub(crate) fn evicted_up_to(&self) -> [LogIndex; 2] {
        self.rings.each_ref().map(|ring| ring.evicted)
    }

    fn evicted(&self, scope: EventScope) -> LogIndex {
        self.rings(scope).iter().map(|ring| ring.evicted).max().unwrap_or_default()
    }

    fn rings(&self, scope: EventScope) -> &[EventRing] {
        match scope {
            EventScope::Everything => &self.rings,
            EventScope::Audit => &self.rings[1..],
        }
    }
}

impl EventRing {
    fn from(&self, first: LogIndex) -> impl Iterator<Item = &Event> {
        self.events.skip(self.events.partition_point(|event| event.index < first))
    }

    fn push(&mut self, event: Event) {
        self.events.push(event);
        if self.events.len() > EVENTS_RETAINED {
            self.evicted = self.events.first().map_or(self.evicted, |oldest| oldest.index);
            self.events.pop();
        }
    }
}

impl Event {
    /// Whether the event belongs in the audit log. Rejected requests do not.
    fn is_user_action(&self) -> bool {
        match self.kind {
            EventKind::AccessRefused => false,
            // An operator runs these locally on a member or host, without API credentials.
            EventKind::ClusterInitialised
            | EventKind::ClusterRecovered
            | EventKind::ClusterRestored
            | EventKind::VmOverridden => true,
            _ => match self.actor {
                // A join uses a token that a user issued.
                Actor::User { .. } | Actor::Token(_) | Actor::Unknown { .. } => true,
                Actor::System | Actor::Host(_) | Actor::Member(_) => false,
            },
        }
    }
}

/// Merges the events of `rings` in log order, starting at index `first`.
fn merged(rings: &[EventRing], first: LogIndex) -> impl Iterator<Item = &Event> {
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
        let (index, at, object) = (LogIndex(index), Timestamp(index), EventObject::Cluster);
        Event { index, ordinal: 0, at, kind, object, actor, message: String::new() }
    }

    #[test]
    fn system_events_and_rejections_do_not_evict_audit_events() {
        let ann = Actor::User { id: UserId::from_uuid(Uuid::nil()), name: "ann".parse().unwrap() };
        let mut log = EventLog::default();
        log.push(event(1, EventKind::VmDeleted, ann.clone()));
        log.push(event(2, EventKind::VmOverridden, Actor::System));
        let last = 3 * EVENTS_RETAINED as u64;
        for index in (3..last).step_by(2) {
            log.push(event(index, EventKind::VmObserved, Actor::System));
            log.push(event(index + 1, EventKind::AccessRefused, ann.clone()));
        }
        let audit = log.after(EventScope::Audit, LogIndex(0)).unwrap().map(|event| event.index);
        assert_eq!(audit.collect::<Vec<_>>(), [LogIndex(1), LogIndex(2)]);
        assert_eq!(log.before_newest(EventScope::Audit, 1), LogIndex(1));

        let evicted = log.after(EventScope::Everything, LogIndex(0)).err().unwrap().evicted;
        assert_eq!(log.before_newest(EventScope::Everything, usize::MAX), evicted);
        let rest: Vec<_> = log.after(EventScope::Everything, evicted).unwrap().collect();
        assert_eq!(rest.len(), EVENTS_RETAINED);
        assert!(rest.is_sorted_by_key(|event| event.index), "both rings are merged in log order");
        let kept = log.iter().cloned().collect();
        assert_eq!(EventLog::restore(kept, log.evicted_up_to()), log);
    }
}
