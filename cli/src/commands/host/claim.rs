//! `novacron host unclaimed` and `claim`: admit machines that hold no join token.

use novacron_api::claim::{ClaimHost, UnclaimedHosts};
use novacron_api::host::HostView;
use novacron_api::token::TokenView;
use novacron_protocol::wire::claim::{ClaimCode, ClaimedMachine, TpmKeyHash};
use novacron_protocol::{Digest, Labels, Millis, Name};

use crate::commands::identity::token;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::resolve;

#[derive(Debug, clap::Args)]
pub(crate) struct ClaimArgs {
    /// Claim code from the machine's screen
    #[arg(required_unless_present = "tpm_key")]
    code: Option<ClaimCode>,
    /// Admit the machine that proves this TPM: the SHA-256 of its RSA endorsement key
    #[arg(long, value_name = "HASH", conflicts_with_all = ["code", "offline"])]
    tpm_key: Option<Digest>,
    /// Give the new host this name
    #[arg(long, required_unless_present = "replace")]
    name: Option<Name>,
    /// Take the place of this host, which must be off, and recover its VMs from their newest copies
    #[arg(long, value_name = "HOST", conflicts_with = "name")]
    replace: Option<String>,
    /// Put the host into this site
    #[arg(long)]
    site: Option<Name>,
    /// Give the host this label; repeat for more
    #[arg(short = 'l', long = "label", value_name = "KEY=VALUE")]
    labels: Vec<String>,
    /// Let the host run only the VMs of this project; repeat for more
    #[arg(long = "allow-project", value_name = "PROJECT")]
    projects: Vec<Name>,
    /// Accept the code although no machine waits with it now
    #[arg(long)]
    offline: bool,
    /// Set how long the claim waits for the machine, from 1s to 30d
    #[arg(long, value_name = "DURATION", default_value = "30d", value_parser = token::ttl)]
    ttl: Millis,
}

pub(super) fn list(invocation: &Invocation) -> CliResult {
    let found = invocation.client()?.get::<UnclaimedHosts>("/unclaimed-hosts")?;
    let mut table = Table::new(&[
        "CODE", "MODEL", "SERIAL", ">CPUS", ">MEMORY", "ADDRESS", ">WAITING", "OBSTACLE",
    ]);
    for host in &found.view.items {
        table.row(vec![
            Cell::new(format!("{}-…", host.code_prefix)),
            Cell::or_dash(Some(&host.facts.model)),
            Cell::or_dash(Some(&host.facts.serial)),
            Cell::new(host.facts.cpus),
            Cell::new(format!("{} GiB", host.facts.memory.0.div_ceil(1 << 30))),
            Cell::new(&host.address),
            Cell::new(age::since(host.since, invocation.now)),
            Cell::or_dash(host.obstacle.as_ref()),
        ]);
    }
    let text = invocation.output.table_or(&table, "no machine waits to be claimed");
    invocation.output.print(&found.value, text)
}

pub(super) fn run(invocation: &Invocation, args: ClaimArgs) -> CliResult {
    let ClaimArgs { code, tpm_key, name, replace, site, labels, projects, offline, ttl } = args;
    let client = invocation.client()?;
    let by_tpm = tpm_key.map(|key| ClaimedMachine::TpmKey(TpmKeyHash(key)));
    let machine = code.map(ClaimedMachine::Code).or(by_tpm).expect("clap requires either");
    let replaces = replace.map(|host| resolve::find::<HostView>(client, &host)).transpose()?;
    let replaces = replaces.map(|host| host.view.meta.id);
    let host_labels = Labels::from_pairs(labels.iter().map(String::as_str))
        .map_err(|error| CliError::new(format!("invalid --label: {error}")))?;
    let request =
        ClaimHost { machine, name, replaces, site, host_labels, projects, offline, ttl_ms: ttl };
    let token = client.post::<TokenView>("/unclaimed-hosts/claim", &request)?;
    let name = token.view.claim.as_ref().map(|claim| claim.name.as_str()).unwrap_or_default();
    let mut text = match code.is_some() && !offline {
        true => format!("claimed; the machine joins as {name} within a minute\n"),
        false => {
            let span = age::until(token.view.expires_at, invocation.now);
            format!(
                "claimed; the machine joins as {name} when it connects, unless the claim expires ({span})\n"
            )
        }
    };
    if replaces.is_some() {
        text += "Its VMs then recover from their newest copies. Those without a replica or backup wait for you; `novacron doctor` names them.\n";
    }
    invocation.output.print(&token.value, text)
}
