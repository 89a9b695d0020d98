//! Index-based selection of VMs, for filtered lists.

use imbl::OrdSet;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmState;
use novacron_protocol::{HostId, Name, VmId};

use super::State;
use crate::resources::host::Host;
use crate::resources::vm::{Vm, VmKey};

/// A VM list filter that can be evaluated with an index.
#[derive(Debug, Clone, Copy)]
pub enum VmFilter<'a> {
    Project(&'a Name),
    Host(HostId),
    Label(&'a str, &'a str),
    /// Selects VMs by their last reported state, as given by [`Vm::indexed_state`].
    State(Option<VmState>),
    /// Selects VMs whose host is disconnected.
    Unreachable,
    Unplaced,
    NamePrefix(&'a str),
}

/// Maximum number of VM ids to collect from an index for one filter. Above this limit, matches are
/// so common that a plain scan quickly fills a page of results.
const GATHERED_MAX: usize = 2_000;

impl State {
    /// Returns the VMs that may match `filters` and have ids above `after`, in id order.
    ///
    /// Only the most selective filter is applied, so the caller must still check each VM.
    pub fn vms_like<'a>(
        &'a self,
        filters: &[VmFilter<'_>],
        after: Option<VmId>,
    ) -> Box<dyn Iterator<Item = &'a Vm> + 'a> {
        let vms = &self.resources.vms;
        match filters.iter().filter_map(|filter| self.candidates(filter)).min_by_key(OrdSet::len) {
            Some(ids) => Box::new(vms.select(ids, after)),
            None => Box::new(vms.after(after)),
        }
    }

    /// The VMs that may match `filter`, or `None` if a full scan is needed.
    fn candidates(&self, filter: &VmFilter<'_>) -> Option<OrdSet<VmId>> {
        let vms = &self.resources.vms;
        match *filter {
            VmFilter::Project(name) => Some(vms.ids_with_key(&VmKey::Project(name.clone()))),
            VmFilter::Host(host) => Some(vms.ids_with_key(&VmKey::Host(host))),
            VmFilter::Label(key, value) => Some(vms.ids_with_label(key, value)),
            // Once an operator confirms that a host is off, its VMs count as stopped. The index may
            // still list them as running, so scan all VMs instead.
            VmFilter::State(Some(VmState::Stopped)) if self.has_host_down() => None,
            VmFilter::State(state) => Some(vms.ids_with_key(&VmKey::State(state))),
            VmFilter::Unplaced => Some(vms.ids_with_key(&VmKey::Unplaced)),
            VmFilter::Unreachable => {
                let is_lost = |host: &&Host| host.status.connectivity == Connectivity::Disconnected;
                let keys = self.hosts().filter(is_lost).map(|host| VmKey::Host(host.meta.id));
                gather(keys.flat_map(|key| vms.ids_with_key(&key)))
            }
            VmFilter::NamePrefix("") => None,
            VmFilter::NamePrefix(prefix) => gather(vms.ids_with_name_prefix(prefix)),
        }
    }

    fn has_host_down(&self) -> bool {
        self.hosts().any(|host| host.status.connectivity == Connectivity::Down)
    }
}

fn gather(ids: impl Iterator<Item = VmId>) -> Option<OrdSet<VmId>> {
    let ids: Vec<VmId> = ids.take(GATHERED_MAX + 1).collect();
    (ids.len() <= GATHERED_MAX).then(|| ids.into())
}
