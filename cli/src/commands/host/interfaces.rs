//! `novacron host interface`: lists the network interfaces of a host, and makes bonds, VLANs and bridges.

use std::thread;
use std::time::{Duration, Instant};

use novacron_api::host::HostView;
use novacron_protocol::LocalName;
use novacron_protocol::host::Connectivity;
use novacron_protocol::network::interface::{
    BondMode, HostAddress, HostInterface, InterfaceLink, InterfacesState,
};

use crate::commands::resource::{self, edit_host_spec};
use crate::commands::scheduling::rules::joined;
use crate::error::{CliError, CliResult};
use crate::interrupt::InterruptHint;
use crate::invocation::Invocation;
use crate::output::progress::Progress;
use crate::output::table::{Cell, Table, Tone};
use crate::resolve;

/// Enough for a trial, its rollback and the host's reconnection.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(180);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum InterfaceCommand {
    /// List the NICs, bonds, VLANs and bridges of a host
    List {
        /// Name or ID of the host
        host: String,
    },
    /// Create or replace a bond, VLAN or bridge; the host rolls back if it loses the control plane
    #[command(after_help = "Examples:
  novacron host interface configure h1 bond0 --bond eno1,eno2
  novacron host interface configure h1 br0 --bridge bond0
  novacron host interface configure h1 transfer --vlan 20 --on bond0 --address 10.20.0.1/24")]
    Configure {
        /// Name or ID of the host
        host: String,
        /// Name of the interface
        name: LocalName,
        #[command(flatten)]
        settings: InterfaceArgs,
    },
    /// Delete a bond, VLAN or bridge, and give its NICs their addresses back
    Delete {
        /// Name or ID of the host
        host: String,
        /// Name of the interface
        name: LocalName,
    },
}

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("kind").required(true))]
pub(crate) struct InterfaceArgs {
    /// Make a bond of these NICs
    #[arg(long, value_name = "NIC,...", value_delimiter = ',', group = "kind")]
    bond: Vec<LocalName>,
    /// Use the bond's NICs one at a time, or together [default: active-backup]
    #[arg(long, value_name = "active-backup|lacp", conflicts_with_all = ["bridge", "vlan"])]
    mode: Option<BondMode>,
    /// Make a bridge for VMs on this NIC, bond or VLAN, or else within the host
    #[arg(long, value_name = "PORT", num_args = 0..=1, group = "kind")]
    bridge: Option<Vec<LocalName>>,
    /// Make an interface for this VLAN
    #[arg(long, value_name = "ID", group = "kind", requires = "on")]
    vlan: Option<u16>,
    /// Put the VLAN on this NIC or bond
    #[arg(long, value_name = "PARENT", conflicts_with_all = ["bond", "bridge"])]
    on: Option<LocalName>,
    /// Set the MTU of a bond or VLAN
    #[arg(long, value_name = "BYTES")]
    mtu: Option<u16>,
    /// Give the host a further address, such as 10.20.0.1/24 (repeatable)
    #[arg(long = "address", value_name = "ADDRESS/LENGTH")]
    addresses: Vec<HostAddress>,
}

impl InterfaceArgs {
    fn named(self, name: LocalName) -> HostInterface {
        let link = match (self.bridge, self.on.zip(self.vlan)) {
            (Some(mut ports), _) => InterfaceLink::Bridge { port: ports.pop() },
            (_, Some((parent, vlan))) => InterfaceLink::Vlan { parent, vlan },
            _ => InterfaceLink::Bond { ports: self.bond, mode: self.mode.unwrap_or_default() },
        };
        HostInterface { name, link, mtu: self.mtu, addresses: self.addresses }
    }
}

pub(super) fn run(invocation: &Invocation, command: InterfaceCommand) -> CliResult {
    let (host, name, new) = match command {
        InterfaceCommand::List { host } => return resource::show(invocation, &host, list),
        InterfaceCommand::Configure { host, name, settings } => {
            (host, name.clone(), Some(settings.named(name)))
        }
        InterfaceCommand::Delete { host, name } => (host, name, None),
    };
    let client = invocation.client()?;
    let mut found = edit_host_spec(client, &host, |view, spec| {
        // After a restore of the control plane, only the host knows its interfaces.
        let applied = || view.interfaces.clone().map(|it| it.applied).unwrap_or_default();
        let all = spec.interfaces.get_or_insert_with(applied);
        // A deletion that the host has not carried out yet can be awaited again.
        if new.is_none() && all.iter().chain(&applied()).all(|it| it.name != name) {
            return Err(CliError::new(format!(
                "NovaCron has made no interface {name} on host {host}"
            )));
        }
        all.retain(|it| it.name != name);
        all.extend(new.clone());
        Ok(())
    })?;
    let check = format!("run `novacron host interface list {host}`");
    let (_hint, progress) =
        (InterruptHint::set(format!("the change goes on; {check}")), Progress::start());
    let (started, wanted) = (Instant::now(), found.view.spec.interfaces.clone());
    let unconfirmed = |cause: &str| {
        Err(CliError::new(format!("the change is saved, but host {host} {cause}"))
            .hint(check.clone()))
    };
    if found.view.connectivity != Connectivity::Connected {
        return unconfirmed("is unreachable, and tries it when it returns");
    }
    loop {
        match found.view.interfaces.as_ref().map(|it| (it.state, it.reason.as_deref())) {
            _ if found.view.spec.interfaces != wanted => {
                return unconfirmed("has got another one meanwhile");
            }
            Some((InterfacesState::Ready | InterfacesState::Degraded, _)) => break,
            Some((InterfacesState::Failed, reason)) => {
                let message = format!(
                    "the change is saved, but host {host} cannot apply its interfaces: {}",
                    reason.unwrap_or_default()
                );
                return Err(CliError::new(message).hint(format!(
                    "the host keeps trying; {check}, and correct or undo what is pending"
                )));
            }
            _ if started.elapsed() > OUTCOME_TIMEOUT => return unconfirmed("has not confirmed it"),
            _ => progress.set("waiting for the host to try the change", ""),
        }
        thread::sleep(Duration::from_millis(500));
        found = resolve::find::<HostView>(client, &host)?;
    }
    drop(progress);
    invocation.output.print(&found.value, list(invocation, &found.view))
}

fn kind(link: &InterfaceLink) -> String {
    match link {
        InterfaceLink::Bond { mode, .. } => format!("bond, {mode}"),
        InterfaceLink::Bridge { .. } => "bridge".to_owned(),
        InterfaceLink::Vlan { parent, vlan } => format!("VLAN {vlan} on {parent}"),
    }
}

fn list(invocation: &Invocation, host: &HostView) -> String {
    let Some(interfaces) = &host.interfaces else {
        return "the host's service novacron-network is not running\n".to_owned();
    };
    let mut table = Table::new(&["NAME", "TYPE", "LINK", "PORT OF", "MTU", "ADDRESSES", "MANAGED"]);
    for link in &interfaces.links {
        let made = interfaces.applied.iter().find(|it| it.name == link.name);
        table.row(vec![
            Cell::new(&link.name),
            Cell::new(match made.map(|it| &it.link) {
                Some(made) => kind(made),
                None => link.kind.as_ref().map_or("NIC", LocalName::as_str).to_owned(),
            }),
            if link.has_carrier { Cell::toned("up", Tone::Good) } else { Cell::dim("down") },
            Cell::or_dash(link.master.as_ref()),
            Cell::new(link.mtu),
            Cell::or_dash(joined(&link.addresses)),
            match (made, &host.spec.interfaces) {
                (None, _) => Cell::new("no"),
                (_, Some(wanted)) if wanted.iter().all(|it| it.name != link.name) => {
                    Cell::toned("pending deletion", Tone::Warn)
                }
                _ => Cell::new("yes"),
            },
        ]);
    }
    let wanted = host.spec.interfaces.iter().flatten();
    for pending in wanted.filter(|it| !interfaces.applied.contains(it)) {
        table.row(vec![
            Cell::new(&pending.name),
            Cell::new(kind(&pending.link)),
            Cell::dim("-"),
            Cell::dim("-"),
            Cell::or_dash(pending.mtu),
            Cell::or_dash(joined(&pending.addresses)),
            Cell::toned("pending", Tone::Warn),
        ]);
    }
    let table = invocation.output.table_or(&table, "no interfaces");
    match (interfaces.state, interfaces.reason.as_deref()) {
        (InterfacesState::Ready, _) => table,
        (state, reason) => {
            format!(
                "{}\n\n{state}: {}\n",
                table.trim_end(),
                reason.unwrap_or("the host has not confirmed a change")
            )
        }
    }
}
