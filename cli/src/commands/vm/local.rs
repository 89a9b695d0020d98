//! `novacron --local`: manages a host's VMs through the agent's admin socket, without the control
//! plane.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::thread;
use std::time::Duration;

use novacron_protocol::Name;
use novacron_protocol::vm::{TargetState, VmState};
use novacron_protocol::wire::local::{LocalPeer, LocalRequest, LocalResponse, LocalSite, LocalVm};
use novacron_protocol::wire::uplink::{LocalUplink, UplinkState};
use serde_json::{Value, json};

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table, Tone};
use crate::sanitize;

/// Timeout for a response on the agent's admin socket. A healthy agent responds immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Longer than the longest grace period for a shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(15 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sends `requests` to the local agent in order and prints the last response.
///
/// Between requests, waits until the affected VM is off. All requests except the last must
/// therefore be stop requests. With `awaits_stop`, the last is one too, and is also waited for.
pub(crate) fn run(
    invocation: &Invocation,
    socket: &Path,
    requests: &[LocalRequest],
    awaits_stop: bool,
) -> CliResult {
    let (last, before) = requests.split_last().expect("every command sends at least one request");
    for request in before {
        match send(socket, request)?.1 {
            LocalResponse::Rejected(reason) => return Err(CliError::new(reason)),
            LocalResponse::Vms(vms) => {
                vms.iter().try_for_each(|vm| wait_until_off(socket, vm).map(drop))?;
            }
            _ => {}
        }
    }
    match send(socket, last)? {
        // The host lost its lease, for example, while the guest was shutting down.
        (_, LocalResponse::Rejected(reason)) if !before.is_empty() => Err(CliError::new(reason)
            .hint("the VM has stopped, and stays off until you run `novacron --local vm start`")),
        (_, LocalResponse::Rejected(reason)) => Err(CliError::new(reason)),
        (_, LocalResponse::Console(text)) => invocation.output.text(&sanitize::lines(&text)),
        (value, LocalResponse::Site(found)) => {
            invocation.output.print(&value["site"], site(invocation, &found))
        }
        (_, LocalResponse::Backups(_)) => Err(unexpected()),
        (value, LocalResponse::TakenOver(vms)) => {
            let LocalRequest::TakeOver { host } = last else { return Err(unexpected()) };
            invocation.output.print(&value["taken-over"], taken_over(host, &vms))
        }
        (_, LocalResponse::Vms(vms)) if awaits_stop => {
            let vm = wait_until_off(socket, vms.first().ok_or_else(unexpected)?)?;
            let text = format!(
                "{} is stopped; the control plane is updated when the agent reconnects\n",
                vm.name
            );
            invocation.output.print(&json!([vm]), text)
        }
        (value, LocalResponse::Vms(vms)) => {
            let value = value.get("vms").cloned().unwrap_or_default();
            invocation.output.show(&value, || {
                Ok(match last {
                    LocalRequest::List => list(invocation, &vms),
                    _ => vms.iter().map(|vm| accepted(last, vm)).collect(),
                })
            })
        }
    }
}

/// Sends a request and returns the raw and the parsed response.
pub(crate) fn send(socket: &Path, request: &LocalRequest) -> CliResult<(Value, LocalResponse)> {
    let value = round_trip(socket, request).map_err(|error| {
        CliError::new(format!("cannot connect to the agent at {}: {error}", socket.display()))
            .hint("run the command as root on the host, and check that `systemctl status novacron-agent` says `running`, not `locked`")
    })?;
    let response = serde_json::from_value(value.clone())
        .map_err(|error| CliError::new(format!("cannot parse the agent's response: {error}")))?;
    Ok((value, response))
}

/// The error for a response that does not answer the request.
pub(crate) fn unexpected() -> CliError {
    CliError::new("the agent's response does not fit the request")
}

/// Polls until the VM has stopped or failed, and returns its last state.
fn wait_until_off(socket: &Path, vm: &LocalVm) -> CliResult<LocalVm> {
    let failure = |cause: &str| CliError::new(format!("{} did not stop: {cause}", vm.name));
    let mut waited = Duration::ZERO;
    loop {
        let (_, LocalResponse::Vms(vms)) = send(socket, &LocalRequest::List)? else {
            return Err(unexpected());
        };
        let seen = vms.into_iter().find(|seen| seen.id == vm.id);
        let seen = seen.ok_or_else(|| failure("it has left this host"))?;
        // The target changes only once the agent has journaled the request. Until then, a VM that
        // is about to start is listed as stopped too.
        match (seen.target == TargetState::Stopped, seen.state) {
            (true, VmState::Stopped) => return Ok(seen),
            (true, VmState::Failed) => return Err(failure(&seen.reason)),
            (false, _) if waited >= RESPONSE_TIMEOUT => {
                return Err(failure(&format!("its desired state is {}", seen.target)));
            }
            _ if waited >= STOP_TIMEOUT => {
                return Err(failure(&format!("it is still {}", seen.state))
                    .hint("the agent keeps trying; follow that with `novacron --local vm list`"));
            }
            _ => thread::sleep(POLL_INTERVAL),
        }
        waited += POLL_INTERVAL;
    }
}

fn round_trip(socket: &Path, request: &LocalRequest) -> std::io::Result<Value> {
    let mut stream = UnixStream::connect(socket)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    let mut line = serde_json::to_vec(request)?;
    line.push(b'\n');
    stream.write_all(&line)?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response)?;
    Ok(serde_json::from_str(&response)?)
}

fn taken_over(host: &str, vms: &[Name]) -> String {
    let names = Vec::from_iter(vms.iter().map(Name::as_str)).join(", ");
    let outcome = match vms {
        [] => "there is no VM to take over; `novacron --local host list` names any that stay off"
            .to_owned(),
        _ => format!("this host is starting {names}; follow that with `novacron --local vm list`"),
    };
    format!("{host} is confirmed down, and this host's own VMs no longer wait for it\n{outcome}\n")
}

fn accepted(request: &LocalRequest, vm: &LocalVm) -> String {
    let name = &vm.name;
    match request {
        LocalRequest::Reset { .. } => format!("{name} was reset\n"),
        _ if !vm.overridden => format!("{name} is resuming\n"),
        _ => format!(
            "{name} will be {}; the control plane is updated when the agent reconnects\n",
            vm.target
        ),
    }
}

fn peers(invocation: &Invocation, peers: &[LocalPeer], asks_peers: bool) -> String {
    let mut table = Table::new(&["HOST", "STATE", "VMS THAT WOULD FAIL OVER TO THIS HOST"]);
    let mut skipped = String::new();
    for peer in peers {
        let state = match peer.is_answering {
            true => Cell::toned("answering", Tone::Good),
            false if peer.is_confirmed_down => Cell::toned("confirmed down", Tone::Bad),
            false if !asks_peers => Cell::dim("not asked"),
            false => Cell::toned("silent", Tone::Warn),
        };
        let vms = Vec::from_iter(peer.standby_vms.iter().map(Name::as_str)).join(", ");
        table.row(vec![
            Cell::new(&peer.name),
            state,
            Cell::or_dash(Some(vms).filter(|it| !it.is_empty())),
        ]);
        for vm in &peer.skipped_vms {
            let (name, host, reason) = (&vm.name, &peer.name, sanitize::one_line(&vm.reason));
            skipped.push_str(&format!("{name} of {host} would not fail over: {reason}\n"));
        }
    }
    invocation.output.table_or(&table, "it knows no other host") + &skipped
}

fn site(invocation: &Invocation, site: &LocalSite) -> String {
    let lease = if site.has_lease {
        "may run its HA VMs"
    } else {
        "has no lease, and keeps its HA VMs off"
    };
    let peers = peers(invocation, &site.peers, site.asks_peers);
    let hypervisor = match site.is_hypervisor_ready {
        true => "",
        false => "its hypervisor does not answer, so its VMs cannot be changed\n",
    };
    let (name, uplink) = (sanitize::one_line(&site.name), uplink(invocation, &site.uplink));
    format!("host {} of site {name} {lease}\n{hypervisor}{peers}\n{uplink}", site.host)
}

fn uplink(invocation: &Invocation, uplink: &LocalUplink) -> String {
    let mut table = Table::new(&["MEMBER", "STATE", "LAST ERROR"]);
    for member in &uplink.members {
        let tone = if member.state == UplinkState::Connected { Tone::Good } else { Tone::Warn };
        table.row(vec![
            Cell::new(&member.address),
            Cell::toned(member.state, tone),
            Cell::or_dash(Some(&member.detail).filter(|it| !it.is_empty())),
        ]);
    }
    let since = match uplink.down_for_ms.map(age::span) {
        Some(span) if uplink.has_connected => format!("the uplink has been down for {span}\n"),
        Some(span) => format!("the uplink has been down since the agent started, {span} ago\n"),
        None => String::new(),
    };
    format!(
        "{since}{}\nthis host's clock reads {}\n{}",
        sanitize::one_line(&uplink.explanation),
        uplink.clock,
        invocation.output.table_or(&table, "it knows no member")
    )
}

fn list(invocation: &Invocation, vms: &[LocalVm]) -> String {
    let mut table = Table::new(&["NAME", "STATE", "DESIRED", "ID", "REASON"]);
    for vm in vms {
        let wanted = match vm.overridden {
            true => Cell::toned(format!("{} (local override)", vm.target), Tone::Warn),
            false => Cell::new(vm.target),
        };
        table.row(vec![
            Cell::new(&vm.name),
            Cell::new(vm.state),
            wanted,
            Cell::dim(vm.id),
            match vm.restore.as_ref().and_then(|it| it.error.as_ref()) {
                Some(error) if vm.reason.is_empty() => {
                    Cell::new(format!("the last restore failed: {error}"))
                }
                _ => Cell::new(&vm.reason),
            },
        ]);
    }
    invocation.output.table_or(&table, "this host has no VMs")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::fixture::invocation;
    use novacron_protocol::wire::local::StopVm;
    use std::os::unix::net::UnixListener;

    fn vm(name: &str, state: &str, target: &str, overridden: bool) -> LocalVm {
        serde_json::from_value(json!({
            "id": "0192ab01-0000-7000-8000-000000000000", "name": name, "state": state,
            "target": target, "overridden": overridden, "reason": "",
        }))
        .unwrap()
    }

    /// Runs `requests` against an agent that answers with `states`, each a state and a target.
    /// Returns the kinds of the requests that it got.
    fn exchange(requests: &[LocalRequest], waits: bool, states: &[(&str, &str)]) -> Vec<String> {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("local.sock");
        let listener = UnixListener::bind(&socket).unwrap();
        let vms =
            Vec::from_iter(states.iter().map(|(state, target)| vm("web1", state, target, true)));
        let (kinds_tx, kinds_rx) = std::sync::mpsc::channel();
        thread::spawn(move || {
            for vm in vms {
                let mut stream = BufReader::new(listener.accept().unwrap().0);
                let mut line = String::new();
                stream.read_line(&mut line).unwrap();
                kinds_tx.send(line.split('"').nth(1).unwrap().to_owned()).unwrap();
                let response = serde_json::to_string(&LocalResponse::Vms(vec![vm])).unwrap();
                writeln!(stream.get_mut(), "{response}").unwrap();
            }
        });
        run(&invocation(), &socket, requests, waits).unwrap();
        kinds_rx.try_iter().collect()
    }

    #[test]
    fn restart_waits_until_the_vm_is_off() {
        let name = || "web1".to_owned();
        let stop = LocalRequest::StopForRestart { vm: name(), how: StopVm::default() };
        let states = ["running", "stopping", "stopped", "stopped"].map(|it| (it, "stopped"));
        let kinds = exchange(&[stop, LocalRequest::Start { vm: name() }], false, &states);
        assert_eq!(kinds, ["stop-for-restart", "list", "list", "start"]);
    }

    #[test]
    fn stop_waits_until_the_vm_is_off_unless_detached() {
        let stop = [LocalRequest::Stop { vm: "web1".to_owned(), how: StopVm::default() }];
        let states = [
            ("stopped", "stopped"),
            ("stopped", "running"),
            ("stopping", "stopped"),
            ("stopped", "stopped"),
        ];
        assert_eq!(exchange(&stop, true, &states), ["stop", "list", "list", "list"]);
        assert_eq!(exchange(&stop, false, &states[..1]), ["stop"]);
    }

    #[test]
    fn list_marks_local_overrides() {
        let vms = [vm("web1", "stopped", "stopped", true), vm("db1", "stopped", "running", false)];
        insta::assert_snapshot!(list(&invocation(), &vms), @r"
        NAME  STATE    DESIRED                   ID                                    REASON
        web1  stopped  stopped (local override)  0192ab01-0000-7000-8000-000000000000
        db1   stopped  running                   0192ab01-0000-7000-8000-000000000000
        ");
    }

    #[test]
    fn peers_are_listed_with_the_reasons_for_skipped_vms() {
        let peer: LocalPeer = serde_json::from_value(json!({
            "name": "h1", "address": null, "is_answering": false, "is_confirmed_down": false,
            "standby_vms": ["till"], "skipped_vms": [{ "name": "kiosk", "reason": "it is stopped" }],
        }))
        .unwrap();
        insta::assert_snapshot!(peers(&invocation(), &[peer], true), @r"
        HOST  STATE   VMS THAT WOULD FAIL OVER TO THIS HOST
        h1    silent  till
        kiosk of h1 would not fail over: it is stopped
        ");
    }

    #[test]
    fn takeover_without_vms_reads_as_a_success() {
        insta::assert_snapshot!(taken_over("h2", &[]), @r"
        h2 is confirmed down, and this host's own VMs no longer wait for it
        there is no VM to take over; `novacron --local host list` names any that stay off
        ");
    }
}
