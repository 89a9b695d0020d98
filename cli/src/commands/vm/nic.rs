//! `novacron vm nic`: attaches and detaches NICs.

use clap::Subcommand;
use novacron_api::vm::VmView;
use novacron_protocol::network::mac::MacAddress;
use serde_json::Value;

use super::edit;
use super::import::{NetworkTarget, parse_network};
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::resolve;
use crate::wait::Detach;

#[derive(Debug, Subcommand)]
pub(crate) enum NicCommand {
    /// Attach a NIC to a VM; it is hot-plugged if the guest supports it
    #[command(after_help = "Examples:
  novacron vm nic attach web1 backend")]
    Attach {
        /// Name or ID of the VM
        vm: String,
        /// Network to connect to, written as for `vm create --network`
        #[arg(value_parser = parse_network)]
        network: NetworkTarget,
        #[command(flatten)]
        detach: Detach,
    },
    /// Detach a NIC from a VM and release its addresses
    #[command(name = "detach")]
    Remove {
        /// Name or ID of the VM
        vm: String,
        /// MAC address of the NIC, as `vm show` prints it
        mac: MacAddress,
        #[command(flatten)]
        detach: Detach,
    },
}

pub(super) fn run(invocation: &Invocation, command: NicCommand) -> CliResult {
    match command {
        NicCommand::Attach { vm, network, detach } => change(invocation, &vm, detach, |_, nics| {
            nics.push(network.0.ok_or_else(|| CliError::new("a NIC needs a network"))?);
            Ok(())
        }),
        NicCommand::Remove { vm, mac, detach } => change(invocation, &vm, detach, |vm, nics| {
            let mut all = vm.spec.networks.iter().enumerate();
            let at = all.position(|(at, nic)| nic.mac_address(vm.meta.id, at) == mac);
            nics.remove(at.ok_or_else(|| {
                CliError::new(format!("{} has no NIC with address {mac}", vm.meta.name))
                    .hint(format!("list its NICs with `novacron vm show {}`", vm.meta.name))
            })?);
            Ok(())
        }),
    }
}

fn change(
    invocation: &Invocation,
    vm: &str,
    detach: Detach,
    change: impl FnOnce(&VmView, &mut Vec<Value>) -> CliResult,
) -> CliResult {
    let vm = resolve::find::<VmView>(invocation.client()?, vm)?;
    let mut spec = vm.value["spec"].as_object().cloned().unwrap_or_default();
    let Some(Value::Array(nics)) = spec.get_mut("networks") else {
        return Err(CliError::new("the VM spec in the response has no NIC list"));
    };
    change(&vm.view, nics)?;
    edit::replace(invocation, &vm, spec, false, detach)
}
