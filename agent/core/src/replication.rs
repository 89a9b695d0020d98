//! Schedules disk replication: one VM at a time, most overdue first.
//!
//! The schedule is not persisted. A newly added VM, as after an agent restart, is due at once, and
//! the caller asks the replica host for the replica's age before copying.

use std::collections::BTreeMap;
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::types::backoff::Backoff;

/// The next replication time of each replicated VM.
#[derive(Debug, Default)]
pub struct ReplicationSchedule(BTreeMap<VmId, ScheduleEntry>);

#[derive(Debug, Clone, Copy)]
struct ScheduleEntry {
    interval: Duration,
    next: Duration,
    /// Number of consecutive failed attempts.
    failures: u32,
}

/// Initial and maximum retry delay after a failed replication. The VM's interval also caps the
/// delay.
const RETRY: Backoff = Backoff { first: Duration::from_secs(10), max: Duration::from_secs(600) };

impl ReplicationSchedule {
    /// Replaces the set of replicated VMs and their intervals.
    pub fn handle_wanted(&mut self, now: Duration, wanted: &BTreeMap<VmId, Duration>) {
        self.0.retain(|vm, _| wanted.contains_key(vm));
        for (vm, interval) in wanted {
            let due_now = ScheduleEntry { interval: *interval, next: now, failures: 0 };
            let entry = self.0.entry(*vm).or_insert(due_now);
            if entry.interval != *interval {
                *entry = due_now;
            }
        }
    }

    /// Schedules the replication of `vm` immediately, for example because its replica host changed.
    pub fn schedule_now(&mut self, now: Duration, vm: VmId) {
        if let Some(entry) = self.0.get_mut(&vm) {
            (entry.next, entry.failures) = (now, 0);
        }
    }

    /// Returns the VM whose replication is most overdue, or `None` if no replication is due.
    pub fn due(&self, now: Duration) -> Option<VmId> {
        let due = self.0.iter().filter(|(_, entry)| entry.next <= now);
        due.min_by_key(|(_, entry)| entry.next).map(|(vm, _)| *vm)
    }

    pub fn poll_timeout(&self) -> Option<Duration> {
        self.0.values().map(|entry| entry.next).min()
    }

    /// Schedules the next replication of `vm`, whose replica is now `age` old.
    pub fn handle_copied(&mut self, now: Duration, vm: VmId, age: Duration) {
        if let Some(entry) = self.0.get_mut(&vm) {
            (entry.next, entry.failures) = (now + entry.interval.saturating_sub(age), 0);
        }
    }

    pub fn handle_failed(&mut self, now: Duration, vm: VmId) {
        let Some(entry) = self.0.get_mut(&vm) else { return };
        entry.next = now + RETRY.next_delay(&mut entry.failures).min(entry.interval);
    }

    /// Returns the replication interval of `vm`, or `None` if it is not replicated.
    pub fn interval(&self, vm: VmId) -> Option<Duration> {
        self.0.get(&vm).map(|entry| entry.interval)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vm::testing::desired_vm;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn vm(n: u128) -> VmId {
        desired_vm(n).id
    }

    #[test]
    fn most_overdue_vm_is_replicated_first() {
        let mut schedule = ReplicationSchedule::default();
        let wanted = BTreeMap::from([(vm(1), at(60)), (vm(2), at(900))]);
        schedule.handle_wanted(at(0), &wanted);
        assert_eq!(schedule.due(at(0)), Some(vm(1)));
        schedule.handle_copied(at(100), vm(1), at(0));
        assert_eq!(
            schedule.due(at(200)),
            Some(vm(2)),
            "a slow replication delays another VM only once"
        );
        // Simulate learning, as after an agent restart, that VM 2 has a 600 s old disk replica.
        schedule.handle_copied(at(200), vm(2), at(600));
        assert_eq!((schedule.due(at(200)), schedule.poll_timeout()), (Some(vm(1)), Some(at(160))));
        schedule.handle_copied(at(200), vm(1), at(0));
        assert_eq!((schedule.due(at(259)), schedule.due(at(260))), (None, Some(vm(1))));
        schedule.handle_wanted(at(260), &BTreeMap::from([(vm(2), at(900))]));
        assert_eq!((schedule.due(at(499)), schedule.due(at(500))), (None, Some(vm(2))));
    }

    #[test]
    fn retry_backoff_is_capped_by_the_interval() {
        let mut schedule = ReplicationSchedule::default();
        schedule.handle_wanted(at(0), &BTreeMap::from([(vm(1), at(60)), (vm(2), at(86_400))]));
        let mut waits = |vm| {
            [(); 8].map(|()| {
                schedule.handle_failed(at(0), vm);
                schedule.0[&vm].next.as_secs()
            })
        };
        assert_eq!(waits(vm(1)), [10, 20, 40, 60, 60, 60, 60, 60]);
        assert_eq!(waits(vm(2)), [10, 20, 40, 80, 160, 320, 600, 600]);
        schedule.schedule_now(at(5), vm(2));
        assert_eq!(schedule.due(at(5)), Some(vm(2)));
    }
}
