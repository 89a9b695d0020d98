//! Keeps VMs in place while the leader cannot decrypt their user-data.
//!
//! The leader withholds a host's whole desired state if one VM in it needs a locked data key. No VM
//! may move to or from such a host:
//!
//! - A destination would not learn that it must run the VM.
//! - A failed host gets no lease until it learns which VMs were taken from it. If it came back,
//!   its remaining HA VMs would stay stopped.
//! - A migration would never finish its cleanup, which blocks the VM's failover.

use std::collections::BTreeSet;

use novacron_protocol::vm::VmSpec;
use novacron_protocol::wire::site::SitePeer;
use novacron_protocol::{HostId, Name};

use crate::resources::host::Host;
use crate::state::State;

/// The ids of the data keys that a member has not unlocked. Normally empty.
#[derive(Debug, Default)]
pub struct LockedKeys(pub BTreeSet<u32>);

impl LockedKeys {
    /// Whether the user-data of a VM is encrypted with one of these keys.
    pub(crate) fn are_needed_by(&self, spec: &VmSpec) -> bool {
        spec.cloud_init.sealed_user_data.as_ref().is_some_and(|sealed| self.0.contains(&sealed.key))
    }

    /// Returns the hosts whose desired state cannot be sent. Scans all VMs if any key is locked.
    pub fn withheld_hosts(&self, state: &State) -> BTreeSet<HostId> {
        if self.0.is_empty() {
            return BTreeSet::new();
        }
        let is_locked = |pool: &Name| {
            let key = state.pool(pool).and_then(|pool| pool.spec.key.as_ref());
            key.is_some_and(|sealed| self.0.contains(&sealed.key))
        };
        let has_locked_bmc = |peer: &SitePeer| {
            let stored = state.host(peer.id).and_then(|host| host.spec.bmc.as_deref());
            peer.bmc.is_some() && stored.is_some_and(|bmc| self.0.contains(&bmc.password.key))
        };
        let is_withheld = |host: &&Host| {
            state.served_vms(host.meta.id).iter().any(|vm| self.are_needed_by(&vm.spec))
                || host.status.leftovers.iter().any(|vm| self.are_needed_by(&vm.spec))
                || host.status.pools.keys().any(is_locked)
                || (state.desired_sources(host).iter().flat_map(|it| &it.sealed))
                    .any(|sealed| self.0.contains(&sealed.key))
                || state.storage_master_key().is_some_and(|it| self.0.contains(&it.key))
                    && state.desired_set(host.meta.id).is_some_and(|it| it.encryption.is_some())
                || host.status.site.iter().flat_map(|site| &site.peers).any(has_locked_bmc)
                || state.credentials_of(host).is_some_and(|it| self.0.contains(&it.spec.value.key))
                || state
                    .repositories_on(host.meta.id)
                    .iter()
                    .any(|(it, _)| self.0.contains(&it.spec.secrets.key))
        };
        state.hosts().filter(is_withheld).map(|host| host.meta.id).collect()
    }
}
