//! Index-based selection of VMs, for filtered lists.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Unbounded};

use imbl::OrdSet;
use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::VmState;
use novacron_protocol::{HostId, Name, VmId};

use crate::resources::vm::Vm;
use crate::state::State;

/// A condition on VMs that an index can answer.
#[derive(Debug, Clone, Copy)]
pub enum VmFilter<'a> {
    Host(HostId),
    Label(&'a str, &'a str),
    /// Matches [`Vm::indexed_state`].
    State(Option<VmState>),
    /// The VM's host is disconnected.
    Unreachable,
    Unplaced,
    NamePrefix(&'a str),
}

/// Maximum ids collected for a filter. With more matches, a full scan fills a page just as quickly.
const GATHERED_MAX: usize = 2_000;

/// The sorted ids of the VMs that match one filter.
enum Candidates<'a> {
    Indexed(&'a OrdSet<VmId>),
    Gathered(BTreeSet<VmId>),
}

impl Candidates<'_> {
    fn len(&self) -> usize {
        match self {
            Self::Indexed(ids) => ids.len(),
            Self::Gathered(ids) => ids.len(),
        }
    }
}

impl State {
    /// Candidate VMs with ids above `after`, in id order. Only the most selective of `filters` is
    /// applied, so the caller must still check each VM.
    pub fn vms_like<'a>(
        &'a self,
        filters: &[VmFilter<'_>],
        after: Option<VmId>,
    ) -> Box<dyn Iterator<Item = &'a Vm> + 'a> {
        let range = (after.map_or(Unbounded, Excluded), Unbounded);
        match filters
            .iter()
            .filter_map(|filter| self.candidates(filter))
            .min_by_key(Candidates::len)
        {
            None => Box::new(self.vms_after(after)),
            Some(Candidates::Indexed(ids)) => {
                Box::new(ids.range(range).filter_map(move |id| self.vms.get(id)))
            }
            Some(Candidates::Gathered(ids)) => {
                let ids: Vec<VmId> = ids.range(range).copied().collect();
                Box::new(ids.into_iter().filter_map(move |id| self.vms.get(&id)))
            }
        }
    }

    /// The VMs that may match `filter`, or `None` if a full scan is needed.
    fn candidates(&self, filter: &VmFilter<'_>) -> Option<Candidates<'_>> {
        let indexed = |ids| Some(Candidates::Indexed(ids));
        let found = match *filter {
            VmFilter::Host(host) => self.index.vms_by_host.get(&host).and_then(indexed),
            VmFilter::Label(key, value) => {
                let label = (key.to_owned(), value.to_owned());
                self.index.vms_by_label.get(&label).and_then(indexed)
            }
            // VMs on a host that is down count as stopped, regardless of their indexed state.
            VmFilter::State(Some(VmState::Stopped)) if self.has_host_down() => return None,
            VmFilter::State(state) => self.index.vms_by_standing.get(&state).and_then(indexed),
            VmFilter::Unplaced => indexed(&self.index.unplaced),
            VmFilter::Unreachable => {
                let hosts = self.hosts.values();
                let disconnected =
                    hosts.filter(|host| host.connectivity == Connectivity::Disconnected);
                let ids =
                    disconnected.filter_map(|host| self.index.vms_by_host.get(&host.id)).flatten();
                return gather(ids.copied());
            }
            VmFilter::NamePrefix("") => return None,
            VmFilter::NamePrefix(prefix) => match prefix.trim_end_matches('-').parse::<Name>() {
                Ok(first) => return gather(self.names_like(first, prefix)),
                Err(_) => None,
            },
        };
        // A key that is missing from the index matches no VM.
        Some(found.unwrap_or(Candidates::Gathered(BTreeSet::new())))
    }

    fn has_host_down(&self) -> bool {
        self.hosts.values().any(|host| host.connectivity == Connectivity::Down)
    }

    /// VMs whose names start with `prefix`. The scan starts at `first`, the prefix without trailing
    /// hyphens.
    fn names_like<'a>(&'a self, first: Name, prefix: &'a str) -> impl Iterator<Item = VmId> + 'a {
        let names = self.index.vms_by_name.range(first..);
        let begins = move |name: &Name| name.as_str().starts_with(prefix);
        let near = names.take_while(move |(name, _)| begins(name) || name.as_str() < prefix);
        near.filter(move |(name, _)| begins(name)).map(|(_, id)| *id)
    }
}

fn gather<'a>(ids: impl Iterator<Item = VmId>) -> Option<Candidates<'a>> {
    let mut gathered = BTreeSet::new();
    for id in ids {
        // A migrating VM is indexed under two hosts and counts once.
        gathered.insert(id);
        if gathered.len() > GATHERED_MAX {
            return None;
        }
    }
    Some(Candidates::Gathered(gathered))
}
