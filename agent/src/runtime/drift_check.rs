//! Detects drift: changes made to a libvirt domain outside NovaCron. Whenever the agent itself
//! changes a domain, it saves a digest of the domain XML. A drift check compares the current XML
//! with that digest.

use std::collections::BTreeSet;

use novacron_protocol::VmId;

use crate::hypervisor::{DefinitionDigest, Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::layout::VmFiles;

/// VMs waiting to be checked for changes made outside NovaCron.
#[derive(Debug, Default)]
pub(super) struct DriftCheckQueue {
    wanted: BTreeSet<VmId>,
    /// The VM most recently queued for a periodic drift check. The round robin continues after this
    /// VM.
    last: Option<VmId>,
}

/// Number of VMs checked for changes made outside NovaCron each time the agent polls the
/// hypervisor. Checking a thousand VMs takes about an hour.
const CHECKS_PER_POLL: usize = 4;

impl DriftCheckQueue {
    /// Queues `vm` to be checked for changes made outside NovaCron. Called when the hypervisor
    /// reports a change to its domain.
    pub(super) fn push(&mut self, vm: VmId) {
        self.wanted.insert(vm);
    }

    /// Queues the next few `vms`, in round-robin order, to be checked for changes made outside
    /// NovaCron. `vms` must be sorted. Periodic checks are needed because libvirt does not report
    /// every change.
    pub(super) fn handle_poll(&mut self, vms: &[VmId]) {
        let next = vms.partition_point(|vm| Some(*vm) <= self.last);
        let batch = vms[next..].iter().chain(&vms[..next]).take(CHECKS_PER_POLL);
        for vm in batch {
            self.wanted.insert(*vm);
            self.last = Some(*vm);
        }
    }

    pub(super) fn take(&mut self) -> BTreeSet<VmId> {
        std::mem::take(&mut self.wanted)
    }
}

/// Whether a running guest has finished applying the hardware changes that the agent requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LiveState {
    /// No hardware change is in progress. Each requested change is either complete or deferred to
    /// the guest's next start.
    Settled,
    /// The guest may still be unplugging a disk or vCPU at the agent's request. The resulting
    /// change to the domain must not be reported as made outside NovaCron.
    Lagging,
}

/// Saves a digest of the domain's current XML. Later checks compare the XML with this digest to
/// detect changes made outside NovaCron. A failure is only logged, but those checks then mistake
/// the agent's own changes for outside changes.
pub(super) fn record(vms: &VmFiles, hypervisor: &dyn Hypervisor, vm: VmId, guest: LiveState) {
    let recorded = hypervisor.definition(vm).and_then(|defined| {
        let definition = match guest {
            LiveState::Settled => {
                let live = hypervisor.live_definition(vm)?;
                digest(&defined, Some(live.as_ref().unwrap_or(&defined)))?
            }
            LiveState::Lagging => digest(&defined, None)?,
        };
        vms.record_definition(vm, &definition).map_err(|error| refused(&error))
    });
    if let Err(error) = recorded {
        tracing::warn!(%vm, %error, "cannot record domain definition");
    }
}

/// Returns the names of the domain XML elements that changed since the agent last saved a digest of
/// the XML. A VM may have no saved digest, for example after a migration. In that case, saves one
/// and reports no changes.
pub(super) fn changes(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: VmId,
) -> HypervisorResult<Vec<String>> {
    let now = digest(&hypervisor.definition(vm)?, hypervisor.live_definition(vm)?.as_deref())?;
    let Some(recorded) = vms.recorded_definition(vm).map_err(|error| refused(&error))? else {
        vms.record_definition(vm, &now).map_err(|error| refused(&error))?;
        return Ok(Vec::new());
    };
    Ok(now.changes_since(&recorded).into_iter().map(str::to_owned).collect())
}

fn digest(defined: &str, guest: Option<&str>) -> HypervisorResult<DefinitionDigest> {
    let definition = DefinitionDigest::of(defined).and_then(|definition| match guest {
        Some(xml) => definition.with_guest(xml),
        None => Ok(definition),
    });
    definition.map_err(|error| refused(&error))
}

fn refused(error: &dyn std::error::Error) -> HypervisorError {
    HypervisorError::Refused(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::vm_id;

    #[test]
    fn vms_are_checked_round_robin_and_on_change() {
        let mut queue = DriftCheckQueue::default();
        queue.handle_poll(&[]);
        assert_eq!(queue.take(), BTreeSet::new());
        let mut poll = |vms: u64, also: Option<u64>| {
            queue.handle_poll(&(1..=vms).map(vm_id).collect::<Vec<_>>());
            also.into_iter().for_each(|vm| queue.push(vm_id(vm)));
            queue.take().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(poll(6, None), [1, 2, 3, 4].map(vm_id));
        assert_eq!(poll(6, Some(3)), [1, 2, 3, 5, 6].map(vm_id));
        assert_eq!(poll(2, None), [1, 2].map(vm_id), "the round robin wraps after VMs are removed");
    }
}
