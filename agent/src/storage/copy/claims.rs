//! Per-VM disk locks, called claims.
//!
//! Both disk replication and cloning copy a VM's disks. Another operation, such as starting the VM,
//! can conflict with the copying. Replication is then cancelled. Cloning is not cancelled, so the
//! other operation must wait. Backups and exports take the same claim as replication.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::VmId;
use parking_lot::{Condvar, Mutex};
use tokio_util::sync::CancellationToken;

/// Per-VM disk locks that coordinate cloning, replication and other operations on this host.
#[derive(Debug, Clone, Default)]
pub(crate) struct DiskClaims(Arc<SharedClaims>);

#[derive(Debug, Default)]
struct SharedClaims {
    claims: Mutex<ClaimTable>,
    released: Condvar,
}

#[derive(Debug, Default)]
struct ClaimTable {
    /// VMs that are being cloned.
    cloned: BTreeSet<VmId>,
    /// Cancellation token of each VM whose disks are being copied for replication.
    copied: BTreeMap<VmId, CancellationToken>,
    /// For each VM, the number of operations in progress, such as a start or migration, during
    /// which its disks must not be copied for replication.
    held: BTreeMap<VmId, u32>,
}

/// A lock on one VM's disks, released on drop.
#[derive(Debug)]
pub(crate) struct DiskClaim {
    claims: DiskClaims,
    vm: VmId,
    kind: ClaimKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClaimKind {
    Clone,
    Copy,
    Hold,
}

/// Time to wait for a cancelled disk copy to stop. Exceeds the 10 s allowed for QEMU to end a
/// capture's jobs.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(15);

impl DiskClaims {
    /// Whether `vm` is being cloned.
    pub(crate) fn is_cloned(&self, vm: VmId) -> bool {
        self.0.claims.lock().cloned.contains(&vm)
    }

    /// Whether an operation such as a start or migration is using the disks of `vm`.
    pub(crate) fn is_held(&self, vm: VmId) -> bool {
        self.0.claims.lock().held.contains_key(&vm)
    }

    /// Locks the disks of `vm` for cloning, and cancels any copy in progress for replication.
    /// Returns `None` if `vm` is already being cloned.
    pub(crate) fn clone_from(&self, vm: VmId) -> Option<DiskClaim> {
        if !self.0.claims.lock().cloned.insert(vm) {
            return None;
        }
        self.end_copy(vm);
        Some(self.claim(vm, ClaimKind::Clone))
    }

    /// Locks the disks of `vm` so that disk replication can copy them. Returns `None` if they are
    /// already locked. If another operation later needs the disks, it fires `cancellation` to stop
    /// the copying.
    pub(crate) fn copy(&self, vm: VmId, cancellation: &CancellationToken) -> Option<DiskClaim> {
        let mut all = self.0.claims.lock();
        if all.cloned.contains(&vm) || all.held.contains_key(&vm) || all.copied.contains_key(&vm) {
            return None;
        }
        all.copied.insert(vm, cancellation.clone());
        Some(self.claim(vm, ClaimKind::Copy))
    }

    /// Locks the disks of `vm` so that no new copy can start. The caller can then safely clean up
    /// after the previous one. Returns `None` if a copy is in progress.
    pub(crate) fn between_copies(&self, vm: VmId) -> Option<DiskClaim> {
        let mut all = self.0.claims.lock();
        if all.copied.contains_key(&vm) || all.cloned.contains(&vm) {
            return None;
        }
        all.copied.insert(vm, CancellationToken::new());
        Some(self.claim(vm, ClaimKind::Copy))
    }

    /// Locks the disks of `vm` against replication. Cancels any disk copy in progress for
    /// replication and waits for it to stop.
    pub(crate) fn hold(&self, vm: VmId) -> DiskClaim {
        *self.0.claims.lock().held.entry(vm).or_default() += 1;
        self.end_copy(vm);
        self.claim(vm, ClaimKind::Hold)
    }

    fn claim(&self, vm: VmId, kind: ClaimKind) -> DiskClaim {
        DiskClaim { claims: self.clone(), vm, kind }
    }

    fn end_copy(&self, vm: VmId) {
        let mut all = self.0.claims.lock();
        let Some(cancellation) = all.copied.get(&vm) else { return };
        cancellation.cancel();
        let is_copied = |all: &mut ClaimTable| all.copied.contains_key(&vm);
        self.0.released.wait_while_for(&mut all, is_copied, CANCEL_TIMEOUT);
    }
}

impl DiskClaim {
    pub(crate) fn vm(&self) -> VmId {
        self.vm
    }
}

impl Drop for DiskClaim {
    fn drop(&mut self) {
        let mut all = self.claims.0.claims.lock();
        match self.kind {
            ClaimKind::Clone => drop(all.cloned.remove(&self.vm)),
            ClaimKind::Copy => drop(all.copied.remove(&self.vm)),
            ClaimKind::Hold => {
                let left = all.held.get(&self.vm).map_or(0, |count| count - 1);
                match left {
                    0 => drop(all.held.remove(&self.vm)),
                    _ => drop(all.held.insert(self.vm, left)),
                }
            }
        }
        self.claims.0.released.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::vm_id;

    #[test]
    fn replication_copy_yields_to_every_other_claim() {
        let (claims, vm) = (DiskClaims::default(), vm_id(1));
        for disturb in [DiskClaims::hold as fn(&DiskClaims, VmId) -> DiskClaim, |claims, vm| {
            claims.clone_from(vm).unwrap()
        }] {
            let cancellation = CancellationToken::new();
            let copy = claims.copy(vm, &cancellation).unwrap();
            assert!(claims.copy(vm, &cancellation).is_none(), "one copy at a time");
            let copying = std::thread::spawn(move || {
                while !cancellation.is_cancelled() {
                    std::thread::yield_now();
                }
                drop(copy);
            });
            let disturbance = disturb(&claims, vm);
            assert!(claims.copy(vm, &CancellationToken::new()).is_none());
            copying.join().unwrap();
            drop(disturbance);
        }
        let (first, second) = (claims.hold(vm), claims.hold(vm));
        drop(first);
        assert!(
            claims.copy(vm, &CancellationToken::new()).is_none(),
            "the second claim is still held"
        );
        drop(second);
        assert!(claims.copy(vm, &CancellationToken::new()).is_some());
    }
}
