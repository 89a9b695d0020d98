//! Checks the way to each member, and the site's data quota.

use std::time::Duration;

use futures_util::future::join_all;
use novacron_protocol::wire::join_token::JoinToken;
use novacron_protocol::wire::local::{LocalRequest, LocalResponse};
use novacron_protocol::{DialAddress, UtcTime};
use novacron_transport::probe::{ProbeTrust, ProbedPath, probe};
use novacron_transport::uplinks::Uplinks;
use novacron_transport::{ConnectError, Identity, PacketTransport};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::finding::HostFinding;
use crate::config::Config;
use crate::control::diagnosis::classify;
use crate::control::members::MembersFile;
use crate::host_keys::HostKeys;
use crate::runtime::admin_socket;

const AGENT_TIMEOUT: Duration = Duration::from_secs(5);

/// Probes the members in `token`, or else those of the cluster that this host has joined. Without
/// either there are no findings.
pub async fn uplink(config: &Config, token: Option<JoinToken>) -> Vec<HostFinding> {
    let (members, trust): (Vec<DialAddress>, _) = match token {
        Some(token) => (token.members.to_vec(), Ok(ProbeTrust::of_token(&token))),
        None => {
            let Ok(file) = MembersFile::open(&config.data_dir) else { return Vec::new() };
            (file.list().iter().map(|it| it.cluster.clone()).collect(), own_trust(config))
        }
    };
    let trust = match trust {
        Ok(trust) => trust,
        Err(error) => {
            return vec![HostFinding::recommend("uplink", Err::<&str, _>(error), "use --token")];
        }
    };
    Uplinks::install(&config.uplinks);
    let probe_all = || join_all(members.iter().map(|member| Box::pin(probe(member, &trust))));
    let (mut paths, mut findings) = (probe_all().await, Vec::new());
    if let Some(uplinks) = Uplinks::get() {
        for interface in config.uplinks.iter().map(|it| it.interface.as_str()) {
            let result =
                uplinks.test(interface).await.map_err(|error| format!("{interface}: {error}"));
            let result = result.map(|rtt| format!("{interface} works, with an RTT of {rtt:.0?}"));
            let hint = "check its cable or modem, its default route, and that `rp_filter` is not 1";
            findings.push(HostFinding::recommend("uplink", result, hint));
        }
        // The first attempt began before it was known which uplink works.
        if paths.iter().all(Result::is_err) {
            paths = probe_all().await;
        }
    }
    let reaches_any = paths.iter().any(Result::is_ok);
    for (member, path) in members.iter().zip(&paths) {
        findings.push(reachability(member, path, reaches_any));
    }
    if let Some(bytes) = paths.iter().flatten().filter_map(|it| it.black_hole_above_bytes).min() {
        let problem = format!(
            "MTU black hole: packets of more than about {bytes} bytes are dropped silently"
        );
        let hint =
            "sessions adapt, but other traffic can hang, so lower the MTU or let ICMP through";
        findings.push(HostFinding::recommend("MTU", Err::<&str, _>(problem), hint));
    }
    if let Ok(Some(until)) = timeout(AGENT_TIMEOUT, quota_spent_until(config)).await {
        let problem = format!("the site's data budget is spent until {until}");
        let hint = "only commands and heartbeats pass until then, unless `--link-caps` is raised";
        findings.push(HostFinding::recommend("budget", Err::<&str, _>(problem), hint));
    }
    findings
}

fn own_trust(config: &Config) -> Result<ProbeTrust, String> {
    HostKeys::unseal(config).map_err(|error| error.to_string())?;
    Identity::load(&config.data_dir).map(ProbeTrust::of_identity).map_err(|error| error.to_string())
}

/// One member is enough for a host to work.
fn reachability(
    member: &DialAddress,
    path: &Result<ProbedPath, ConnectError>,
    reaches_any: bool,
) -> HostFinding {
    let result = path.as_ref().map(|path| match path.transport {
        PacketTransport::Udp => format!("{member} answers over UDP"),
        PacketTransport::Tunnel => format!("{member} answers over TCP, through {}", path.next_hop),
    });
    let hint = path.as_ref().err().map_or("", |error| classify(error, false).explanation());
    match reaches_any {
        true => HostFinding::recommend("uplink", result, hint),
        false => HostFinding::require("uplink", result, hint),
    }
}

/// Asks the running agent, because only it knows the traffic of the whole site.
async fn quota_spent_until(config: &Config) -> Option<UtcTime> {
    let mut socket = UnixStream::connect(config.data_dir.join(admin_socket::SOCKET)).await.ok()?;
    let request = serde_json::to_string(&LocalRequest::Site).ok()? + "\n";
    socket.write_all(request.as_bytes()).await.ok()?;
    match serde_json::from_str(&BufReader::new(socket).lines().next_line().await.ok()??).ok()? {
        LocalResponse::Site(site) => site.uplink.quota_spent_until,
        _ => None,
    }
}
