//! Applies Raft log entries to the state.
//!
//! [`State::apply`] is deterministic: every member accepts or rejects a command in the same way.
//! This file dispatches commands. The submodules implement them as methods of `Transaction`.

mod alert;
mod backup;
mod blueprint;
mod cluster;
mod encryption;
mod federation;
mod host;
mod host_choice;
mod identity;
mod image;
mod import;
mod lifecycle;
mod member;
mod network;
mod operation;
mod pool;
mod references;
mod scheduling;
mod site;
mod token;
mod transaction;
mod trash;
mod user;
mod vm;

use novacron_protocol::{LogIndex, Millis};

use self::site::SiteInputs;
pub(crate) use self::transaction::HostPurpose;
use self::transaction::{HostPreference, Transaction};
use crate::command::{
    ClusterCommand, Command, Envelope, HostCommand, ImageCommand, OperationCommand, VmCommand,
};
use crate::outcome::{ApplyResult, Rejection, RejectionCode};
use crate::state::State;

pub use cluster::RestoreParams;
pub use member::RaftConfiguration;
pub use operation::{CancelEffect, OperationStep};

/// Maximum validity of a host or member certificate.
pub const CERTIFICATE_TTL_MAX: Millis = Millis(366 * 24 * 3600 * 1000);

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
        self.apply_with(index, envelope, &|_, vm, _| {
            envelope.hosts.as_ref()?.get(&vm.meta.id).copied()
        })
    }

    /// Like [`Self::apply`], but takes hosts from `preference` instead of from the entry.
    pub(crate) fn apply_with(
        &mut self,
        index: LogIndex,
        envelope: &Envelope,
        preference: HostPreference<'_>,
    ) -> ApplyResult {
        self.advance(index);
        match &envelope.origin {
            Some(origin) => {
                self.audited(envelope, origin, |state| state.execute_once(envelope, preference))
            }
            None => self.execute_once(envelope, preference),
        }
    }

    /// Executes a command, unless its idempotency key already has a result.
    fn execute_once(&mut self, envelope: &Envelope, preference: HostPreference<'_>) -> ApplyResult {
        if let Some(response) = envelope.request.and_then(|key| self.requests.replay(&key)) {
            return response;
        }
        self.clock = self.clock.max(envelope.at);
        // The cluster version determines which commands the Raft log may contain. A new cluster
        // takes its version from its first command. From then on, the leader proposes only commands
        // that the cluster version allows.
        if self.cluster.is_none() || envelope.version > self.version {
            self.version = envelope.version;
        }
        let has_sites =
            !self.sites.voters.is_empty() || matches!(envelope.command, Command::Site(_));
        let site_inputs = has_sites.then(|| SiteInputs::of(self));
        let mut tx = Transaction::of(self, envelope, preference);
        let earlier_vms = tx.watch_security_peers();
        let applied = tx.execute(&envelope.command);
        if applied.is_ok() {
            if let Some(before) = &site_inputs {
                tx.review_recovering_sites(before);
                tx.resume_site_moves(before);
            }
            tx.advance_queues();
            tx.update_pools();
            tx.publish_ports();
            tx.update_schedule_targets();
            tx.update_security_peers(earlier_vms);
            tx.select_changed_sites();
            tx.update_accounts(&envelope.command);
            site_inputs.inspect(|before| tx.update_sites(before));
        }
        if let Some(key) = &envelope.request {
            self.requests.record(key, applied.clone());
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
}

impl Transaction<'_> {
    fn execute(&mut self, command: &Command) -> ApplyResult {
        let initialising = matches!(command, Command::Cluster(ClusterCommand::Initialise { .. }));
        if initialising == self.cluster.is_some() {
            let phase = if initialising { "already initialised" } else { "not initialised yet" };
            let message = format!("the cluster is {phase}");
            return Err(Rejection::new(RejectionCode::WrongPhase, message));
        }
        self.check_recovery_mode(command)?;
        match command {
            Command::Create(manifest) => self.create_any(manifest),
            Command::Update { manifest, expected } => self.update_any(manifest, *expected),
            Command::Delete { id, expected } => self.delete_any(*id, *expected),
            Command::Alert(command) => Ok(self.execute_alert(command)),
            Command::Audit(command) => self.execute_audit(command),
            Command::Backup(command) => self.execute_backup(command),
            Command::Blueprint(command) => self.execute_blueprint(command),
            Command::Cluster(command) => self.execute_cluster(command),
            Command::Federation(command) => self.execute_federation(command),
            Command::Group(command) => self.execute_group(command),
            Command::Host(command) => self.execute_host(command),
            Command::Import(command) => self.execute_import(command),
            Command::Login(command) => self.execute_login(command),
            Command::Rebalance(command) => self.execute_rebalance(command),
            Command::Repository(command) => self.execute_repository(command),
            Command::Schedule(command) => self.execute_schedule(command),
            Command::Site(command) => self.execute_site(command),
            Command::Trash(command) => self.execute_trash(command),
            Command::Upgrade(command) => self.execute_upgrade(command),
            Command::Pki(command) => self.execute_pki(command),
            Command::Vm(command) => self.execute_vm(command),
            Command::Key(command) => self.execute_key(command),
            Command::Image(ImageCommand::Import(image)) => self.import_image(image),
            Command::Image(ImageCommand::AddHolder { image, member }) => {
                self.add_image_holder(*image, *member)
            }
            Command::Operation(command) => self.execute_operation(command),
        }
    }

    fn execute_operation(&mut self, command: &OperationCommand) -> ApplyResult {
        use OperationCommand as C;
        match command {
            C::Cancel { operation } => self.cancel_operation(*operation),
            C::Expire { operations } => self.expire_operations(operations),
            C::MoveVolume { volume, host, to } => self.move_volume(*volume, *host, to.as_ref()),
            C::EndVolumeMove { operation, failure } => {
                Ok(self.end_volume_move(*operation, failure.as_ref()))
            }
        }
    }

    fn execute_cluster(&mut self, command: &ClusterCommand) -> ApplyResult {
        use ClusterCommand as C;
        match command {
            C::Initialise { cluster, name, member, admin } => {
                self.initialise(*cluster, name, member, admin)
            }
            C::Redeem(redemption) => self.redeem(redemption),
            C::RecordRejection { request, reason } => Ok(self.record_rejection(request, reason)),
            C::RecordBackup => Ok(self.record_backup()),
            C::SetReachability { members } => self.set_reachability(members),
            C::SetAutopilot { remove_dead_after } => self.set_autopilot(*remove_dead_after),
            C::TransferLeadership { to } => self.transfer_leadership(*to),
            C::Recover { survivor, last } => self.recover(*survivor, *last),
            C::SetMemberAddresses { member, addresses } => {
                self.set_member_addresses(*member, addresses)
            }
            C::Disarm { reason } => self.disarm(reason),
            C::Arm => self.arm(),
            C::SetRecoveryKey { public_key } => Ok(self.set_recovery_key(public_key)),
            C::AcceptRestore { force } => self.accept_restore(*force),
            C::CorrectTime { to } => Ok(self.correct_time(*to)),
            C::Upgrade { to } => self.finalize_upgrade(*to),
        }
    }

    fn execute_host(&mut self, command: &HostCommand) -> ApplyResult {
        use HostCommand as C;
        match command {
            C::SetInventory { host, inventory } => self.set_inventory(*host, inventory),
            C::SetConnectivity { hosts } => self.set_connectivity(hosts),
            C::SetCredentials { host, secret } => self.set_credentials(*host, secret.as_ref()),
            C::Cordon { host, reason } => self.set_cordon(*host, Some(reason)),
            C::Uncordon { host } => self.set_cordon(*host, None),
            C::Drain { host, reason, parallel, operation } => {
                self.drain_host(*host, reason, *parallel, *operation)
            }
            C::DrainAcrossSites { host, reason, parallel, operation } => {
                self.drain_across_sites(*host, reason, *parallel, *operation)
            }
            C::EndDrain { host } => self.end_drain(*host),
            C::Observe { host, generation, vms } => self.observe(*host, *generation, vms),
            C::ObserveReplicas { host, replicas } => self.observe_replicas(*host, replicas),
            C::FailOver { host, generation, moves } => self.fail_over(*host, *generation, moves),
            C::ConfirmDown { host, vms } => self.confirm_down(*host, *vms),
            C::RecordReenrolment { host } => self.record_reenrolment(*host),
            C::RemoveLost { host } => self.remove_lost_host(*host),
            C::Rename { host, name } => self.rename_host(*host, name),
            C::SetBmc { host, bmc } => self.set_bmc(*host, bmc.as_deref()),
            C::RequestPower { host, action, force } => self.request_power(*host, *action, *force),
            C::Revoke { host } => self.revoke_host(*host),
            C::Replace { host } => self.replace_host(*host),
            C::Adopt { host, inventory, site } => self.adopt_host(*host, inventory, site.as_ref()),
            C::ResyncVms { host, held } => self.resync_vms(*host, held),
            C::ResyncOverlays { host, ports } => self.resync_overlays(*host, ports),
            C::ResyncPools { host, held } => self.resync_pools(*host, held),
            C::ResyncReplicas { host, vms, senders } => self.resync_replicas(*host, vms, senders),
            C::FinishResync { host, generation, vms } => {
                self.finish_resync(*host, *generation, vms)
            }
            C::RecordVolume { host, description, deleted, reserved } => {
                self.record_volume(*host, description, *deleted, *reserved)
            }
        }
    }

    fn execute_vm(&mut self, command: &VmCommand) -> ApplyResult {
        use VmCommand as C;
        match command {
            C::Create(vm) => self.create_reserved_vm(vm),
            C::Clone { source, new, expected } => self.clone_vm(*source, new, *expected),
            C::Adopt { host, vm } => self.adopt_vm(*host, vm),
            C::SetSpec { vm, spec, operation, expected } => {
                self.set_spec(*vm, spec, *operation, *expected)
            }
            C::SetTarget { vm, action, operation, expected } => {
                self.set_target(*vm, action, *operation, *expected)
            }
            C::Migrate { vm, to, auto_converge, operation, expected } => {
                self.migrate_vm(*vm, *to, *auto_converge, *operation, *expected)
            }
            C::RestoreInPlace { backup, disks, start, operation } => {
                self.restore_in_place(*backup, disks, *start, *operation)
            }
            C::RestoreAsNew { backup, vm, host, live } => {
                self.restore_as_new(*backup, vm, *host, *live)
            }
            C::TestBackup(request) => self.test_backup(request),
            C::MoveDisks { vm, request, operation, expected } => {
                self.move_disks(*vm, request, *operation, *expected)
            }
            C::Recover { vm, from, operation, expected } => {
                self.recover_vm(*vm, *from, *operation, *expected)
            }
            C::Rebuild { vm, image, operation, expected } => {
                self.rebuild_vm(*vm, *image, *operation, *expected)
            }
            C::Repin { vm, expected } => self.repin_vm(*vm, *expected),
            C::Rename { vm, name, expected } => self.rename_vm(*vm, name, *expected),
            C::Place { vm, host } => self.place(*vm, *host),
            C::Preempt { vm, host, victims } => self.preempt(*vm, *host, victims),
            C::FinishPreemption { vm, host } => self.finish_preemption(*vm, *host),
            C::RestartPreempted { vm } => self.restart_preempted(*vm),
            C::PlaceReplica { vm, host } => self.place_replica(*vm, *host),
            C::AdoptOverride { host, vm, request } => self.adopt_override(*host, *vm, request),
            C::RecordGuestAccess { vm, action } => self.record_guest_access(*vm, action),
            C::RecordConsole { vm, port } => self.record_console(*vm, *port),
        }
    }
}
