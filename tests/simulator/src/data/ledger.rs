//! The true history of all disk contents, against which no clock or record of the product counts.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use novacron_protocol::{ObjectId, OperationId, VmId};

use super::DataWorld;
use crate::checks::{Invariant, Violation};
use crate::world::RunSummary;

/// How long the trash keeps an entry.
pub(super) const RETENTION: Duration = Duration::from_secs(200);

/// The content of a disk, known by the number of the last write that it holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Content(usize);

impl Content {
    pub(super) const BLANK: Self = Self(0);
}

/// A step that must happen exactly once if its operation succeeds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effect {
    /// A snapshot or revert, by the number of its action.
    Action(VmId, u32),
    Restore(OperationId),
}

/// A copy that the product has deleted or overwritten.
#[derive(Debug)]
struct Erasure {
    vm: VmId,
    content: Content,
    /// Whether the owner has asked for that, or the retention has ended.
    is_allowed: bool,
    what: String,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) now: Duration,
    pub(super) summary: RunSummary,
    /// The content before each write.
    parents: Vec<Content>,
    /// The time and result of each VM's latest write.
    latest: BTreeMap<VmId, (Duration, Content)>,
    /// The writes that their owner has given up, or whose retention has ended.
    released: BTreeSet<Content>,
    erased: Vec<Erasure>,
    pub(super) effects: BTreeMap<Effect, u32>,
    /// The VMs with a write that their replica lacks.
    pub(super) unreplicated: BTreeSet<VmId>,
    pub(super) purged_vms: BTreeSet<VmId>,
    pub(super) purged_entries: BTreeSet<ObjectId>,
    events: Vec<(Duration, String)>,
}

impl Ledger {
    /// Whether `copy` holds all writes of `content`.
    pub(super) fn includes(&self, mut copy: Content, content: Content) -> bool {
        while copy > content {
            copy = self.parents[copy.0 - 1];
        }
        copy == content
    }

    pub(super) fn latest(&self, vm: VmId) -> Content {
        self.latest.get(&vm).map_or(Content::BLANK, |(_, content)| *content)
    }

    /// Whether `content` has a write that must stay recoverable.
    pub(super) fn is_wanted(&self, vm: VmId, content: Content) -> bool {
        content != Content::BLANK
            && !self.released.contains(&content)
            && !self.purged_vms.contains(&vm)
    }

    pub(super) fn erase(
        &mut self,
        vm: VmId,
        content: Content,
        is_allowed: bool,
        what: impl Display,
    ) {
        self.erased.push(Erasure { vm, content, is_allowed, what: what.to_string() });
    }

    pub(super) fn record_effect(&mut self, effect: Effect) {
        *self.effects.entry(effect).or_default() += 1;
    }

    pub(super) fn note(&mut self, event: String) {
        self.events.push((self.now, event));
    }

    /// Returns the events that name the same VM as `text`, or none.
    pub(super) fn events_like(&self, text: &str) -> Vec<String> {
        let vm_in = |text: &str| Some(text.split_once(VM_PREFIX)?.1.get(..3)?.to_owned());
        let events =
            self.events.iter().filter(|(_, it)| vm_in(it).is_none_or(|vm| Some(vm) == vm_in(text)));
        events.map(|(at, event)| format!("{:>7.1}  {event}", at.as_secs_f64())).collect()
    }
}

const VM_PREFIX: &str = "guest-";

/// Returns the name of a VM, whose id is its serial number.
pub(super) fn name_of(vm: VmId) -> String {
    format!("{VM_PREFIX}{:03}", vm.as_uuid().as_u128())
}

impl DataWorld {
    /// Lets the guest of `vm` on host `node` write once.
    pub(super) fn write(&mut self, node: usize, vm: VmId) -> Result<(), Violation> {
        let Some(disk) = self.hosts[node].files.disk(vm) else { return Ok(()) };
        let (old, current_at) = (disk.content, disk.current_at);
        let (written_at, latest) = self.ledger.latest.get(&vm).copied().unwrap_or_default();
        // Older data is the best there is, once a fault has destroyed all that is newer.
        if old != latest && current_at < written_at && self.has_newer_than(vm, old, latest) {
            let detail = format!(
                "{} runs on h{} with {old:?}, but has written {latest:?}",
                name_of(vm),
                node + 1
            );
            return Err(Invariant::NoSilentRollback.violated(detail));
        }
        self.ledger.parents.push(old);
        let written = (self.now(), Content(self.ledger.parents.len()));
        self.ledger.latest.insert(vm, written);
        if let Some(disk) = self.hosts[node].files.disk(vm) {
            (disk.current_at, disk.content) = written;
        }
        Ok(())
    }

    /// Whether a copy of `latest` exists, or any copy at all of a disk that is now blank.
    fn has_newer_than(&self, vm: VmId, old: Content, mut latest: Content) -> bool {
        while old == Content::BLANK && self.ledger.parents[latest.0 - 1] != old {
            latest = self.ledger.parents[latest.0 - 1];
        }
        self.ledger.is_wanted(vm, latest) && self.has_copy_of(latest)
    }

    /// Checks that no copy that was just erased was the last one of a wanted write.
    pub(super) fn check_erased(&mut self) -> Result<(), Violation> {
        // Allowed erasures come first, because they release content that others erase in this step.
        let mut erased = std::mem::take(&mut self.ledger.erased);
        erased.sort_by_key(|erasure| !erasure.is_allowed);
        for Erasure { vm, mut content, is_allowed, what } in erased {
            if is_allowed {
                // The writes that the VM still builds on stay wanted.
                let mut current = self.current_content(vm).unwrap_or_default();
                while content != current {
                    if content > current {
                        self.ledger.released.insert(content);
                        content = self.ledger.parents[content.0 - 1];
                    } else {
                        current = self.ledger.parents[current.0 - 1];
                    }
                }
            } else if self.ledger.is_wanted(vm, content) && !self.has_copy_of(content) {
                let detail = format!("{} loses {content:?} with {what}", name_of(vm));
                return Err(Invariant::LastCopyIsKept.violated(detail));
            }
        }
        Ok(())
    }
}
