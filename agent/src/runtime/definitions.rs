//! Finds out what somebody else has changed of a VM's domain: each time that the agent has defined or changed it,
//! it notes what it is defined from, and later on compares with that.

use std::collections::BTreeSet;

use novacron_protocol::VmId;

use crate::hypervisor::{Definition, Hypervisor, HypervisorError};
use crate::vm_files::VmFiles;

/// Whose domains are to be compared next.
#[derive(Debug, Default)]
pub(super) struct Turns {
    wanted: BTreeSet<VmId>,
    /// The last one whose turn it was.
    last: Option<VmId>,
}

/// A few VMs are all compared at each look at the hypervisor, and a thousand in the course of an hour.
const PER_LOOK: usize = 4;

impl Turns {
    /// The hypervisor says that this one was changed.
    pub(super) fn want(&mut self, vm: VmId) {
        self.wanted.insert(vm);
    }

    /// It is the turn of the next few of `vms`, which are sorted: the hypervisor does not tell of every change.
    pub(super) fn handle_look(&mut self, vms: &[VmId]) {
        let next = vms.partition_point(|vm| Some(*vm) <= self.last);
        let turn = vms[next..].iter().chain(&vms[..next]).take(PER_LOOK);
        for vm in turn {
            self.wanted.insert(*vm);
            self.last = Some(*vm);
        }
    }

    pub(super) fn take(&mut self) -> BTreeSet<VmId> {
        std::mem::take(&mut self.wanted)
    }
}

/// How a guest stands to what the agent has asked of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Guest {
    /// It has all of that, or will when it starts.
    Settled,
    /// It may let go of a disk or a CPU at any time, which is nobody's doing.
    Lagging,
}

/// Notes that the domain is as the agent made it. If that fails, its own changes count as somebody else's.
pub(super) fn note(vms: &VmFiles, hypervisor: &dyn Hypervisor, vm: VmId, guest: Guest) {
    let noted = hypervisor.definition(vm).and_then(|defined| {
        let definition = match guest {
            Guest::Settled => {
                let live = hypervisor.live_definition(vm)?;
                digest(&defined, Some(live.as_ref().unwrap_or(&defined)))?
            }
            Guest::Lagging => digest(&defined, None)?,
        };
        vms.note_definition(vm, &definition).map_err(|error| refused(&error))
    });
    if let Err(error) = noted {
        tracing::warn!(%vm, %error, "cannot note what its domain is defined from");
    }
}

/// The parts that are not as noted, by their tags. A domain of which nothing is noted has come from another host, and
/// is as it should be.
pub(super) fn changes(
    vms: &VmFiles,
    hypervisor: &dyn Hypervisor,
    vm: VmId,
) -> Result<Vec<String>, HypervisorError> {
    let now = digest(&hypervisor.definition(vm)?, hypervisor.live_definition(vm)?.as_deref())?;
    let Some(noted) = vms.noted_definition(vm).map_err(|error| refused(&error))? else {
        vms.note_definition(vm, &now).map_err(|error| refused(&error))?;
        return Ok(Vec::new());
    };
    Ok(now.changes_since(&noted).into_iter().map(str::to_owned).collect())
}

fn digest(defined: &str, guest: Option<&str>) -> Result<Definition, HypervisorError> {
    let definition = Definition::of(defined).and_then(|definition| match guest {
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
    fn every_vm_has_its_turn_and_one_that_was_changed_has_it_now() {
        let mut turns = Turns::default();
        turns.handle_look(&[]);
        assert_eq!(turns.take(), BTreeSet::new());
        let mut look = |vms: u64, also: Option<u64>| {
            turns.handle_look(&(1..=vms).map(vm_id).collect::<Vec<_>>());
            also.into_iter().for_each(|vm| turns.want(vm_id(vm)));
            turns.take().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(look(6, None), [1, 2, 3, 4].map(vm_id));
        assert_eq!(look(6, Some(3)), [1, 2, 3, 5, 6].map(vm_id));
        assert_eq!(look(2, None), [1, 2].map(vm_id), "those that came last have gone");
    }
}
