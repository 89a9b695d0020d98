//! Changes the bonds, VLANs and bridges of a host.

use novacron_protocol::LocalName;
use novacron_protocol::network::NetworkLink;
use novacron_protocol::network::interface::{HostInterface, InterfaceLink};

use crate::apply::transaction::Transaction;
use crate::outcome::Rejection;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostSpec};
use crate::resources::vm::Vm;
use crate::resources::{ResourceId, ResourceKind};

impl Transaction<'_> {
    /// Checks and stores `interfaces`. `None` changes nothing.
    pub(super) fn set_interfaces(
        &mut self,
        host: &Host,
        interfaces: Option<&[HostInterface]>,
    ) -> Result<(), Rejection> {
        let Some(mut interfaces) = interfaces.map(<[_]>::to_vec) else { return Ok(()) };
        // Another order must not cause a trial.
        interfaces.sort_by(|a, b| a.name.cmp(&b.name));
        if host.spec.interfaces.as_ref() == Some(&interfaces) {
            return Ok(());
        }
        self.check_interfaces(host, &interfaces).map_err(|it| it.on("interfaces"))?;
        let names = Vec::from_iter(interfaces.iter().map(|it| it.name.as_str())).join(", ");
        let (id, message) = (host.meta.id, format!("interfaces of {host} set to [{names}]"));
        self.modify::<HostSpec, _>(id, |spec, _| spec.interfaces = Some(interfaces));
        self.touch_host(id);
        self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        Ok(())
    }

    fn check_interfaces(&self, host: &Host, interfaces: &[HostInterface]) -> Result<(), Rejection> {
        if let Some(message) = HostInterface::first_error(interfaces) {
            return Err(Rejection::invalid("interfaces", message));
        }
        let Some(report) = host.interface_report() else {
            return Err(conflict!(
                "cannot change the interfaces of {host}: its service novacron-network is not running"
            ));
        };
        let is_bridge = |it: &&HostInterface| matches!(it.link, InterfaceLink::Bridge { .. });
        for old in report.applied.iter().filter(is_bridge) {
            let uses_it =
                |vm: &&Vm| vm.spec.networks.iter().any(|it| it.bridge.as_ref() == Some(&old.name));
            if interfaces.iter().filter(is_bridge).all(|it| it.name != old.name)
                && let Some(vm) = self.served_vms(host.meta.id).into_iter().find(uses_it)
            {
                return Err(conflict!("cannot delete bridge {} of {host}: {vm} uses it", old.name));
            }
        }
        // The host would refuse these too, but then carry them out whenever their last user goes.
        let is_gone = |name: &LocalName| {
            interfaces.iter().all(|it| it.name != *name)
                && report.applied.iter().any(|it| it.name == *name)
        };
        for upper in interfaces {
            if let Some(name) = upper.link.lower().iter().find(|it| is_gone(it)) {
                return Err(conflict!("cannot delete {name} of {host}: {} is on it", upper.name));
            }
        }
        for network in self.networks().filter(|it| self.gets_network(host, it)) {
            if let NetworkLink::Bridge { bridge: name } | NetworkLink::Vlan { uplink: name, .. } =
                &network.spec.link
                && is_gone(name)
            {
                return Err(conflict!("cannot delete {name} of {host}: {network} uses it"));
            }
        }
        let others =
            || self.hosts_in_site(host.site_name()).filter(|it| it.meta.id != host.meta.id);
        // A bridge without a port is not connected to other hosts.
        let connected = interfaces.iter().filter(|it| !it.link.lower().is_empty());
        for address in connected.flat_map(|it| &it.addresses) {
            let has_it = |other: &&Host| {
                let assigned = other.spec.interfaces.iter().flatten().flat_map(|it| &it.addresses);
                let known = other.address().map(|it| it.ip());
                assigned.map(|it| it.ip()).chain(known).any(|ip| ip == address.ip())
            };
            if let Some(other) = others().find(has_it) {
                return Err(conflict!("cannot give {address} to {host}: {other} has that address"));
            }
        }
        Ok(())
    }
}
