//! Validation of MAC addresses.

use novacron_protocol::network::mac::MacAddress;
use novacron_protocol::vm::{Nic, VmSpec};

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::vm::{Vm, VmKey};

impl Transaction<'_> {
    /// Checks that no other VM uses a MAC address that `spec` adds to `vm`. The other VM's
    /// address may be a generated one, as when an exported VM is imported next to its original.
    pub(crate) fn check_mac_addresses(
        &self,
        vm: &Vm,
        spec: &VmSpec,
        before: &[Nic],
    ) -> Result<(), Rejection> {
        for (at, nic) in spec.networks.iter().enumerate() {
            let is_new = |address: &MacAddress| !before.iter().any(|it| it.mac == Some(*address));
            let Some(address) = nic.mac.filter(is_new) else { continue };
            let mut users = self.resources.vms.with_key(&VmKey::MacAddress(address));
            if let Some(other) = users.find(|other| other.meta.id != vm.meta.id) {
                let other = match other.meta.project == vm.meta.project {
                    true => other.to_string(),
                    false => "another VM".to_owned(),
                };
                let message = format!("{other} already has a NIC with address {address}");
                return Err(Rejection::invalid(&format!("networks/{at}/mac"), message));
            }
        }
        Ok(())
    }
}
