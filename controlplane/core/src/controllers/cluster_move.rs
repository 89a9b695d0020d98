//! The protocol by which two clusters agree on the move of a VM.
//!
//! It is level-triggered. A leader repeats each of the [`requests`] for as long as its state calls
//! for it, and proposes the command from [`handle_response`]. The member that receives a request
//! commits the command from [`handle_request`], and then returns the [`response`].
//!
//! The source commits a move before its first request, and forgets it only after an abort or after
//! the arrival. A destination that gets `Unknown` before the arrival may therefore discard the VM.
//! This is the presumed abort of Mohan et al., "Transaction Management in the R* Distributed
//! Database Management System" (TODS 1986).

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::migration::{
    MoveOffer, MoveRequest, MoveResponse, MoveStep, OfferedPort,
};
use novacron_protocol::limits::TEXT_LEN_MAX;
#[cfg(feature = "planted")]
use novacron_protocol::planted::{InjectedBug, is_injected};
use novacron_protocol::{ClusterId, HostId};

use crate::resources::host::{Host, HostKey};
use crate::resources::vm::Vm;
use crate::resources::vm::cluster_move::{MoveCommand, MoveEnd, MoveEvent, MoveKey, MovePhase};
use crate::state::State;

/// Returns the requests that this cluster must send now, at most one per move, with their peers.
/// The user-data in an offer is still encrypted.
pub fn requests(state: &State) -> Vec<(ClusterId, MoveRequest)> {
    let moving = state.cluster_moves().filter_map(|(vm, moving)| {
        // After a restore of the control plane, the record may be outdated.
        let host = state.host_of(vm).filter(|host| host.is_reconciled())?;
        let step = match &moving.phase {
            MovePhase::Preparing(mappings) => MoveStep::Prepare(offer(vm, host, mappings)),
            MovePhase::HandedOver { to, .. } => MoveStep::Commit { host: to.to },
            MovePhase::Receiving { .. } => {
                MoveStep::Query { host: host.meta.id, has_arrived: false }
            }
            MovePhase::Transferring(_) | MovePhase::Cancelling(_) | MovePhase::Received => {
                return None;
            }
        };
        Some((moving.cluster, MoveRequest { id: moving.id, vm: vm.meta.id, step }))
    });
    let finished = state.finished_moves().map(|(&id, finished)| {
        let step = match finished.end {
            MoveEnd::Arrived => MoveStep::Query { host: finished.host, has_arrived: true },
            MoveEnd::GivenUp => MoveStep::Commit { host: finished.host },
            MoveEnd::TakenBack | MoveEnd::KeptByBoth => MoveStep::Withdraw,
        };
        (finished.cluster, MoveRequest { id, vm: finished.vm, step })
    });
    moving.chain(finished).filter(|(cluster, _)| state.peer_cluster(*cluster).is_some()).collect()
}

fn offer(vm: &Vm, host: &Host, mappings: &VmMappings) -> Box<MoveOffer> {
    let (mut spec, status) = (vm.spec.clone(), &vm.status);
    mappings.apply(&mut spec);
    let ports = status.ports.iter().map(|port| OfferedPort {
        slot: port.slot,
        mtu: port.mtu,
        addresses: port.addresses.clone(),
    });
    Box::new(MoveOffer {
        project: vm.meta.project.clone(),
        name: vm.meta.name.clone(),
        domain_name: status.domain_name.as_ref().unwrap_or(&vm.meta.name).clone(),
        spec,
        target: status.target,
        host: host.meta.id,
        platform: host.platform().cloned(),
        pin: status.pin.clone(),
        has_secure_boot_keys: status.has_secure_boot_keys,
        ports: ports.collect(),
        attempt: status.attempts,
        restarts: status.restarts,
        actions: status.actions,
        revision: status.revision,
        hardware_revision: status.hardware_revision,
        defined_revision: vm.defined_revision(),
    })
}

/// Returns the command that a `request` from the peer `cluster` calls for. If the command is
/// rejected, the response is [`MoveResponse::Refused`].
pub fn handle_request(
    state: &State,
    cluster: ClusterId,
    request: &MoveRequest,
) -> Option<MoveCommand> {
    let key = key_of(cluster, request);
    match &request.step {
        MoveStep::Prepare(offer) => (prepare_response(state, key, offer).is_none())
            .then(|| MoveCommand::Accept { key, offer: offer.clone() }),
        MoveStep::Commit { host } => {
            state.cluster_move(key).filter(|(vm, _)| vm.status.host == Some(*host))?;
            advance(state, key, MoveEvent::HandedOver)
        }
        MoveStep::Withdraw => advance(state, key, MoveEvent::Withdrawn),
        MoveStep::Query { has_arrived: true, .. } => advance(state, key, MoveEvent::Arrived),
        MoveStep::Query { has_arrived: false, .. } => None,
    }
}

/// Answers a `request` from the peer `cluster`.
///
/// `state` must come from a linearizable read that began after the request was received. An older
/// state could lack the move, and `Unknown` would make the destination delete a VM that it owns.
pub fn response(state: &State, cluster: ClusterId, request: &MoveRequest) -> MoveResponse {
    let key = key_of(cluster, request);
    let known = match &request.step {
        MoveStep::Prepare(offer) => {
            return prepare_response(state, key, offer).unwrap_or(MoveResponse::Pending);
        }
        MoveStep::Commit { host } => commit_response(state, key, *host),
        MoveStep::Withdraw => withdraw_response(state, key),
        MoveStep::Query { host, has_arrived } => query_response(state, key, *host, *has_arrived),
    };
    // After a restore of the control plane, a host may still report the move.
    let is_complete = state.hosts_with(&HostKey::NeedsResync).next().is_none();
    known.unwrap_or(if is_complete { MoveResponse::Unknown } else { MoveResponse::Pending })
}

/// Returns `None` if the state machine must decide on the `offer`.
fn prepare_response(state: &State, key: MoveKey, offer: &MoveOffer) -> Option<MoveResponse> {
    // Check first, so that the other responses reveal nothing to a peer without permission.
    if let Err(rejection) = state.check_peer_may_send(key.cluster, &offer.project, &offer.spec) {
        return Some(MoveResponse::Refused { reason: rejection.message });
    }
    if let Some((vm, moving)) = state.cluster_move(key)
        && let MovePhase::Receiving { warning, .. } = &moving.phase
        && let Some(host) = state.host_of(vm)
        && let Some(address) = host.address()
    {
        let (host, warning) = (host.meta.id, warning.clone());
        return Some(MoveResponse::Prepared { host, address, warning });
    }
    // This move is a late duplicate, or an earlier move of the VM is about to be cleaned up.
    let earlier = state.vm(key.vm).and_then(|vm| vm.status.cluster_move.as_ref());
    if state.finished_move(key).is_some()
        || earlier.is_some_and(|earlier| earlier.cluster == key.cluster)
        || state.hosts_with(&HostKey::Leftover(key.vm)).any(Host::is_connected)
    {
        return Some(MoveResponse::Pending);
    }
    let drives = offer.spec.cdroms.iter().filter_map(|drive| drive.image);
    let mut images = offer.spec.image.into_iter().chain(drives);
    images.any(|id| state.image(id).is_none()).then_some(MoveResponse::ImagesMissing)
}

fn commit_response(state: &State, key: MoveKey, host: HostId) -> Option<MoveResponse> {
    if state.finished_move(key).is_some_and(|finished| finished.end == MoveEnd::Arrived) {
        return Some(MoveResponse::Arrived);
    }
    let incoming = state.cluster_move(key).filter(|(vm, _)| vm.status.host == Some(host));
    incoming.map(|_| MoveResponse::Pending)
}

fn withdraw_response(state: &State, key: MoveKey) -> Option<MoveResponse> {
    if state.cluster_move(key).is_some() {
        return Some(MoveResponse::Pending);
    }
    let vm = state.vm(key.vm).filter(|vm| vm.status.cluster_move.is_none())?;
    state.peer_cluster(key.cluster)?.grants(&vm.meta.project).then_some(MoveResponse::Arrived)
}

fn query_response(
    state: &State,
    key: MoveKey,
    host: HostId,
    has_arrived: bool,
) -> Option<MoveResponse> {
    if let Some((_, moving)) = state.cluster_move(key) {
        return match &moving.phase {
            // The destination has lost its first reservation, and accepted a repeated offer.
            phase if phase.target().is_some_and(|to| to.to != host) => None,
            #[cfg(feature = "planted")]
            MovePhase::HandedOver { .. } if is_injected(InjectedBug::DenyHandover) => None,
            MovePhase::HandedOver { .. } => Some(MoveResponse::HandedOver),
            _ => Some(MoveResponse::Pending),
        };
    }
    match state.finished_move(key).filter(|it| it.host == host).map(|it| it.end) {
        Some(MoveEnd::GivenUp) => return Some(MoveResponse::HandedOver),
        // `Unknown` would make the destination delete disks that may be the only ones.
        Some(MoveEnd::TakenBack) => return Some(MoveResponse::Pending),
        Some(MoveEnd::KeptByBoth) if !has_arrived => return Some(MoveResponse::Pending),
        Some(MoveEnd::Arrived | MoveEnd::KeptByBoth) | None => {}
    }
    let hosts = state.hosts_with(&HostKey::Leftover(key.vm));
    let mut moves = hosts.filter_map(|host| host.leftover(key.vm)?.cluster_move);
    (has_arrived && moves.any(|it| it.id == key.id)).then_some(MoveResponse::Pending)
}

/// Returns the command that the `response` of the peer `cluster` to `request` calls for.
pub fn handle_response(
    state: &State,
    cluster: ClusterId,
    request: &MoveRequest,
    response: MoveResponse,
) -> Option<MoveCommand> {
    let event = match (&request.step, response) {
        (MoveStep::Prepare(_), MoveResponse::Prepared { host, address, warning }) => {
            MoveEvent::Prepared { host, address, warning: warning.as_deref().map(sanitize) }
        }
        (MoveStep::Prepare(_), MoveResponse::Refused { reason }) => {
            MoveEvent::Failed { reason: sanitize(&reason) }
        }
        #[cfg(feature = "planted")]
        (MoveStep::Query { has_arrived: false, .. }, MoveResponse::Unknown)
            if is_injected(InjectedBug::IgnoreAbort) =>
        {
            return None;
        }
        (MoveStep::Commit { .. } | MoveStep::Withdraw, MoveResponse::Arrived) => MoveEvent::Arrived,
        (MoveStep::Query { .. }, MoveResponse::HandedOver) => MoveEvent::HandedOver,
        (
            MoveStep::Commit { .. } | MoveStep::Withdraw | MoveStep::Query { .. },
            MoveResponse::Unknown,
        ) => MoveEvent::Unknown,
        _ => return None,
    };
    advance(state, key_of(cluster, request), event)
}

/// Returns the command for `event`, unless it would change nothing.
fn advance(state: &State, key: MoveKey, event: MoveEvent) -> Option<MoveCommand> {
    state.move_expects(key, &event).then_some(MoveCommand::Advance { key, event })
}

const fn key_of(cluster: ClusterId, request: &MoveRequest) -> MoveKey {
    MoveKey { cluster, id: request.id, vm: request.vm }
}

/// Makes a peer's text fit for the Raft log and for terminals.
fn sanitize(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, it)| at + it.len_utf8() <= TEXT_LEN_MAX);
    fitting.map(|(_, it)| if it.is_control() { ' ' } else { it }).collect()
}
