//! The state of a VM whose disks move to another pool, one after the other.

use novacron_protocol::storage::disk_move::{DiskMove, DiskMoveOutcome, DiskMovePhase};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{ByteCount, HostId, Name};
use serde::{Deserialize, Serialize};

use super::Vm;

/// The disk that is moving, and those that follow it to the same pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskMoveQueue {
    pub current: DiskMove,
    /// Names of data disks. The root disk always moves first.
    pub waiting: Vec<Name>,
}

impl Vm {
    /// Returns the name (`None` for the root disk), pool and size of each disk in the spec.
    pub(crate) fn named_disks(
        &self,
    ) -> impl Iterator<Item = (Option<&Name>, Option<&Name>, ByteCount)> {
        let has_root = self.status.boot.as_ref().is_some_and(|boot| boot.disk().is_some());
        let root = has_root.then(|| (None, self.spec.root.pool.as_ref(), self.root_disk()));
        let data = self.spec.disks.iter().map(|it| (Some(&it.name), it.pool.as_ref(), it.size));
        root.into_iter().chain(data)
    }

    /// Returns the pool and size of the second copy that each moving disk has or will have.
    pub(crate) fn moving_disks(&self) -> impl Iterator<Item = (Option<&Name>, ByteCount)> {
        self.status.disk_move.iter().flat_map(move |queue| {
            let DiskMove { disk, from, to, phase, .. } = &queue.current;
            self.named_disks().filter_map(move |(name, _, size)| {
                let is_current = name == disk.as_ref();
                let pool = if is_current && *phase == DiskMovePhase::Cleanup { from } else { to };
                let is_waiting = name.is_some_and(|name| queue.waiting.contains(name));
                (is_current || is_waiting).then_some((pool.as_ref(), size))
            })
        })
    }

    pub(crate) fn set_disk_pool(&mut self, disk: Option<&Name>, pool: Option<&Name>) {
        match self.spec.disks.iter_mut().find(|data| Some(&data.name) == disk) {
            Some(data) => data.pool = pool.cloned(),
            None => self.spec.root.pool = pool.cloned(),
        }
    }

    /// Returns the outcome in the `report` of `host`, if it ends the move's current phase.
    pub(crate) fn disk_move_outcome<'a>(
        &self,
        host: HostId,
        report: &'a ObservedVm,
    ) -> Option<&'a DiskMoveOutcome> {
        let queue = self.status.disk_move.as_ref().filter(|_| self.status.host == Some(host))?;
        report.disk_move.as_deref().filter(|outcome| queue.current.is_answered_by(outcome))
    }
}

impl DiskMoveQueue {
    /// Describes the current move, as in "disk data from pool a to pool b".
    pub(crate) fn describe(&self) -> String {
        let DiskMove { disk, from, to, .. } = &self.current;
        let [from, to] = [from, to].map(|pool| {
            pool.as_ref().map_or("the default location".to_owned(), |it| format!("pool {it}"))
        });
        format!("disk {} from {from} to {to}", disk.as_ref().map_or("root", Name::as_str))
    }
}
