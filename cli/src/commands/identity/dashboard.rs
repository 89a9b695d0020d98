//! `novacron dashboard`: prints a one-time login URL.

use clap::Args;
use novacron_api::identity::login::LoginCode;
use novacron_client::Endpoint;
use serde_json::json;

use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::output;

#[derive(Debug, Args)]
pub(crate) struct DashboardArgs {
    /// Use this address of a member in the URL, such as that of an SSH tunnel
    #[arg(long)]
    url: Option<Endpoint>,
}

pub(crate) fn run(invocation: &Invocation, args: DashboardArgs) -> CliResult {
    let client = invocation.client()?;
    let LoginCode { code, expires_at } = client.post_empty::<LoginCode>("/auth/codes")?.view;
    // The first endpoint is the one that has just responded.
    let member = args.url.unwrap_or_else(|| client.endpoints().remove(0));
    // Browsers send a fragment to no server, so the code stays out of logs.
    let url = format!("{member}/login#code={code}");
    output::note("the URL works once, within 10 minutes");
    invocation.output.print(&json!({ "url": url, "expires_at": expires_at }), format!("{url}\n"))
}
