//! The text output for networks.

use novacron_api::network::{NetworkView, ProjectNetwork, VmPorts};
use novacron_protocol::network::PortForward;
use novacron_protocol::network::status::NetworkStatus;
use novacron_protocol::network::wireguard::OverlayEncryption;

use crate::invocation::Invocation;
use crate::output::table::{Cell, Fields, Table};

pub(super) fn list(invocation: &Invocation, networks: &[NetworkView]) -> String {
    let mut table = Table::new(&["NAME", "TYPE", "SUBNETS", ">VMS", "HOSTS"]);
    for NetworkView { meta, spec, status } in networks {
        table.row(vec![
            Cell::new(&meta.name),
            Cell::new(&spec.link),
            joined(spec.subnets.iter().map(|subnet| subnet.cidr), "-"),
            Cell::new(status.vms),
            hosts(status),
        ]);
    }
    invocation.output.table_or(&table, "no networks")
}

pub(super) fn usable(invocation: &Invocation, networks: &[ProjectNetwork]) -> String {
    let mut table = Table::new(&["NAME", "SUBNETS", "SPANS HOSTS"]);
    for network in networks {
        let spans = Cell::new(if network.spans_hosts { "yes" } else { "no" });
        table.row(vec![Cell::new(&network.name), joined(&network.subnets, "-"), spans]);
    }
    invocation.output.table_or(&table, "no networks")
}

pub(super) fn show(invocation: &Invocation, network: &NetworkView) -> String {
    let NetworkView { meta, spec, status } = network;
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&meta.name))
        .push("id", Cell::new(meta.id))
        .push("type", Cell::new(&spec.link))
        .push("number", Cell::new(status.number))
        .push("NAT", Cell::new(if spec.link.has_nat() { "yes" } else { "no" }))
        .push("MTU", Cell::new(spec.effective_mtu()))
        .push("encryption", Cell::or_dash(spec.encryption.as_ref().map(encryption)))
        .push("projects", joined(&spec.projects, "all"))
        .push("host labels", Cell::or_dash(Some(&spec.host_selector)))
        .push("hosts", hosts(status))
        .push("domain", Cell::or_dash(spec.serves_dhcp().then(|| spec.effective_domain())))
        .push("DNS servers", joined(&spec.dns_servers, "-"));
    for (subnet, usage) in spec.subnets.iter().zip(&status.subnets) {
        let size =
            if usage.size == u32::MAX { String::new() } else { format!(" of {}", usage.size) };
        fields
            .push("subnet", Cell::new(format!("{}, {}{size} assigned", usage.cidr, usage.assigned)))
            .push("  gateway", Cell::or_dash(spec.gateway(subnet)))
            .push("  DHCP and DNS", Cell::or_dash(spec.dhcp.then(|| spec.server(subnet))))
            .push("  excluded", joined(&subnet.excluded, "-"));
        for it in &subnet.reservations {
            fields.push(
                "  reserved",
                Cell::new(format!("{} for {}/{}", it.address, it.project, it.vm)),
            );
        }
    }
    for PortForward { protocol, host_port, project, vm, port } in &spec.forwards {
        fields
            .push("forward", Cell::new(format!("{protocol} {host_port} to {project}/{vm}:{port}")));
    }
    for failure in &status.failures {
        fields.push("error", Cell::new(format!("host {}: {}", failure.host, failure.error)));
    }
    for warning in &status.warnings {
        fields.push("warning", Cell::new(warning));
    }
    invocation.output.fields(&fields)
}

pub(super) fn addresses(invocation: &Invocation, vms: &[VmPorts]) -> String {
    let mut table = Table::new(&["PROJECT", "VM", "MAC", "ADDRESSES", "DNS NAME"]);
    for VmPorts { project, vm, ports } in vms {
        for port in ports {
            table.row(vec![
                Cell::new(project),
                Cell::new(vm),
                Cell::new(port.mac),
                joined(&port.addresses, "-"),
                Cell::or_dash(port.dns_name.as_ref()),
            ]);
        }
    }
    invocation.output.table_or(&table, "no VMs")
}

fn hosts(status: &NetworkStatus) -> Cell {
    let counts = [status.hosts_ready, status.hosts_pending, status.hosts_failed];
    let states = counts.into_iter().zip(["ready", "pending", "failed"]).filter(|it| it.0 > 0);
    joined(states.map(|(count, state)| format!("{count} {state}")), "none")
}

fn joined(items: impl IntoIterator<Item: ToString>, when_empty: &str) -> Cell {
    let text = Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ");
    Cell::new(if text.is_empty() { when_empty } else { &text })
}

fn encryption(spec: &OverlayEncryption) -> String {
    let hubs = spec.hubs.iter().map(|hub| format!(", hub {}={}", hub.host, hub.address));
    format!("WireGuard on UDP port {}{}", spec.port, String::from_iter(hubs))
}
