//! Applies Raft log entries to the state.
//!
//! [`State::apply`] is total and deterministic: every member accepts or rejects a command in the
//! same way. This file dispatches commands; the submodules implement them.

mod adopt;
mod clone;
mod drain;
mod failover;
mod ha;
mod host;
mod image;
mod join;
mod membership;
mod migration;
mod network;
mod operation;
mod recovery;
mod replica;
mod restore;
mod resync;
mod user;
mod vm;
mod volume;

use novacron_protocol::vm::ConsoleKind;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{LogIndex, Millis, Timestamp, VmId};

use crate::command::{Actor, Command, Envelope};
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{Event, EventKind, EventObject};
use crate::resources::operation::OperationKind;
use crate::state::State;

pub(crate) use failover::merged;
pub use membership::RaftConfiguration;
pub use restore::RestoreParams;

/// Maximum validity of a host or member certificate.
pub const CERTIFICATE_TTL_MAX: Millis = Millis(366 * 24 * 3600 * 1000);

/// Data shared by all steps of applying one log entry.
pub(crate) struct ApplyContext {
    actor: Actor,
    /// Number of events that this entry has emitted so far.
    ordinal: u32,
}

impl State {
    /// Applies the log entry at `index`. A repeated idempotency key returns the first result.
    ///
    /// # Errors
    /// A [`Rejection`] if the current state does not allow the command. The entry still counts as
    /// applied.
    ///
    /// # Panics
    /// If entries arrive out of order, because continuing would make the members diverge.
    pub fn apply(&mut self, index: LogIndex, envelope: &Envelope) -> ApplyResult {
        self.advance(index);
        if let Some(response) = envelope.request.and_then(|key| self.requests.replay(&key)) {
            return response;
        }
        self.clock = self.clock.max(envelope.at);
        // Only a cluster's first command can be newer than the cluster.
        self.version = self.version.max(envelope.version);
        let mut context = ApplyContext { actor: envelope.actor.clone(), ordinal: 0 };
        let applied = self.execute(&mut context, &envelope.command);
        if let Some(key) = &envelope.request {
            self.requests.record(index, key, &applied);
        }
        applied
    }

    /// Skips a log entry that has no command, such as the empty entry of a new leader.
    ///
    /// # Panics
    /// If entries arrive out of order.
    pub fn advance(&mut self, index: LogIndex) {
        assert!(index > self.applied, "entry {index} applied after {}", self.applied);
        self.applied = index;
    }

    fn execute(&mut self, context: &mut ApplyContext, command: &Command) -> ApplyResult {
        let initialising = matches!(command, Command::Initialise { .. });
        if initialising == self.cluster.is_some() {
            let message = if initialising { "initialised already" } else { "not initialised yet" };
            return Err(Rejection::new(
                RejectionCode::WrongPhase,
                format!("the cluster is {message}"),
            ));
        }
        match command {
            Command::Initialise { cluster, name, member, admin } => {
                self.initialise(context, *cluster, name, member, admin)
            }
            Command::CreateUser(user) => self.create_user(context, user),
            Command::DeleteUser { user } => self.delete_user(context, *user),
            Command::CreateToken(token) => self.create_token(context, token),
            Command::RevokeToken { token } => self.revoke_token(context, *token),
            Command::Redeem(redemption) => self.redeem(context, redemption),
            Command::RecordRejection { request, reason } => {
                self.record_rejection(context, request, reason)
            }
            Command::RemoveMember { member } => self.remove_member(context, *member),
            Command::SetInventory { host, inventory } => self.set_inventory(*host, inventory),
            Command::SetConnectivity { hosts } => self.set_connectivity(context, hosts),
            Command::Cordon { host, reason } => self.cordon(context, *host, reason),
            Command::Uncordon { host } => self.uncordon(context, *host),
            Command::RemoveHost { host } => self.remove_host(context, *host),
            Command::CreateImage(image) => self.create_image(context, image),
            Command::HoldImage { image, member } => self.add_image_holder(context, *image, *member),
            Command::DeleteImage { image } => self.delete_image(context, *image),
            Command::CreateVm(vm) => self.create_vm(context, vm),
            Command::SetTarget { vm, action, operation, expected } => {
                self.set_target(context, *vm, action, *operation, *expected)
            }
            Command::Place { vm, host } => self.place(context, *vm, *host),
            Command::Observe { host, generation, vms } => {
                self.observe(context, *host, *generation, vms)
            }
            Command::CancelOperation { operation } => self.cancel_operation(context, *operation),
            Command::ExpireOperations { operations } => self.expire_operations(context, operations),
            Command::AllowReturn { token, host } => self.allow_return(context, token, *host),
            Command::SetSpec { vm, spec, operation, expected } => {
                self.set_spec(context, *vm, spec, *operation, *expected)
            }
            Command::SetReachability { members } => self.set_reachability(context, members),
            Command::SetAutopilot { remove_dead_after } => {
                self.set_autopilot(context, *remove_dead_after)
            }
            Command::TransferLeadership { to } => self.transfer_leadership(context, *to),
            Command::Recover { survivor, last } => self.recover(context, *survivor, *last),
            Command::MigrateVm { vm, to, operation, expected } => self.migrate_vm(
                context,
                *vm,
                *to,
                (*operation, OperationKind::MigrateVm),
                *expected,
            ),
            Command::MigrateSlowedVm { vm, to, operation, expected } => {
                let operation = (*operation, OperationKind::MigrateSlowedVm);
                self.migrate_vm(context, *vm, *to, operation, *expected)
            }
            Command::RecordBackup => Ok(self.record_backup(context)),
            Command::AdoptHost { host, inventory } => self.adopt_host(context, *host, inventory),
            Command::ResyncVms { host, held } => self.resync_vms(context, *host, held),
            Command::FinishResync { host, generation, vms } => {
                self.finish_resync(context, *host, *generation, vms)
            }
            Command::FailOver { host, generation, moves } => {
                self.fail_over(context, *host, *generation, moves)
            }
            Command::ConfirmDown { host, vms } => self.confirm_down(context, *host, *vms),
            Command::RemoveLostHost { host } => self.remove_lost_host(context, *host),
            Command::Disarm { reason } => self.disarm(context, reason),
            Command::Arm => self.arm(context),
            Command::AdoptOverride { host, vm, order } => {
                self.adopt_override(context, *host, *vm, order)
            }
            Command::DrainHost { host, reason, parallel, operation } => {
                self.drain_host(context, *host, reason, *parallel, *operation)
            }
            Command::EndDrain { host } => self.end_drain(context, *host),
            Command::RecordConsole { vm, port } => self.record_console(context, *vm, *port),
            Command::CloneVm { source, new, expected } => {
                self.clone_vm(context, *source, new, *expected)
            }
            Command::RecordVolume { host, description, deleted } => {
                self.record_volume(context, *host, description, *deleted)
            }
            Command::AdoptVm { host, vm } => self.adopt_vm(context, *host, vm),
            Command::PlaceReplica { vm, host } => self.place_replica(context, *vm, *host),
            Command::ResyncReplicas { host, vms } => self.resync_replicas(*host, vms),
            Command::ObserveReplicas { host, replicas } => self.observe_replicas(*host, replicas),
            Command::Upgrade { to } => Ok(self.upgrade(context, *to)),
        }
    }

    /// Appends an event to the event log.
    fn emit(
        &mut self,
        context: &mut ApplyContext,
        kind: EventKind,
        object: EventObject,
        message: impl Into<String>,
    ) {
        let mut message: String = message.into();
        // Events are long-lived, and `format!` may allocate twice the needed capacity.
        message.shrink_to_fit();
        self.events.push(Event {
            index: self.applied,
            ordinal: context.ordinal,
            at: self.clock,
            kind,
            object,
            actor: context.actor.clone(),
            message,
        });
        context.ordinal += 1;
    }

    /// Revokes all certificates of `peer`.
    ///
    /// A host stays on the revocation list until its certificates have expired. A member stays
    /// forever, because it holds the CA key and can issue itself new ones.
    fn revoke(&mut self, peer: Peer) {
        let clock = self.clock;
        let is_needed = |(peer, at): &(&Peer, &Timestamp)| {
            matches!(peer, Peer::Member(_)) || clock - **at < CERTIFICATE_TTL_MAX
        };
        let revoked = self.revoked.iter().filter(is_needed);
        self.revoked = revoked.map(|(peer, at)| (*peer, *at)).collect();
        self.revoked.insert(peer, clock);
    }

    fn record_backup(&mut self, context: &mut ApplyContext) -> Outcome {
        let message = "backup taken; it contains the private key of the cluster CA";
        self.emit(context, EventKind::ClusterBackedUp, EventObject::Cluster, message);
        Outcome::Done
    }

    fn record_console(
        &mut self,
        context: &mut ApplyContext,
        id: VmId,
        port: ConsoleKind,
    ) -> ApplyResult {
        let vm = self.vms.get(&id).ok_or_else(|| Rejection::not_found(format!("VM {id}")))?;
        let message = format!("the {port} of VM {} was opened", vm.name);
        self.emit(context, EventKind::VmConsoleOpened, EventObject::Vm(id), message);
        Ok(Outcome::Done)
    }

    fn record_rejection(
        &mut self,
        context: &mut ApplyContext,
        request: &str,
        reason: &str,
    ) -> ApplyResult {
        let message = format!("{request} refused: {reason}");
        self.emit(context, EventKind::AccessRefused, EventObject::Cluster, message);
        Ok(Outcome::Done)
    }
}

/// Rejects an insertion into a collection that already has `max` entries.
fn check_limit(len: usize, max: usize, plural: &str) -> Result<(), Rejection> {
    if len < max {
        return Ok(());
    }
    let message = format!("this cluster holds at most {max} {plural}");
    Err(Rejection::new(RejectionCode::LimitReached, message))
}
