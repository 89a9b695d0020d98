//! `novacron host replace`: lets another machine take a host's place.

use novacron_api::host::HostView;
use novacron_api::token::{CreateToken, TokenCreated};
use novacron_protocol::Millis;
use novacron_protocol::host::Connectivity;
use novacron_protocol::wire::join_token::JoinRole;

use crate::commands::identity::token;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::resolve;

#[derive(Debug, clap::Args)]
pub(crate) struct ReplaceArgs {
    /// Name or ID of the host
    host: String,
    /// Set how long the join token is valid, from 1s to 30d
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = token::ttl)]
    ttl: Millis,
}

pub(super) fn run(invocation: &Invocation, args: &ReplaceArgs) -> CliResult {
    let client = invocation.client()?;
    let id = resolve::find::<HostView>(client, &args.host)?.view.meta.id;
    let host = client.post_empty::<HostView>(&format!("/hosts/{id}/replace"))?;
    let outlook = format!(
        "The VMs of {} recover from their newest copies. `novacron doctor` names any that need your choice.\n",
        host.view.meta.name
    );
    if host.view.connectivity == Connectivity::Connected && host.view.revoked_at.is_none() {
        return invocation.output.print(&host.value, outlook);
    }
    let request = CreateToken { host: Some(id), ..CreateToken::new(JoinRole::Host, args.ttl) };
    let created = client.post::<TokenCreated>("/tokens", &request)?;
    let text = format!(
        "Install novacron-agent on the machine, and run as root:\n\n  novacron-agent join {}\n  \
         systemctl start novacron-agent\n\n{outlook}",
        created.view.text
    );
    invocation.output.print(&created.value, text)
}
