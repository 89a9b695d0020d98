//! Generates cloud-init's network-config for NICs on managed networks.
//!
//! The format is "Networking config Version 1" of cloud-init's reference, whose gateways work with
//! every renderer.

use std::net::IpAddr;

use novacron_protocol::network::NetworkPort;
use novacron_protocol::vm::Nic;
use novacron_protocol::wire::desired::DesiredVm;
use serde_json::{Value, json};

/// Returns the network-config as JSON, which is valid YAML. Returns `None` if cloud-init's default,
/// DHCPv4 on the first NIC, delivers all assigned addresses.
pub(super) fn generate(vm: &DesiredVm) -> Option<String> {
    let is_needed = |port: &NetworkPort| {
        port.static_config.is_some()
            || port.addresses.iter().any(|it| it.is_ipv6() || vm.spec.networks.len() > 1)
    };
    let interfaces = vm.spec.networks.iter().enumerate().map(|(at, nic)| interface(vm, at, nic));
    (vm.ports.iter().any(is_needed))
        .then(|| json!({ "version": 1, "config": Vec::from_iter(interfaces) }).to_string())
}

fn interface(vm: &DesiredVm, at: usize, nic: &Nic) -> Value {
    let mut interface = json!({
        "type": "physical",
        "name": format!("eth{}", nic.slot.map_or(at, usize::from)),
        "mac_address": nic.mac_address(vm.id, at),
        "subnets": [{ "type": if at == 0 { "dhcp4" } else { "manual" } }],
    });
    if let Some(port) = vm.port(nic).filter(|port| !port.addresses.is_empty()) {
        interface["mtu"] = port.mtu.into();
        interface["subnets"] = port.addresses.iter().filter_map(|it| subnet(port, *it)).collect();
    }
    interface
}

fn subnet(port: &NetworkPort, address: IpAddr) -> Option<Value> {
    let Some(config) = &port.static_config else {
        return Some(json!({ "type": if address.is_ipv4() { "dhcp4" } else { "dhcp6" } }));
    };
    let subnet = config.subnets.iter().find(|subnet| subnet.cidr.contains(address))?;
    let mut entry = json!({
        "type": if address.is_ipv4() { "static" } else { "static6" },
        "address": format!("{address}/{}", subnet.cidr.prefix_len()),
    });
    if let Some(gateway) = subnet.gateway {
        entry["gateway"] = json!(gateway);
    }
    if !config.dns_servers.is_empty() && port.addresses.first() == Some(&address) {
        entry["dns_nameservers"] = json!(config.dns_servers);
    }
    Some(entry)
}

#[cfg(test)]
mod tests {
    use novacron_protocol::ObjectId;
    use novacron_protocol::network::{DesiredSubnet, StaticConfig};

    use super::*;
    use crate::testing::desired_vm;

    #[test]
    fn network_without_dhcp_gets_a_static_configuration() {
        let mut vm = desired_vm(1);
        let ip = |last: u8| IpAddr::from([10, 1, 0, last]);
        vm.spec.networks = vec![Nic { slot: Some(0), ..Nic::default() }];
        let mac = vm.spec.networks[0].mac_address(vm.id, 0);
        vm.ports = vec![NetworkPort {
            slot: 0,
            network: ObjectId::from_uuid(vm.id.as_uuid()),
            network_name: "lan".parse().unwrap(),
            number: 1,
            mtu: 1400,
            mac,
            addresses: vec![ip(2)],
            static_config: None,
        }];
        assert_eq!(generate(&vm), None);
        let cidr = "10.1.0.0/24".parse().unwrap();
        let subnets = vec![DesiredSubnet { cidr, gateway: Some(ip(1)), server: ip(254) }];
        vm.ports[0].static_config =
            Some(Box::new(StaticConfig { subnets, dns_servers: vec![ip(53)] }));
        let config: Value = serde_json::from_str(&generate(&vm).unwrap()).unwrap();
        let expected = json!([{
            "type": "physical", "name": "eth0", "mac_address": mac, "mtu": 1400,
            "subnets": [{
                "type": "static", "address": "10.1.0.2/24", "gateway": "10.1.0.1",
                "dns_nameservers": ["10.1.0.53"],
            }],
        }]);
        assert_eq!(config["config"], expected);
    }
}
