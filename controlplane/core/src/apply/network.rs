//! Validation of MAC addresses.

use novacron_protocol::VmId;
use novacron_protocol::vm::{MacAddress, Nic, VmSpec};

use super::vm::invalid;
use crate::outcome::Rejection;
use crate::state::State;

impl State {
    /// Checks that no other VM uses a MAC address that `spec` adds to VM `id`. Generated addresses
    /// derive from the VM id and need no check.
    pub(super) fn check_mac_addresses(
        &self,
        id: VmId,
        spec: &VmSpec,
        before: &[Nic],
    ) -> Result<(), Rejection> {
        for (at, nic) in spec.networks.iter().enumerate() {
            let is_new = |address: &MacAddress| !before.iter().any(|it| it.mac == Some(*address));
            let Some(address) = nic.mac.filter(is_new) else { continue };
            let users = self.index.vms_by_address.get(&address).into_iter().flatten();
            let other = users.filter(|user| **user != id).find_map(|user| self.vms.get(user));
            if let Some(other) = other {
                let message = format!("VM {} already has a NIC with address {address}", other.name);
                return Err(invalid(&format!("networks/{at}/mac"), message));
            }
        }
        Ok(())
    }
}
