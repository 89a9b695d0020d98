//! `novacron host bmc`, `power` and `fence`: control a host's power through its BMC.

use std::net::IpAddr;

use clap::{Args, ValueEnum};
use novacron_api::host::HostView;
use novacron_api::power::{FenceHost, PowerView, SetBmc, SetPower};
use novacron_client::{ApiRequest, JsonResponse};
use novacron_protocol::power::{
    BmcPassword, BmcProtocol, BmcSettings, FENCE_SETTLE_TIMEOUT, POWER_CALL_TIMEOUT, PowerAction,
};
use novacron_protocol::{DialAddress, LocalName};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{prompt, resolve};

#[derive(Debug, Args)]
pub(crate) struct BmcArgs {
    /// Name or ID of the host
    host: String,
    /// Use IPMI at this address; the default port is 623
    #[arg(long, value_name = "ADDRESS", required_unless_present_any = ["redfish", "remove"])]
    ipmi: Option<String>,
    /// Use Redfish at this address; the default port is 443
    #[arg(long, value_name = "ADDRESS", conflicts_with = "ipmi", requires = "system")]
    redfish: Option<String>,
    /// Log in to the BMC as this user
    #[arg(long, required_unless_present = "remove")]
    user: Option<String>,
    /// Name the host's ID below /redfish/v1/Systems, such as 1 or System.Embedded.1
    #[arg(long, value_name = "ID", conflicts_with = "ipmi")]
    system: Option<LocalName>,
    /// Accept any TLS certificate from a Redfish BMC
    #[arg(long, conflicts_with = "ipmi")]
    insecure: bool,
    /// Use this IPMI cipher suite, usually 3 or 17 [default: the best that the BMC lists]
    #[arg(long, value_name = "NUMBER", conflicts_with = "redfish")]
    cipher_suite: Option<u8>,
    /// Let automatic consolidation power the host off while it is empty
    #[arg(long)]
    power_off_when_empty: bool,
    /// Forget the BMC and its password
    #[arg(long, conflicts_with_all = ["ipmi", "redfish", "user"])]
    remove: bool,
}

#[derive(Debug, Args)]
pub(crate) struct PowerArgs {
    /// What to do
    #[arg(value_enum)]
    action: PowerVerb,
    /// Name or ID of the host
    host: String,
    /// Cut the power even if the host is up and has VMs
    #[arg(long)]
    force: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum PowerVerb {
    Status,
    On,
    Off,
    Cycle,
}

/// Parses an address whose port may be omitted.
pub(crate) fn parse_address(text: &str, port: u16) -> CliResult<DialAddress> {
    if let Ok(address) = text.parse::<IpAddr>() {
        return Ok(DialAddress::from((address, port)));
    }
    let parsed = text.parse::<DialAddress>().or_else(|_| format!("{text}:{port}").parse());
    parsed.map_err(|_| CliError::new(format!("{text:?} is not an IP address or a DNS name")))
}

pub(super) fn set_bmc(invocation: &Invocation, args: BmcArgs) -> CliResult {
    let client = invocation.client()?;
    let meta = resolve::find::<HostView>(client, &args.host)?.view.meta;
    let (path, name) = (format!("/hosts/{}/bmc", meta.id), meta.name);
    let (protocol, address) = match (&args.ipmi, &args.redfish) {
        (Some(address), _) => (BmcProtocol::Ipmi, parse_address(address, 623)?),
        (None, Some(address)) => (BmcProtocol::Redfish, parse_address(address, 443)?),
        (None, None) => {
            let host: JsonResponse<HostView> = client.delete(&path)?.json()?;
            return invocation.output.print(&host.value, format!("{name} has no BMC\n"));
        }
    };
    let BmcArgs { user, system, insecure, cipher_suite, power_off_when_empty, .. } = args;
    let user = user.unwrap_or_default();
    let settings = BmcSettings {
        protocol,
        address,
        user,
        system,
        insecure,
        cipher_suite,
        power_off_when_empty,
    };
    let body = SetBmc { settings, password: BmcPassword(prompt::secret("Password of the BMC")?) };
    let request = ApiRequest::put_json(&path, &body).extend_timeout(POWER_CALL_TIMEOUT);
    let host: JsonResponse<HostView> = client.execute(&request)?.json()?;
    let text = format!("saved the BMC; test it with `novacron host power status {name}`\n");
    invocation.output.print(&host.value, text)
}

pub(super) fn power(invocation: &Invocation, args: &PowerArgs) -> CliResult {
    let client = invocation.client()?;
    let meta = resolve::find::<HostView>(client, &args.host)?.view.meta;
    let path = format!("/hosts/{}/power", meta.id);
    let switch = |action| ApiRequest::post_json(&path, &SetPower { action, force: args.force });
    let request = match args.action {
        PowerVerb::Status => ApiRequest::get(&path),
        PowerVerb::On => switch(PowerAction::On),
        PowerVerb::Off => switch(PowerAction::Off),
        PowerVerb::Cycle => switch(PowerAction::Cycle),
    };
    let answer: JsonResponse<PowerView> =
        client.execute(&request.extend_timeout(POWER_CALL_TIMEOUT))?.json()?;
    invocation.output.print(&answer.value, format!("{} is {}\n", meta.name, answer.view.power))
}

pub(super) fn fence(
    invocation: &Invocation,
    host: &str,
    force: bool,
) -> CliResult<JsonResponse<HostView>> {
    let client = invocation.client()?;
    let id = resolve::find::<HostView>(client, host)?.view.meta.id;
    let request = ApiRequest::post_json(&format!("/hosts/{id}/fence"), &FenceHost { force });
    Ok(client
        .execute(&request.extend_timeout(POWER_CALL_TIMEOUT + FENCE_SETTLE_TIMEOUT))?
        .json()?)
}
