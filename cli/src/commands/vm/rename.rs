//! `novacron vm rename`: renames a VM.

use novacron_api::vm::{RenameVm, VmView};
use novacron_protocol::Name;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::resolve;

#[derive(Debug, clap::Args)]
pub(crate) struct RenameArgs {
    /// Name or ID of the VM
    vm: String,
    /// New name: lower-case letters, digits and inner hyphens
    name: Name,
}

pub(super) fn run(invocation: &Invocation, args: RenameArgs) -> CliResult {
    let client = invocation.client()?;
    let old = resolve::find::<VmView>(client, &args.vm)?.view.meta;
    let request = RenameVm { name: args.name };
    let renamed = client.post::<VmView>(&format!("/vms/{}/rename", old.id), &request)?;
    let text = format!("{} is renamed to {}\n", old.name, renamed.view.meta.name);
    invocation.output.show(&renamed.value, || Ok(text))
}
