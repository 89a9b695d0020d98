//! The cluster's event log.
//!
//! Events are kept in two ring buffers: one for user actions and one for all other events. A flood
//! of system events or denied requests therefore cannot evict the record of user actions.

use std::cmp::Reverse;

use novacron_protocol::limits::EVENTS_RETAINED;
use novacron_protocol::{LogIndex, Name, Timestamp};
use serde::{Deserialize, Serialize};

use crate::resources::actor::Actor;
use crate::resources::operation::{OperationKind, OperationStatus};
use crate::resources::{ResourceId, ResourceKind};
use crate::store::queue::Queue;

/// A logged change to the cluster, with the affected resource and the user or node that caused it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Index of the Raft log entry that caused the event. Several events can have the same index.
    /// To resume reading events, a client passes the last index whose events it has received in
    /// full.
    pub index: LogIndex,
    /// Position of this event among those emitted by the same Raft log entry, counted from 0.
    pub ordinal: u32,
    pub at: Timestamp,
    pub kind: EventKind,
    /// The resource that the event concerns, or `None` for the cluster.
    pub object: Option<ResourceId>,
    /// The project whose users may see the event, or `None` for an event of the cluster.
    pub project: Option<Name>,
    pub actor: Actor,
    /// Human-readable description of the event.
    pub message: String,
}

/// Event types. `Display` gives the name in the API, which has the form `object.change`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
pub enum EventKind {
    /// A resource was created, as in `vm.created` or `user.created`.
    #[strum(to_string = "{0}.created")]
    Created(ResourceKind),
    /// A resource's labels or spec changed, as in `user.updated`.
    #[strum(to_string = "{0}.updated")]
    Updated(ResourceKind),
    /// A resource was deleted, as in `vm.deleted` or `image.deleted`.
    #[strum(to_string = "{0}.deleted")]
    Deleted(ResourceKind),
    /// A request or join failed authentication or authorisation.
    #[strum(to_string = "access.refused")]
    AccessRefused,
    /// An alert started to fire.
    #[strum(to_string = "alert.fired")]
    AlertFired,
    /// An alert stopped firing.
    #[strum(to_string = "alert.resolved")]
    AlertResolved,
    /// The delivery of alerts to a receiver started to fail.
    #[strum(to_string = "receiver.failed")]
    ReceiverFailed,
    /// A backup of a VM was stored in its repository.
    #[strum(to_string = "backup.completed")]
    BackupCompleted,
    /// A backup of a VM failed or timed out.
    #[strum(to_string = "backup.failed")]
    BackupFailed,
    /// Verification found missing or corrupt data in a backup of a VM.
    #[strum(to_string = "backup.damaged")]
    BackupDamaged,
    /// The cluster was created.
    #[strum(to_string = "cluster.initialised")]
    ClusterInitialised,
    /// A control-plane backup was taken.
    #[strum(to_string = "cluster.backed-up")]
    ClusterBackedUp,
    /// A rotation of the cluster CA started or entered its next phase.
    #[strum(to_string = "cluster.ca-rotating")]
    ClusterCaRotating,
    /// A rotation of the cluster CA finished, and the old CA is retired.
    #[strum(to_string = "cluster.ca-rotated")]
    ClusterCaRotated,
    /// The cluster was restored from a backup.
    #[strum(to_string = "cluster.restored")]
    ClusterRestored,
    /// An admin set the key that opens every repository.
    #[strum(to_string = "cluster.recovery-key-set")]
    ClusterRecoveryKeySet,
    /// An admin ended the recovery mode that follows a restore.
    #[strum(to_string = "cluster.restore-accepted")]
    ClusterRestoreAccepted,
    /// The cluster's time was set back after a leader's clock had been ahead.
    #[strum(to_string = "cluster.time-corrected")]
    ClusterTimeCorrected,
    /// A single member formed a new cluster after the loss of quorum.
    #[strum(to_string = "cluster.recovered")]
    ClusterRecovered,
    /// The key that signs access tokens was replaced.
    #[strum(to_string = "login.key-rotated")]
    LoginKeyRotated,
    /// The cluster version was raised, so members can no longer be downgraded.
    #[strum(to_string = "cluster.upgraded")]
    ClusterUpgraded,
    /// An upgrade or a rolling reboot started.
    #[strum(to_string = "upgrade.started")]
    UpgradeStarted,
    /// An upgrade was paused or resumed, began a wave, or ended its waves or its rollback.
    #[strum(to_string = "upgrade.progressed")]
    UpgradeProgressed,
    /// An upgrade stopped or began to roll back.
    #[strum(to_string = "upgrade.failed")]
    UpgradeFailed,
    /// An upgrade was finalized, or a rolling reboot ended.
    #[strum(to_string = "upgrade.finished")]
    UpgradeFinished,
    /// A transfer of Raft leadership was requested.
    #[strum(to_string = "cluster.leadership-transfer")]
    LeadershipTransfer,
    /// The policy for removing unreachable members changed.
    #[strum(to_string = "cluster.autopilot-changed")]
    AutopilotChanged,
    /// Automatic failover was suspended.
    #[strum(to_string = "ha.disarmed")]
    HaDisarmed,
    /// Automatic failover was resumed.
    #[strum(to_string = "ha.armed")]
    HaArmed,
    /// The rebalancer's settings changed.
    #[strum(to_string = "rebalance.configured")]
    RebalanceConfigured,
    /// The rebalancer started a plan.
    #[strum(to_string = "rebalance.started")]
    RebalanceStarted,
    /// All migrations of a plan completed.
    #[strum(to_string = "rebalance.finished")]
    RebalanceFinished,
    /// A plan ended early. `novacron rebalance status` gives the cause.
    #[strum(to_string = "rebalance.stopped")]
    RebalanceStopped,
    /// The rebalancer started to migrate a VM.
    #[strum(to_string = "vm.rebalancing")]
    VmRebalancing,
    /// N+1 capacity is enabled, but an HA VM has no standby host.
    #[strum(to_string = "ha.capacity-lost")]
    FailoverCapacityLost,
    /// No HA VM lacks a standby host any longer.
    #[strum(to_string = "ha.capacity-restored")]
    FailoverCapacityRestored,
    /// A data key was created, for the first encrypted value or by a rotation.
    #[strum(to_string = "key.added")]
    KeyAdded,
    /// An old data key was removed, because all its values were encrypted with a newer one.
    #[strum(to_string = "key.retired")]
    KeyRetired,
    /// A new host joined with a token.
    #[strum(to_string = "host.joined")]
    HostJoined,
    /// An existing host joined again with a new key.
    #[strum(to_string = "host.rejoined")]
    HostRejoined,
    /// An admin announced that another machine, or a new installation, takes the host's place.
    #[strum(to_string = "host.replaced")]
    HostReplaced,
    /// An admin revoked all certificates of a host.
    #[strum(to_string = "host.revoked")]
    HostRevoked,
    /// Deleted or replaced data has arrived in the trash.
    #[strum(to_string = "trash.added")]
    TrashAdded,
    /// A trash entry is being brought back.
    #[strum(to_string = "trash.restored")]
    TrashRestored,
    /// A trash entry is being deleted for good, on request or because it has expired.
    #[strum(to_string = "trash.purged")]
    TrashPurged,
    /// A host purged a trash entry early, because its pool was short of space.
    #[strum(to_string = "trash.evicted")]
    TrashEvicted,
    /// No host has files of a trash entry any more.
    #[strum(to_string = "trash.removed")]
    TrashRemoved,
    /// The time for which the trash keeps data was changed.
    #[strum(to_string = "trash.configured")]
    TrashConfigured,
    /// A host replaced an expired certificate, or one from a retired CA, by proving that it holds
    /// the key.
    #[strum(to_string = "host.reenrolled")]
    HostReenrolled,
    /// A host's agent connected to the leader.
    #[strum(to_string = "host.connected")]
    HostConnected,
    /// A host's agent stopped sending heartbeats. Its VMs may still be running.
    #[strum(to_string = "host.disconnected")]
    HostDisconnected,
    /// An operator confirmed that a host is off.
    #[strum(to_string = "host.down")]
    HostDown,
    /// A host lost contact with its site, and forced its HA VMs off.
    #[strum(to_string = "host.lease-lost")]
    HostLeaseLost,
    /// A request was made on a host, without the control plane.
    #[strum(to_string = "host.local-request")]
    HostLocalRequest,
    /// A host is about to be switched on or off through its BMC.
    #[strum(to_string = "host.power-requested")]
    HostPowerRequested,
    /// A host found its site's UPS on battery, back on line or unreadable, or shuts down because of it.
    #[strum(to_string = "host.ups-changed")]
    HostUpsChanged,
    /// A host was excluded from placement.
    #[strum(to_string = "host.cordoned")]
    HostCordoned,
    /// A host became available for placement again.
    #[strum(to_string = "host.uncordoned")]
    HostUncordoned,
    /// A drain moved all VMs off a host.
    #[strum(to_string = "host.drained")]
    HostDrained,
    /// A drain stopped because a migration failed or a VM cannot migrate.
    #[strum(to_string = "host.drain-stopped")]
    HostDrainStopped,
    /// A host re-registered or reported its VMs after a restore.
    #[strum(to_string = "host.resynced")]
    HostResynced,
    /// A host was removed and its certificates revoked.
    #[strum(to_string = "host.removed")]
    HostRemoved,
    /// A change to a volume on a host was requested.
    #[strum(to_string = "host.volume-changed")]
    VolumeChanged,
    /// The autoscaler changed the size of an instance group.
    #[strum(to_string = "instance-group.scaled")]
    GroupScaled,
    /// An instance of a group became healthy, unhealthy or unreachable.
    #[strum(to_string = "instance-group.health-changed")]
    GroupHealthChanged,
    /// An instance group cannot create or remove an instance, for example because of a quota.
    #[strum(to_string = "instance-group.blocked")]
    GroupBlocked,
    /// A host could not set up a managed network.
    #[strum(to_string = "network.failed")]
    NetworkFailed,
    /// A host set up a managed network after a failure.
    #[strum(to_string = "network.recovered")]
    NetworkRecovered,
    /// After a control-plane restore, a host reported a VM with the address of another VM.
    #[strum(to_string = "vm.address-conflict")]
    VmAddressConflict,
    /// A user asked for a sync, test, failover, failback or deletion of a recovery plan, or for the
    /// end of one of these.
    #[strum(to_string = "recovery-plan.requested")]
    RecoveryRequested,
    /// This cluster became the owner of the VMs of a recovery plan.
    #[strum(to_string = "recovery-plan.taken-over")]
    RecoveryTakenOver,
    /// The peer became the owner of the VMs of a recovery plan.
    #[strum(to_string = "recovery-plan.given-up")]
    RecoveryGivenUp,
    /// A user received the key of a backup repository.
    #[strum(to_string = "repository.key-exported")]
    RepositoryKeyExported,
    /// A user gave sites new keys for their backups.
    #[strum(to_string = "repository.keys-rotated")]
    BackupKeysRotated,
    /// A maintenance task, such as a prune, was queued.
    #[strum(to_string = "repository.maintenance-requested")]
    MaintenanceRequested,
    /// A maintenance task succeeded.
    #[strum(to_string = "repository.maintenance-done")]
    MaintenanceDone,
    /// A maintenance task failed or found damaged backups.
    #[strum(to_string = "repository.maintenance-failed")]
    MaintenanceFailed,
    /// A new member joined with a token.
    #[strum(to_string = "member.joined")]
    MemberJoined,
    /// A member became a learner or a voter, or started to leave.
    #[strum(to_string = "member.role-changed")]
    MemberRoleChanged,
    /// The leader lost contact with a member.
    #[strum(to_string = "member.unreachable")]
    MemberUnreachable,
    /// The leader regained contact with a member.
    #[strum(to_string = "member.reachable")]
    MemberReachable,
    /// A member was removed and its certificates revoked.
    #[strum(to_string = "member.removed")]
    MemberRemoved,
    /// An operation succeeded, failed or was cancelled.
    #[strum(to_string = "operation.ended")]
    OperationEnded,
    /// A user asked for a schedule to run now.
    #[strum(to_string = "schedule.requested")]
    ScheduleRequested,
    /// A run of a schedule failed, and has no retries left.
    #[strum(to_string = "schedule.failed")]
    ScheduleFailed,
    /// A host cannot use one of its storage pools.
    #[strum(to_string = "pool.unavailable")]
    PoolUnavailable,
    /// A host can use a storage pool again.
    #[strum(to_string = "pool.recovered")]
    PoolRecovered,
    /// Runs of a schedule could not start in time.
    #[strum(to_string = "schedule.missed")]
    ScheduleMissed,
    /// A schedule cannot run, because its author lost a permission or its repository is gone.
    #[strum(to_string = "schedule.blocked")]
    ScheduleBlocked,
    /// A join token was revoked.
    #[strum(to_string = "token.revoked")]
    TokenRevoked,
    /// A VM was assigned to a host.
    #[strum(to_string = "vm.placed")]
    VmPlaced,
    /// A user edited a VM or requested an action on it. Also emitted for the VMs of a lost host
    /// when an operator removes that host.
    #[strum(to_string = "vm.changed")]
    VmChanged,
    /// A VM was renamed.
    #[strum(to_string = "vm.renamed")]
    VmRenamed,
    /// An agent reported a new state of a VM.
    #[strum(to_string = "vm.observed")]
    VmObserved,
    /// A stop or restart forced a guest off, because it did not shut down in time.
    #[strum(to_string = "vm.forced-off")]
    VmForcedOff,
    /// A VM's disks hold all the data of a backup.
    #[strum(to_string = "vm.restored")]
    VmRestored,
    /// A restore of a VM failed.
    #[strum(to_string = "vm.restore-failed")]
    VmRestoreFailed,
    /// A VM runs from a new root disk, and has passed its health check.
    #[strum(to_string = "vm.rebuilt")]
    VmRebuilt,
    /// The rebuild of a VM failed or was cancelled, and the VM has its previous root disk.
    #[strum(to_string = "vm.rebuild-failed")]
    VmRebuildFailed,
    /// The rollout of a blueprint's revision started.
    #[strum(to_string = "rollout.started")]
    RolloutStarted,
    /// A rollout began a wave, or was paused, resumed, retried or expedited.
    #[strum(to_string = "rollout.progressed")]
    RolloutProgressed,
    /// A rollout stopped because sites failed, or was rolled back.
    #[strum(to_string = "rollout.halted")]
    RolloutHalted,
    /// A rollout has been through all sites that can be reached.
    #[strum(to_string = "rollout.finished")]
    RolloutFinished,
    /// A blueprint changed a site, whose guests then passed their checks.
    #[strum(to_string = "blueprint.site-updated")]
    BlueprintSiteUpdated,
    /// A blueprint could not be applied to a site, or its guests failed their checks.
    #[strum(to_string = "blueprint.site-failed")]
    BlueprintSiteFailed,
    /// A site's resources began to differ from their blueprint.
    #[strum(to_string = "blueprint.drifted")]
    BlueprintDrifted,
    /// The manifests of a new commit were applied.
    #[strum(to_string = "git-source.applied")]
    GitSourceApplied,
    /// Fetching or applying a branch began to fail.
    #[strum(to_string = "git-source.failed")]
    GitSourceFailed,
    /// A step was requested for the VMs of an import batch, or one of them was imported.
    #[strum(to_string = "import.changed")]
    ImportChanged,
    /// The copy, boot test or cutover of an imported VM failed.
    #[strum(to_string = "import.failed")]
    ImportFailed,
    /// A backup passed a boot test.
    #[strum(to_string = "backup.boot-test-passed")]
    BootTestPassed,
    /// A backup failed a boot test.
    #[strum(to_string = "backup.boot-test-failed")]
    BootTestFailed,
    /// A VM was started or stopped locally on its host.
    #[strum(to_string = "vm.overridden")]
    VmOverridden,
    /// A user opened a VM's serial console or display.
    #[strum(to_string = "vm.console-opened")]
    VmConsoleOpened,
    /// A user asked to run a program or access a file in a guest, or to export its disks.
    #[strum(to_string = "vm.guest-accessed")]
    VmGuestAccessed,
    /// A migration started.
    #[strum(to_string = "vm.migrating")]
    VmMigrating,
    /// A migration switched over to the destination host.
    #[strum(to_string = "vm.migrated")]
    VmMigrated,
    /// A VM was reassigned because its host is lost.
    #[strum(to_string = "vm.failed-over")]
    VmFailedOver,
    /// A VM was taken over by hand although another copy existed, or ran on a host that it is not
    /// assigned to. The disks of both are kept.
    #[strum(to_string = "vm.ran-twice")]
    VmRanTwice,
    /// A host kept the disks of an old copy or an unused replica of a VM.
    #[strum(to_string = "vm.disks-kept")]
    VmDisksKept,
    /// A VM's missing disks are being replaced from a replica or backup, or with empty ones.
    #[strum(to_string = "vm.recovering")]
    VmRecovering,
    /// A VM is being stopped to make room for one of higher priority.
    #[strum(to_string = "vm.preempted")]
    VmPreempted,
    /// A host was chosen for a VM's disk replica.
    #[strum(to_string = "vm.replica-placed")]
    VmReplicaPlaced,
    /// A VM was imported or updated from its host after a restore.
    #[strum(to_string = "vm.resynced")]
    VmResynced,
}

/// Selects all events or only user actions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventScope {
    Everything,
    /// Selects only the events that record user actions.
    Audit,
}

/// The cluster's event log. Keeps the latest [`EVENTS_RETAINED`] user actions and, separately, the
/// same number of other events.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventLog {
    /// Two ring buffers: index 0 holds system events and index 1 holds user actions.
    rings: [EventRing; 2],
    /// Number of events of each kind that has occurred, including evicted events.
    totals: Vec<(EventKind, u64)>,
    /// Number of operations of each kind that were done, failed and cancelled.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    operation_totals: Vec<(OperationKind, [u64; 3])>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct EventRing {
    events: Queue<Event>,
    /// Events up to and including this Raft log index may have been evicted from the ring buffer.
    evicted: LogIndex,
}

/// A reader asked for events that are no longer kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("events up to {evicted} are no longer kept; read the current state and resume from there")]
pub struct EventsEvicted {
    pub evicted: LogIndex,
}

impl EventLog {
    pub(crate) fn push(&mut self, event: Event) {
        match self.totals.iter_mut().find(|(kind, _)| *kind == event.kind) {
            Some((_, total)) => *total += 1,
            None => self.totals.push((event.kind, 1)),
        }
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

    /// Returns the Raft log index just before the newest `count` events. Pass it to [`Self::after`]
    /// to read those events.
    ///
    /// That read may yield more than `count` events, because events with the same log index are
    /// always returned together. It yields fewer if the event log holds fewer.
    pub fn before_newest(&self, scope: EventScope, count: usize) -> LogIndex {
        self.before_newest_matching(scope, count, |_| true)
    }

    /// Like [`Self::before_newest`], but counts only the events for which `matches` is true.
    pub fn before_newest_matching(
        &self,
        scope: EventScope,
        count: usize,
        matches: impl Fn(&Event) -> bool,
    ) -> LogIndex {
        let indexes = |ring: &EventRing| -> Vec<LogIndex> {
            ring.events
                .iter()
                .rev()
                .filter(|event| matches(event))
                .take(count)
                .map(|event| event.index)
                .collect()
        };
        let mut newest: Vec<LogIndex> = self.rings(scope).iter().flat_map(indexes).collect();
        newest.sort_unstable_by_key(|index| Reverse(*index));
        let oldest = count.checked_sub(1).and_then(|last| newest.get(last));
        oldest
            .map_or(LogIndex(0), |oldest| LogIndex(oldest.0.saturating_sub(1)))
            .max(self.evicted(scope))
    }

    /// Returns the Raft log index of the newest event, or 0 if there is none.
    pub fn newest(&self, scope: EventScope) -> LogIndex {
        let last = self.rings(scope).iter().filter_map(|ring| ring.events.iter().next_back());
        last.map(|event| event.index).max().unwrap_or_default()
    }

    pub(crate) fn count_operation(&mut self, kind: OperationKind, status: &OperationStatus) {
        let result = match status {
            OperationStatus::Running => return,
            OperationStatus::Done => 0,
            OperationStatus::Failed { .. } => 1,
            OperationStatus::Cancelled { .. } => 2,
        };
        let totals = &mut self.operation_totals;
        let index = totals.iter().position(|(known, _)| *known == kind).unwrap_or(totals.len());
        if index == totals.len() {
            totals.push((kind, [0; 3]));
        }
        totals[index].1[result] += 1;
    }

    /// Yields how many operations have ended since the cluster was created, by kind and result.
    pub fn operation_totals(&self) -> impl Iterator<Item = (OperationKind, &'static str, u64)> {
        self.operation_totals.iter().flat_map(|&(kind, [done, failed, cancelled])| {
            [(kind, "done", done), (kind, "failed", failed), (kind, "cancelled", cancelled)]
        })
    }

    /// Returns how many events of `kind` have occurred since the cluster was created.
    pub fn total(&self, kind: EventKind) -> u64 {
        self.totals.iter().find(|(known, _)| *known == kind).map_or(0, |(_, total)| *total)
    }

    /// The events of the last applied Raft log entry, which has `index`, in no particular order.
    pub(crate) fn of_latest_entry(&self, index: LogIndex) -> impl Iterator<Item = &Event> {
        let newest_first = self.rings.iter().map(|ring| ring.events.iter().rev());
        newest_first.flat_map(move |events| events.take_while(move |event| event.index == index))
    }

    /// All kept events, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &Event> {
        merged(&self.rings, LogIndex(0))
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
    /// Whether the event records a user's action. A request that was denied access does not count.
    fn is_user_action(&self) -> bool {
        match self.kind {
            EventKind::AccessRefused => false,
            // These events come from commands that an operator runs locally on a server. They count
            // as user actions, even though no API user is involved.
            EventKind::ClusterInitialised
            | EventKind::ClusterRecovered
            | EventKind::ClusterRestored
            | EventKind::VmOverridden => true,
            _ => match self.actor {
                // A join counts as a user action, because a user issued the join token.
                Actor::User { .. } | Actor::Token(_) | Actor::Unknown { .. } => true,
                Actor::PeerCluster { ref user, .. } => user.is_some(),
                Actor::System | Actor::Host(_) | Actor::Member(_) => false,
            },
        }
    }
}

/// Iterates over the events of all `rings`, ordered by Raft log index. Skips events before index
/// `first`.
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
    use novacron_protocol::UserId;
    use novacron_protocol::encoding::tagged;
    use uuid::Uuid;

    fn event(index: u64, kind: EventKind, actor: Actor) -> Event {
        let (index, at, object) = (LogIndex(index), Timestamp(index), None);
        Event { index, ordinal: 0, at, kind, object, project: None, actor, message: String::new() }
    }

    #[test]
    fn system_events_and_rejections_do_not_evict_audit_events() {
        let ann = Actor::User { id: UserId::from_uuid(Uuid::nil()), name: "ann".parse().unwrap() };
        let mut log = EventLog::default();
        log.push(event(1, EventKind::Deleted(ResourceKind::Vm), ann.clone()));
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
        assert_eq!(log.total(EventKind::VmObserved), last / 2 - 1);
        assert!(rest.is_sorted_by_key(|event| event.index), "both rings are merged in log order");
        assert_eq!(tagged::decode(&tagged::encode(&log).unwrap(), usize::MAX), Ok(log));
    }
}
