//! Handles requests from the admin socket and the site page.

use novacron_agent_core::HostReconciler;
use novacron_agent_core::site::HeldLease;
use novacron_protocol::host::HypervisorHealth;
use novacron_protocol::site::DEFAULT_SITE;
use novacron_protocol::site::register::TakeoverCause;
use novacron_protocol::vm::{ConsoleKind, StopMode, TargetState, VmState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::local::{
    LocalPeer, LocalRequest, LocalResponse, LocalSite, LocalVm, SkippedVm, StopVm,
};
use novacron_protocol::wire::site::SitePeer;
use novacron_protocol::wire::uplink::LocalUplink;
use novacron_protocol::{Name, VmId};
use tokio::sync::oneshot;

use super::calls::HypervisorCalls;
use super::local_backups::LocalBackupService;
use super::local_vms::{find, vms};
use crate::blocking;
use crate::hypervisor::{Hypervisor, HypervisorError, HypervisorResult};
use crate::storage::layout::VmFiles;

/// What a request needs besides the reconciler.
pub(super) struct LocalContext<'a> {
    pub(super) files: &'a VmFiles,
    pub(super) calls: &'a HypervisorCalls,
    pub(super) backups: &'a LocalBackupService,
    pub(super) host: &'a Name,
    /// Who made the request, such as `with --local`.
    pub(super) origin: &'a str,
    pub(super) uplink: LocalUplink,
}

/// Responds to an admin socket `request`. A request such as start or stop locally overrides the
/// target state that the control plane set for the VM.
pub(super) fn handle(
    core: &mut HostReconciler,
    LocalContext { files, calls, backups, host, origin, uplink }: LocalContext<'_>,
    now: std::time::Duration,
    request: LocalRequest,
    response_tx: oneshot::Sender<LocalResponse>,
) {
    let response = match request {
        LocalRequest::List => LocalResponse::Vms(vms(core).collect()),
        LocalRequest::Start { vm } => {
            apply_override(core, now, origin, &vm, TargetState::Running, StopMode::Graceful)
        }
        LocalRequest::Stop { vm, how } => stop(core, now, origin, &vm, how),
        LocalRequest::StopForRestart { vm, how } => {
            match find(core, &vm).map(|found| core.check_restart(found.id)) {
                Some(Err(rejection)) => LocalResponse::Rejected(rejection.to_string()),
                _ => stop(core, now, origin, &vm, how),
            }
        }
        LocalRequest::Pause { vm } => {
            apply_override(core, now, origin, &vm, TargetState::Paused, StopMode::Graceful)
        }
        LocalRequest::Resume { vm } => match find(core, &vm) {
            Some(vm) if vm.state != VmState::Paused => refuse(&vm),
            // The guest is paused although its target state is `Running`, so NovaCron did not
            // request the pause. The target state needs no change; just tell the hypervisor to
            // resume the guest.
            Some(vm) if vm.target == TargetState::Running => {
                let message = format!("a resume of VM {} was requested {origin}", vm.name);
                core.record_request(now, Some(vm.id), &message);
                return call_hypervisor(core, calls, vm, response_tx, |hypervisor, vm| {
                    hypervisor.resume(vm)
                });
            }
            _ => apply_override(core, now, origin, &vm, TargetState::Running, StopMode::Graceful),
        },
        LocalRequest::Reset { vm } => match find(core, &vm) {
            Some(vm) if !matches!(vm.state, VmState::Running | VmState::Paused) => refuse(&vm),
            Some(vm) => {
                let message = format!("a reset of VM {} was requested {origin}", vm.name);
                core.record_request(now, Some(vm.id), &message);
                return call_hypervisor(core, calls, vm, response_tx, |hypervisor, vm| {
                    hypervisor.reset(vm)
                });
            }
            None => unknown(core, &vm),
        },
        LocalRequest::Console { vm, bytes_max } => match find(core, &vm) {
            Some(vm) => return tail(files.clone(), vm.id, bytes_max, response_tx),
            None => unknown(core, &vm),
        },
        // The requester opens the console, because that takes a call to the hypervisor.
        LocalRequest::Attach { vm, kind } => match find(core, &vm) {
            Some(vm)
                if !matches!(vm.state, VmState::Running | VmState::Paused | VmState::Stopping) =>
            {
                refuse(&vm)
            }
            Some(vm) if kind == ConsoleKind::Vnc && !vm.has_display => {
                LocalResponse::Rejected(format!("{} has no display", vm.name))
            }
            Some(vm) => LocalResponse::Vms(vec![vm]),
            None => unknown(core, &vm),
        },
        LocalRequest::Site => LocalResponse::Site(site(core, now, host, uplink)),
        LocalRequest::TakeOver { host } => take_over(core, now, origin, &host),
        LocalRequest::Backups { vm } => match find(core, &vm) {
            Some(vm) => return backups.list(core, vm.id, response_tx),
            None => unknown(core, &vm),
        },
        LocalRequest::Restore { backup } => {
            return backups.restore(core, backup, origin, response_tx);
        }
    };
    // The client may have disconnected.
    let _ = response_tx.send(response);
}

fn site(
    core: &HostReconciler,
    now: std::time::Duration,
    host: &Name,
    uplink: LocalUplink,
) -> LocalSite {
    let desired = core.desired();
    let peer = |peer: &SitePeer| {
        let is_its = |vm: &&DesiredVm| vm.failover.as_ref().is_some_and(|it| it.partner == peer.id);
        let (mut standby_vms, mut skipped_vms) = (Vec::new(), Vec::new());
        for vm in desired.standby.iter().filter(is_its) {
            let name = vm.name.clone();
            match core.check_takeover(peer.id, vm.id) {
                Ok(()) => standby_vms.push(name),
                Err(obstacle) => skipped_vms.push(SkippedVm { name, reason: obstacle.to_string() }),
            }
        }
        LocalPeer {
            name: peer.name.clone(),
            address: peer.address.map(|address| address.ip()),
            is_answering: core.is_answering(now, peer.id),
            is_confirmed_down: core.is_confirmed_down(peer.id),
            standby_vms,
            skipped_vms,
        }
    };
    let HeldLease { lease, is_confirmed } = core.lease();
    LocalSite {
        name: desired.site.as_ref().map_or(DEFAULT_SITE, |site| &site.name).to_owned(),
        host: host.clone(),
        uplink: Box::new(uplink),
        is_hypervisor_ready: core.hypervisor() == HypervisorHealth::Ready,
        asks_peers: core.asks_peers(),
        has_lease: now < lease.stop_at() && (is_confirmed || desired.site.is_none()),
        peers: desired.site.iter().flat_map(|site| &site.peers).map(peer).collect(),
    }
}

fn take_over(
    core: &mut HostReconciler,
    now: std::time::Duration,
    origin: &str,
    host: &str,
) -> LocalResponse {
    let mut peers = core.desired().site.iter().flat_map(|site| &site.peers);
    let peer = peers.find(|it| it.name.as_str() == host || it.id.to_string() == host);
    let Some(SitePeer { id, name, .. }) = peer.cloned() else {
        return LocalResponse::Rejected(format!("this host's site has no other host {host:?}"));
    };
    match core.take_over(now, id, TakeoverCause::Operator) {
        Ok(vms) => {
            tracing::warn!(host = %name, vms = vms.len(), "taking over from a host that was declared to be off");
            core.record_request(now, None, &format!("host {name} was declared to be off {origin}"));
            let taken = core.desired().standby.iter().filter(|vm| vms.contains(&vm.id));
            LocalResponse::TakenOver(taken.map(|vm| vm.name.clone()).collect())
        }
        Err(rejection) => LocalResponse::Rejected(format!("cannot take over: {rejection}")),
    }
}

fn stop(
    core: &mut HostReconciler,
    now: std::time::Duration,
    origin: &str,
    text: &str,
    how: StopVm,
) -> LocalResponse {
    match how.stop_mode() {
        Ok(mode) => apply_override(core, now, origin, text, TargetState::Stopped, mode),
        Err(message) => LocalResponse::Rejected(message),
    }
}

fn apply_override(
    core: &mut HostReconciler,
    now: std::time::Duration,
    origin: &str,
    text: &str,
    target: TargetState,
    mode: StopMode,
) -> LocalResponse {
    let Some(mut vm) = find(core, text) else { return unknown(core, text) };
    match core.handle_override(now, vm.id, target, mode) {
        Ok(()) => {
            tracing::info!(vm = %vm.id, %target, "applied local override");
            core.record_request(
                now,
                Some(vm.id),
                &format!("VM {} was set to {target} {origin}", vm.name),
            );
            (vm.target, vm.overridden) = (target, true);
            LocalResponse::Vms(vec![vm])
        }
        Err(rejection) => LocalResponse::Rejected(rejection.to_string()),
    }
}

/// Makes a hypervisor call, such as a reset, that does not change the VM's target state.
fn call_hypervisor(
    core: &HostReconciler,
    calls: &HypervisorCalls,
    vm: LocalVm,
    response_tx: oneshot::Sender<LocalResponse>,
    call: fn(&dyn Hypervisor, VmId) -> HypervisorResult<()>,
) {
    let id = vm.id;
    if let Some(text) = direct_call_blocker(core, &vm) {
        let _ = response_tx.send(LocalResponse::Rejected(text));
        return;
    }
    calls.call_then(
        move |hypervisor| call(hypervisor, id),
        move |done| {
            let refused = |error: HypervisorError| LocalResponse::Rejected(error.to_string());
            let _ = response_tx.send(done.map_or_else(refused, |()| LocalResponse::Vms(vec![vm])));
        },
    );
}

/// Returns the reason why `vm` cannot be reset or resumed directly right now.
fn direct_call_blocker(core: &HostReconciler, vm: &LocalVm) -> Option<String> {
    let (name, target) = (&vm.name, vm.target);
    // Refuse to reset or resume a migrating VM, because its guest may be running on the other host
    // of the migration.
    if !core.vms().any(|(it, _)| it.id == vm.id && it.migration_role.is_resident()) {
        return Some(format!("{name} is migrating between hosts; retry afterwards"));
    }
    let is_settled = core.is_settled(vm.id);
    (!is_settled)
        .then(|| format!("VM {name} has not reached power state {target} yet; retry when it has"))
}

fn refuse(vm: &LocalVm) -> LocalResponse {
    LocalResponse::Rejected(format!("{} is {}", vm.name, vm.state))
}

fn tail(files: VmFiles, vm: VmId, bytes_max: u32, response_tx: oneshot::Sender<LocalResponse>) {
    blocking::detach(move || {
        let response = match files.console_tail(vm, bytes_max) {
            Ok(bytes) => LocalResponse::Console(String::from_utf8_lossy(&bytes).into_owned()),
            Err(error) => LocalResponse::Rejected(format!("cannot read console log: {error}")),
        };
        let _ = response_tx.send(response);
    });
}

fn unknown(core: &HostReconciler, text: &str) -> LocalResponse {
    let named = vms(core).filter(|vm| vm.name.as_str() == text);
    let ids = named.map(|vm| vm.id.to_string()).collect::<Vec<_>>().join(", ");
    if !ids.is_empty() {
        return LocalResponse::Rejected(format!("several VMs are called {text}; use an ID: {ids}"));
    }
    LocalResponse::Rejected(format!("this host has no VM {text:?}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use novacron_agent_core::{DomainInfo, DomainState, JournalState};
    use novacron_protocol::migration::MigrationRole;
    use novacron_protocol::wire::desired::DesiredSet;
    use novacron_protocol::{Generation, HostId};
    use uuid::Uuid;

    use super::*;
    use crate::testing::desired_vm;

    #[test]
    fn incoming_vm_cannot_be_resumed_locally() {
        let from = HostId::from_uuid(Uuid::from_u128(2));
        for (motion, is_away) in [
            (MigrationRole::Resident, false),
            (MigrationRole::Destination { attempt: 1, from }, true),
        ] {
            let mut vm = desired_vm(1);
            (vm.migration_role, vm.target) = (motion, TargetState::Paused);
            let domain = DomainInfo::new(vm.id, DomainState::Paused);
            let desired =
                DesiredSet { generation: Generation(1), vms: vec![vm], ..DesiredSet::default() };
            let mut core = HostReconciler::new(
                Duration::ZERO,
                JournalState { desired, ..JournalState::default() },
                novacron_agent_core::site::SiteOptions::new(
                    from,
                    1,
                    novacron_protocol::Timestamp(0),
                ),
            );
            core.handle_observed(Duration::ZERO, &[domain]);
            let vm = find(&core, "vm1").unwrap();
            let why = direct_call_blocker(&core, &vm);
            let is_refused = why.as_ref().is_some_and(|why| why.contains("between hosts"));
            assert_eq!(is_refused, is_away, "{why:?}");
        }
    }
}
