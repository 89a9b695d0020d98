//! `novacron network`: manages networks, address reservations and port forwards.

use std::net::IpAddr;
use std::thread;
use std::time::Duration;

use novacron_api::network::{NetworkView, ProjectNetwork, VmPorts};
use novacron_api::resource::ResourceManifest;
use novacron_protocol::Name;
use novacron_protocol::network::{
    AddressReservation, ForwardProtocol, NetworkLink, NetworkSpec, PortForward,
};
use serde_json::json;

use super::settings::{NetworkList, NetworkSettings, check_reservations, subnet_of};
use super::view;
use crate::commands::resource;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output;
use crate::resolve::{self, ResourceView};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Makes 90 s, which is enough for a host to roll a change back and reconnect.
const POLLS_MAX: u32 = 450;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum NetworkCommand {
    /// Create a network, and wait until the connected hosts have set it up
    #[command(after_help = "Examples:
  novacron network create apps --vxlan --nat --subnet 10.20.0.0/24 --subnet fd00:20::/64
  novacron network create shops --vxlan --encrypted --hub dc1=203.0.113.7 --subnet 10.30.0.0/24
  novacron network create dmz --vlan 12 --uplink eno1 --subnet 192.0.2.0/24 --gateway 192.0.2.1
  novacron network create lan --bridge br0 --allow-project default")]
    Create {
        /// Name of the new network
        name: Name,
        #[command(flatten)]
        settings: Box<NetworkSettings>,
    },
    /// Change a network's settings; a repeatable option replaces the whole list
    Edit {
        /// Name or ID of the network
        network: String,
        #[command(flatten)]
        settings: Box<NetworkSettings>,
        /// Empty the list of this option (repeatable)
        #[arg(long, value_name = "OPTION", value_delimiter = ',')]
        clear: Vec<NetworkList>,
    },
    /// List networks
    List {
        /// List the networks that the project may use; needs no cluster-wide permission
        #[arg(long)]
        usable: bool,
    },
    /// Show a network's settings and the errors of its hosts
    Show(NetworkArg),
    /// List the VMs on a network with their addresses
    Addresses(NetworkArg),
    /// Keep an address for the VM with a given name
    Reserve {
        /// Name or ID of the network
        network: String,
        /// IPv4 or IPv6 address
        address: IpAddr,
        /// Name of the VM, which need not exist
        #[arg(required_unless_present = "remove")]
        vm: Option<Name>,
        /// Remove the reservation
        #[arg(long, conflicts_with = "vm")]
        remove: bool,
    },
    /// Forward a port of a VM's host to the VM
    Forward(ForwardArgs),
    /// Delete a network that no VM uses
    Delete(NetworkArg),
}

#[derive(Debug, clap::Args)]
pub(crate) struct NetworkArg {
    /// Name or ID of the network
    network: String,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ForwardArgs {
    /// Name or ID of a network with NAT
    network: String,
    /// Port on the host
    host_port: u16,
    /// Name of the VM and the port in its guest
    #[arg(value_name = "VM:PORT", value_parser = parse_target, required_unless_present = "remove")]
    target: Option<(Name, u16)>,
    /// Forward UDP instead of TCP
    #[arg(long)]
    udp: bool,
    /// Stop forwarding the port
    #[arg(long, conflicts_with = "target")]
    remove: bool,
}

fn parse_target(text: &str) -> Result<(Name, u16), &'static str> {
    (text.split_once(':').and_then(|(vm, port)| Some((vm.parse().ok()?, port.parse().ok()?))))
        .ok_or("expected VM:PORT, such as web-1:80")
}

impl ResourceView for NetworkView {
    const KIND: &'static str = "network";
    const PLURAL: &'static str = "networks";
}

pub(crate) fn run(invocation: &Invocation, command: NetworkCommand) -> CliResult {
    use NetworkCommand as C;
    match command {
        C::Create { name, settings } => create(invocation, &name, *settings),
        C::Edit { network, settings, clear } => update(invocation, &network, |spec| {
            clear.iter().for_each(|list| list.clear(spec));
            settings.apply(spec)
        }),
        C::List { usable: false } => resource::list(invocation, "", view::list),
        C::List { usable: true } => {
            let found = invocation.client()?.get::<Vec<ProjectNetwork>>("/project-networks")?;
            invocation.output.print(&found.value, view::usable(invocation, &found.view))
        }
        C::Show(it) => resource::show(invocation, &it.network, view::show),
        C::Addresses(it) => {
            let client = invocation.client()?;
            let id = resolve::find::<NetworkView>(client, &it.network)?.view.meta.id;
            let found = client.list::<VmPorts>(&format!("/networks/{id}/ports"))?;
            invocation.output.print(&found.value, view::addresses(invocation, &found.view))
        }
        C::Reserve { network, address, vm, .. } => update(invocation, &network, |spec| {
            let (list, project) =
                (&mut subnet_of(spec, address)?.reservations, project(invocation)?);
            let new = vm.map(|vm| AddressReservation { address, project, vm });
            add_or_remove(list, new, |it| it.address == address, "reservation")
        }),
        C::Forward(ForwardArgs { network, host_port, target, udp, .. }) => {
            let protocol = if udp { ForwardProtocol::Udp } else { ForwardProtocol::Tcp };
            let project = project(invocation)?;
            let new =
                target.map(|(vm, port)| PortForward { protocol, host_port, project, vm, port });
            let matches = |it: &PortForward| it.protocol == protocol && it.host_port == host_port;
            update(invocation, &network, |it| {
                add_or_remove(&mut it.forwards, new, matches, "forward")
            })
        }
        C::Delete(it) => resource::delete::<NetworkView>(invocation, &it.network),
    }
}

fn project(invocation: &Invocation) -> CliResult<Name> {
    Ok(invocation.project()?.unwrap_or_else(|| "default".parse().expect("a valid name")))
}

/// Adds `new` to `list` or, if it is `None`, removes the entry that `matches`.
fn add_or_remove<T: PartialEq>(
    list: &mut Vec<T>,
    new: Option<T>,
    matches: impl Fn(&T) -> bool,
    noun: &str,
) -> CliResult {
    match (new, list.iter().position(matches)) {
        (Some(new), _) if list.contains(&new) => {}
        (Some(new), _) => list.push(new),
        (None, Some(at)) => drop(list.remove(at)),
        (None, None) => return Err(CliError::new(format!("the network has no such {noun}"))),
    }
    Ok(())
}

fn create(invocation: &Invocation, name: &Name, settings: NetworkSettings) -> CliResult {
    if !settings.has_type() {
        return Err(CliError::new("a network needs --nat, --vxlan, --bridge or --vlan"));
    }
    let mut spec = NetworkSpec::new(NetworkLink::Nat, []);
    settings.apply(&mut spec)?;
    let client = invocation.client()?;
    let mut found =
        client.post::<NetworkView>("/networks", &json!({ "name": name, "spec": spec }))?;
    for _ in 0..POLLS_MAX {
        if found.view.status.hosts_pending == 0 {
            break;
        }
        thread::sleep(POLL_INTERVAL);
        found = client.get(&format!("/networks/{}", found.view.meta.id))?;
    }
    let status = &found.view.status;
    let errors =
        Vec::from_iter(status.failures.iter().map(|it| format!("host {}: {}", it.host, it.error)));
    if status.hosts_ready == 0 && !errors.is_empty() {
        return Err(CliError::new(format!(
            "no host can set up network {name}: {}",
            errors.join("; ")
        ))
        .hint(format!("the network exists; correct it with `novacron network edit {name}`")));
    }
    output::warn(errors.iter().chain(&status.warnings));
    output::warn((status.hosts_ready == 0).then_some(
        "no host has set the network up yet; a host must be connected, match its selector and run \
         novacron-network.service",
    ));
    let text = format!("network {name} is created, and ready on {} host(s)\n", status.hosts_ready);
    invocation.output.print(&found.value, text)
}

fn update(
    invocation: &Invocation,
    reference: &str,
    change: impl FnOnce(&mut NetworkSpec) -> CliResult,
) -> CliResult {
    let client = invocation.client()?;
    let found = resolve::find::<NetworkView>(client, reference)?;
    let NetworkView { meta, mut spec, .. } = found.view;
    change(&mut spec)?;
    check_reservations(&spec)?;
    let body = ResourceManifest { name: meta.name, labels: meta.labels, spec };
    let (path, read) = (format!("/networks/{}", meta.id), (&found.value, meta.etag));
    let updated = resource::replace(client, &path, read, &body)?.json::<NetworkView>()?;
    output::warn(&updated.view.status.warnings);
    invocation.output.print(&updated.value, format!("network {} is updated\n", body.name))
}
