//! Brings VM records up to date after the control plane was restored from a backup.
//!
//! Each host's agent stores the records of its own VMs on disk, and those records may be newer than
//! the backup. The control plane imports an agent's record unless the backup's record is newer.
//! Restoring a backup therefore does not undo changes to running VMs.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::host::HostInventory;
use novacron_protocol::limits::{HOSTS_MAX, VMS_MAX};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::site::DEFAULT_SITE;
use novacron_protocol::storage::trash::TrashKind;
use novacron_protocol::vm::rebuild::{DesiredRebuild, RebuildPhase};
use novacron_protocol::vm::{DiskOrigin, DiskRetention, TargetState, VmState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Generation, HostId, Name, ObjectId, VmId};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::{HostKey, HostSpec, HostStatus};
use crate::resources::site::Standby;
use crate::resources::vm::disk_move::DiskMoveQueue;
use crate::resources::vm::migration::{Migration, Phase};
use crate::resources::vm::preemption::{Preemption, PreemptionPhase};
use crate::resources::vm::replica::Replica;
use crate::resources::vm::{StoredVmStatus, Vm, VmKey, vm_manifest};
use crate::store::{Manifest, default_project, name_with_id_suffix};

impl Transaction<'_> {
    /// Re-registers a host that joined after the restored backup was taken. The host needs no join
    /// token, because its valid certificate proves that it had joined this cluster.
    pub(crate) fn adopt_host(
        &mut self,
        id: HostId,
        inventory: &HostInventory,
        site: Option<&Name>,
    ) -> ApplyResult {
        if self.last_restore.is_none() || self.revoked.contains_key(&Peer::Host(id)) {
            return Err(conflict!("host {id} does not belong to this cluster"));
        }
        if self.host(id).is_some() {
            return Ok(Outcome::Host(id));
        }
        check_limit(self.resources.hosts.len(), HOSTS_MAX, "hosts")?;
        let name = self.claim_host_name(&inventory.name, id);
        // Only the host's desired state still knows the site that its token gave it.
        let spec = HostSpec {
            site: site.filter(|it| it.as_str() != DEFAULT_SITE).cloned(),
            ..HostSpec::default()
        };
        let mut host = self.new_object(Manifest::new(id, name.clone(), spec));
        host.status = HostStatus {
            connectivity_since: self.clock,
            generation: Generation(self.applied.0),
            fence: Generation(if self.is_from_0_2 { self.applied.0 } else { 0 }),
            // The backup does not contain this host, but another host may already have reported a
            // migration to it. Reserve resources for such incoming VMs.
            allocated: self.usage_of(id),
            needs_resync: true,
            ..HostStatus::default()
        };
        self.put(host);
        self.set_inventory(id, inventory)?;
        let is_held = self.host(id).filter(|it| it.cloud().is_none()).is_some_and(|host| {
            self.recovery_mode.is_some() || self.awaited_host(host.site_name()).is_some()
        });
        self.update_host(id, |status| status.recovery = is_held.then(Box::default));
        let message =
            format!("host {name} re-registered: it joined after the restored backup was taken");
        let message = match self.is_from_0_2 {
            true => message,
            false => format!("{message}; assign its labels and projects again"),
        };
        self.record_difference(&message);
        self.emit(EventKind::HostResynced, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Imports the VM records that `host` reports after the control plane was restored from a
    /// backup. `held` contains each record and the VM's current power state.
    pub(crate) fn resync_vms(
        &mut self,
        host: HostId,
        held: &[(DesiredVm, VmState)],
    ) -> ApplyResult {
        self.check_needs_resync(host)?;
        held.iter().try_for_each(|(vm, _)| self.check_user_data(&vm.spec))?;
        for (vm, state) in held {
            self.resync_vm(host, vm, *state);
            // This flag changes without a new revision.
            if vm.disks_created && self.vm(vm.id).is_some_and(|it| it.status.host == Some(host)) {
                self.update_vm(vm.id, |status| status.disks_created = true);
            }
        }
        Ok(Outcome::Host(host))
    }

    /// Imports one record, or sets its disks aside. A copy that is neither would be forgotten.
    fn resync_vm(&mut self, host: HostId, held: &DesiredVm, state: VmState) {
        let known = self.vm(held.id).filter(|_| !self.is_from_0_2).cloned();
        let is_revocable = self.is_revocable(host, held.id);
        // The site has moved the VM by itself, and the replica on this host tells where.
        let is_taken_over = known
            .as_ref()
            .is_some_and(|it| it.status.host == Some(host) && it.status.epoch < held.epoch)
            && (held.target, state, held.trash) == (TargetState::Absent, VmState::Absent, None)
            && held.retention == DiskRetention::All
            && held.spec.replicate.is_some();
        if is_taken_over && self.has_awaited_peer(host) {
            return self.update_recovery(host, |it| _ = it.departed.insert(held.id));
        }
        if self.is_newer_on_host(host, held, state) {
            self.import_vm(host, held);
            let Some(known) = known else { return };
            if held.origin != DiskOrigin::Replica {
                self.release_leftovers(held.id);
            }
            // The hosts that the VM has left may have reported first.
            for former in known.hosts().filter(|_| is_revocable || known.status.epoch < held.epoch)
            {
                let has_no_copy = self.host(former).is_some_and(|it| it.has_disowned(held.id));
                if self.check_needs_resync(former).is_err() && !has_no_copy {
                    self.release_stale_copy(former, known.desired());
                }
            }
            return;
        }
        let has_left = |it: &Vm| it.status.host == Some(host) && it.status.revision < held.revision;
        if is_revocable && known.as_ref().is_some_and(has_left) {
            // The VM was migrating back, so its disks here are incomplete.
            self.forget_departed(host, held.id);
        }
        // A newer copy of an HA VM that comes too late gets no lease either.
        let is_outdated = known.is_some_and(|known| {
            held.epoch < known.status.epoch
                || (held.epoch > known.status.epoch && held.spec.ha.fails_over())
        });
        let is_idle = state == VmState::Stopped && held.migration_role == MigrationRole::Resident;
        let is_unused = match state {
            VmState::Running | VmState::Absent => false,
            // A guest that has arrived waits for a handover, which a reinstalled source never makes.
            VmState::Paused => matches!(held.migration_role, MigrationRole::Destination { .. }),
            _ => true,
        };
        if is_outdated || is_idle || (is_revocable && is_unused) {
            self.release_stale_copy(host, held.clone());
        }
    }

    /// Whether a report of `host` can still take the VM `id` from its recorded host. Hosts act on
    /// nothing in recovery mode.
    fn is_revocable(&self, host: HostId, id: VmId) -> bool {
        let recorded = self.vm(id).and_then(|vm| vm.status.host);
        self.is_recovering(host) && recorded.is_none_or(|other| self.is_recovering(other))
    }

    /// Removes the record of a VM that has left `host` since the backup.
    pub(crate) fn forget_departed(&mut self, host: HostId, id: VmId) {
        let Some(vm) = self.vm(id).cloned() else { return };
        let host = self.host_name(Some(host));
        self.record_difference(&format!("{vm} is no longer on host {host}"));
        self.forget_vm(&vm);
    }

    /// Removes the record of `vm`, and keeps its replicas and the disks of its migration.
    fn forget_vm(&mut self, vm: &Vm) {
        let id = vm.meta.id;
        // The VM may have moved to a host that is now lost.
        for replica in vm.status.replicas.iter() {
            self.retain_replica(replica.host, id);
        }
        self.finish_migration(id);
        self.purge_vm(id);
        if let Some(peer) = vm.status.migration.as_ref().map(|it| it.peer)
            && self.check_needs_resync(peer).is_err()
        {
            self.release_stale_copy(peer, vm.desired());
        }
    }

    /// Deletes a VM again if the trash `entry` shows that it failed over, or got its first host, and
    /// was then deleted. The restored state would start it from older or empty disks.
    pub(crate) fn repeat_deletion(&mut self, entry: ObjectId) -> Option<()> {
        let restored_at = self.last_restore?.at;
        let entry = self.trash.entry(entry).filter(|it| it.kind == TrashKind::Vm)?;
        let (deletion, epoch) = (entry.id, entry.parts.values().find_map(|part| part.epoch)?);
        let is_outdated = |vm: &&Vm| {
            // A VM that was just restored with its id has no epoch yet.
            let is_new = vm.status.host.is_none() && vm.meta.created_at >= restored_at;
            vm.status.epoch < epoch && vm.status.target != TargetState::Absent && !is_new
        };
        let vm = self.vm(entry.vm?).filter(is_outdated)?.clone();
        let (id, held) = (vm.meta.id, vm.desired());
        self.record_difference(&format!(
            "{vm} was deleted after the restored backup was taken, and is in the trash"
        ));
        // The trash needs both to bring the VM back.
        self.update_vm(id, |status| (status.trash, status.epoch) = (Some(deletion), epoch));
        self.forget_vm(&vm);
        // A host that has yet to report brings its copy up itself.
        if let Some(host) = vm.status.host.filter(|host| self.check_needs_resync(*host).is_err()) {
            self.set_copy_aside(host, held);
        }
        Some(())
    }

    /// Handles a host whose records are lost. The VMs that were pending in the backup may have run
    /// there, so they must not get empty disks without a user's choice.
    pub(crate) fn suspect_lost_placements(&mut self) {
        let pending = self.resources.vms.with_key(&VmKey::Unplaced).filter(|vm| {
            let status = &vm.status;
            // These VMs get empty disks after any loss of their host.
            let is_disposable = status.group.is_some() || !status.former_hosts.is_empty();
            self.may_run_already(vm) && status.origin == DiskOrigin::Image && !is_disposable
        });
        for id in Vec::from_iter(pending.filter(|_| !self.is_from_0_2).map(|vm| vm.meta.id)) {
            self.update_vm(id, |status| status.disks_created = true);
        }
    }

    /// Tells `host` to move its copy of a VM to the trash, if the VM belongs to another
    /// host. A copy that `host` was already removing keeps its retention setting.
    fn release_stale_copy(&mut self, host: HostId, held: DesiredVm) {
        let is_elsewhere =
            self.vm(held.id).map_or(self.is_recovering(host), |vm| vm.hosts().all(|it| it != host));
        if is_elsewhere {
            self.set_copy_aside(host, held);
        }
    }

    fn set_copy_aside(&mut self, host: HostId, mut held: DesiredVm) {
        if self.host(host).is_some_and(|host| host.has_leftover(held.id)) {
            return;
        }
        if held.target != TargetState::Absent {
            held.retention = DiskRetention::All;
            let (host, vm) = (self.host_name(Some(host)), &held.name);
            self.record_difference(&format!(
                "host {host} has an older copy of VM {vm}, which will be kept in the trash"
            ));
        }
        self.touch_host(host);
        (held.migration_role, held.cluster_move) = (MigrationRole::Resident, None);
        self.add_leftover(host, held, TargetState::Absent);
    }

    /// Records that a host stores disk replicas of `vms`, after the control plane was restored from
    /// a backup. The time of each replica's last sync stays unknown until the host's next status
    /// report.
    pub(crate) fn resync_replicas(
        &mut self,
        host_id: HostId,
        vms: &[VmId],
        senders: &BTreeMap<VmId, HostId>,
    ) -> ApplyResult {
        self.check_needs_resync(host_id)?;
        self.resync_plan_replicas(host_id, vms);
        // The end of the report shows whether these VMs have left the host.
        let mut reversed = senders.clone();
        reversed.retain(|vm, sender| {
            self.host(host_id).is_some_and(|it| it.status.recovery.is_some())
                && self.vm(*vm).is_some_and(|it| it.status.host == Some(host_id))
                && self
                    .host(*sender)
                    .is_some_and(|it| it.is_awaited() && self.may_speak_of(host_id, *sender))
        });
        let others = Vec::from_iter(vms.iter().copied().filter(|vm| !reversed.contains_key(vm)));
        self.update_recovery(host_id, |it| it.senders.extend(reversed));
        self.import_replicas(host_id, &others, senders);
        Ok(Outcome::Host(host_id))
    }

    pub(crate) fn import_replicas(
        &mut self,
        host_id: HostId,
        vms: &[VmId],
        senders: &BTreeMap<VmId, HostId>,
    ) {
        let host = self.host(host_id);
        let address =
            host.and_then(|host| host.status.inventory.as_ref()).and_then(|it| it.address);
        for id in vms {
            let vm = self.vm(*id);
            if vm.is_some_and(|vm| vm.status.replicas.on(host_id).is_some())
                || self.plan_replicas_on(host_id).any(|member| member.vm.id == *id)
                || (!self.is_from_0_2
                    && self
                        .host(host_id)
                        .is_some_and(|it| it.status.retained_replicas.contains_key(id)))
            {
                continue;
            }
            let is_copied = |vm: &&Vm| {
                let goes_back = vm.status.replicas.source_failed && vm.status.restore.is_some();
                // This host may have missed the order to keep the replica, at a recovery or deletion.
                // If the VM's host has yet to report, `import_vm` decides that.
                let may_be_last_copy = (vm.status.rollbacks > 0
                    || vm.status.target == TargetState::Absent)
                    && vm.status.host.is_some_and(|host| self.check_needs_resync(host).is_err())
                    && !self.is_from_0_2;
                vm.spec.replicate.is_some()
                    && vm.status.host != Some(host_id)
                    && !goes_back
                    && !may_be_last_copy
            };
            let disk = vm.filter(is_copied).map(Vm::disk_usage);
            let Some((disk, address)) = disk.zip(address) else {
                // The restored state cannot use this replica, but it may be the only copy.
                self.retain_replica(host_id, *id);
                continue;
            };
            let replica = Replica::new(host_id, address, disk);
            self.change_replicas(*id, |replicas| replicas.resync(replica));
            if self.vm(*id).is_some_and(|vm| vm.status.host.is_none()) {
                // The VM has no host, so this disk replica may be the only copy of its data.
                // Require the VM to start from the disk replica, not from a fresh copy of its boot
                // image.
                self.update_vm(*id, |status| status.origin = DiskOrigin::Replica);
            }
        }
        for (id, sender) in senders {
            let is_unconfirmed = |vm: &Vm| {
                vm.status.replicas.on(host_id).is_some() && vm.hosts().all(|it| it != *sender)
            };
            if self.vm(*id).is_some_and(is_unconfirmed) {
                self.change_replicas(*id, |replicas| replicas.unconfirmed_sender = Some(*sender));
            }
        }
    }

    /// Sets aside the replicas whose sender has not reported their VM. The VM may have failed over
    /// to that sender, and its former host would overwrite the replica with older data.
    pub(crate) fn protect_newer_replicas(&mut self) {
        for id in self.resources.vms.ids_where(|vm| vm.status.replicas.unconfirmed_sender.is_some())
        {
            let Some(vm) = self.vm(id).cloned() else { continue };
            let Some(host) = vm.status.host else {
                // The VM starts from the replica.
                self.change_replicas(id, |replicas| replicas.unconfirmed_sender = None);
                continue;
            };
            let is_waiting = self.host(host).is_some_and(|it| {
                it.status.needs_resync || (self.recovery_mode.is_none() && !it.is_reconciled())
            });
            if is_waiting {
                // A host gets no order to send until it and its site have reported.
                continue;
            }
            let sender = self.host_name(vm.status.replicas.unconfirmed_sender);
            let message = format!(
                "{vm} has run on host {sender}, which has not reported it; its disks on host {} may \
                 be older than its replica, which will be kept in the trash",
                self.host_name(Some(host))
            );
            self.record_difference(&message);
            self.emit(EventKind::VmResynced, ResourceId::Vm(id), message);
            self.set_replica_aside(id);
        }
    }

    /// Finishes importing a host's VM records after the control plane was restored from a backup.
    /// `vms` lists all VMs that the host has now.
    ///
    /// The backup may assign further VMs to the host. If the host had already been told about such
    /// a VM, the VM must have been deleted or moved after the backup. Its record is removed.
    pub(crate) fn finish_resync(
        &mut self,
        host_id: HostId,
        generation: Generation,
        vms: &[VmId],
    ) -> ApplyResult {
        self.check_needs_resync(host_id)?;
        let held: BTreeSet<VmId> = vms.iter().copied().collect();
        let is_gone = |vm: &&Vm| {
            vm.status.host == Some(host_id)
                && vm.status.revision <= generation
                && !held.contains(&vm.meta.id)
        };
        let gone: Vec<VmId> = self.vms_on(host_id).filter(is_gone).map(|vm| vm.meta.id).collect();
        self.follow_departures(host_id, &gone);
        if generation == Generation(0) {
            self.suspect_reinstall(host_id);
            self.suspect_lost_placements();
            self.update_recovery(host_id, |it| it.is_reinstalled = true);
        }
        self.update_host(host_id, |status| status.needs_resync = false);
        let deletions =
            self.trash.entries().filter(|it| it.vm.is_some_and(|vm| held.contains(&vm)));
        for entry in Vec::from_iter(deletions.map(|entry| entry.id)) {
            self.repeat_deletion(entry);
        }
        if self.recovery_mode.is_none() || self.hosts_with(&HostKey::NeedsResync).next().is_none() {
            self.protect_newer_replicas();
        }
        self.refresh_host_pools(host_id);
        self.touch_host(host_id);
        let host = self.require_host(host_id)?;
        let fate = if self.has_awaited_peer(host_id) { "have left it" } else { "no longer exist" };
        let message = format!(
            "{host} resynced: it has {} VM(s); {} in the backup {fate}",
            held.len(),
            gone.len()
        );
        // An operator may have disabled automatic failover after the backup was taken. In that
        // case, the host would not stop its VMs on losing contact, and a failover would run them
        // twice. Block failover until the host acknowledges its new desired state.
        self.reset_lease_generations(Some(host_id));
        self.emit(EventKind::HostResynced, ResourceId::Host(host_id), message);
        Ok(Outcome::Host(host_id))
    }

    pub(crate) fn check_needs_resync(&self, host: HostId) -> Result<(), Rejection> {
        match self.require_host(host)?.status.needs_resync {
            true => Ok(()),
            false => Err(conflict!("host {host} has already resynced")),
        }
    }

    /// Decides whether to import the VM record `held`, which `host` reports after the control plane
    /// was restored from a backup.
    ///
    /// The cluster state may assign the VM to a different host. That assignment normally stays if
    /// the assigned host has reported its VMs since the restore, unless that host was reinstalled.
    /// It also stays if the VM does not exist on `host` yet, unless it is an HA VM that has failed over.
    ///
    /// If `host` is the destination of a migration, its record is imported only if the VM already
    /// runs there.
    fn is_newer_on_host(&self, host: HostId, held: &DesiredVm, state: VmState) -> bool {
        if matches!(held.migration_role, MigrationRole::Destination { .. })
            && state != VmState::Running
            && held.cluster_move.is_none()
        {
            return false;
        }
        let leftovers = self.host(host).into_iter().flat_map(|host| &host.status.leftovers);
        // A VM that the host has taken back has a higher epoch, and a revision of another host.
        let is_left = |left: &DesiredVm| {
            left.id == held.id && left.revision >= held.revision && left.epoch >= held.epoch
        };
        if leftovers.clone().any(is_left) {
            // The reported VM record is outdated: the VM has since failed over to another host.
            return false;
        }
        let Some(known) = self.vm(held.id) else {
            return self.resources.vms.len() < VMS_MAX
                && (!(held.target == TargetState::Absent && state == VmState::Absent)
                    || self.is_lost_deletion(host, held));
        };
        // A VM is also preparing at each start, and while a copy becomes its disks.
        let has_data =
            !self.is_from_0_2 && (held.disks_created || held.origin != DiskOrigin::Image);
        // The host to which an HA VM has failed over starts it without another order, and its former
        // host may already have removed its copy.
        let has_failed_over = self.is_revocable(host, held.id)
            && !self.is_from_0_2
            && held.spec.ha.fails_over()
            && (held.epoch > known.status.epoch || known.status.is_stale_copy);
        let is_there = has_failed_over
            || (state != VmState::Absent && (state != VmState::Preparing || has_data));
        match known.status.host {
            Some(same) if same == host => held.revision > known.status.revision,
            // The VM failed over to `host` before it was deleted.
            Some(_) if self.is_lost_deletion(host, held) && held.epoch > known.status.epoch => true,
            // The VM belongs to another host, and `host` is only deleting its outdated copy.
            // Copying its target state, `Absent`, into the cluster state would delete the real VM.
            Some(_) if held.target == TargetState::Absent => false,
            #[cfg(feature = "planted")]
            Some(other)
                if novacron_protocol::planted::is_injected(
                    novacron_protocol::planted::InjectedBug::TrustFirstHost,
                ) =>
            {
                is_there && self.check_needs_resync(other).is_ok()
            }
            // Each failover raises the epoch. After recovery mode, the older disks may be in use.
            Some(_) if self.is_revocable(host, held.id) && held.epoch != known.status.epoch => {
                is_there && held.epoch > known.status.epoch
            }
            Some(other) => {
                let is_unconfirmed = self.host(other).is_none_or(|host| {
                    host.status.needs_resync
                        || host.has_disowned(held.id)
                        || host.status.recovery.as_ref().is_some_and(|it| it.is_reinstalled)
                });
                let was_given = migration_of(held).is_none()
                    && known
                        .status
                        .migration
                        .as_ref()
                        .is_some_and(|migration| migration.peer == host);
                is_there
                    && (is_unconfirmed || was_given || known.status.target == TargetState::Absent)
            }
            None => true,
        }
    }

    /// Whether `held`, reported in recovery mode, is a user's deletion of a VM. The order to remove an
    /// outdated copy looks the same, but never says that the host has the VM's data.
    fn is_lost_deletion(&self, host: HostId, held: &DesiredVm) -> bool {
        self.is_revocable(host, held.id)
            && held.target == TargetState::Absent
            && (held.trash.is_some() || held.retention == DiskRetention::Volumes)
            && (held.disks_created || held.origin != DiskOrigin::Image)
    }

    pub(crate) fn import_vm(&mut self, host_id: HostId, held: &DesiredVm) {
        self.resync_batch_entry(held);
        let before = self.resources.vms.remove(held.id);
        if let Some(vm) = &before {
            vm.hosts().for_each(|host| self.leave_host(host, vm.usage()));
        }
        let mut migration = migration_of(held);
        if let Some(migration) = &mut migration {
            // The imported VM is migrating. The destination host may not have been told about the
            // VM since the backup was restored, so send that host its desired state again.
            migration.revision = self.touch_host(migration.peer);
        }
        // Each migration or action (such as a reset) of a VM has a sequence number, under which the
        // agent stores the result. Skip all numbers that may have been used after the backup.
        // Otherwise the agent could answer a new request with an old result.
        let unused = self.last_restore.map_or(0, |restore| restore.attempts());
        let project = held.project.clone().unwrap_or_else(default_project);
        self.recreate_project(&project);
        let name = self.claim_vm_name(&project, &held.name, held.id);
        let mut vm = self.new_object(vm_manifest(held.id, project, &name, &held.spec));
        vm.status = StoredVmStatus {
            domain_name: held.domain_name.clone(),
            pin: held.pin.clone(),
            dedicated: held.dedicated.iter().map(|it| (host_id, (**it).clone())).collect(),
            preemption: held.preempted.then(|| {
                Box::new(Preemption { phase: PreemptionPhase::Released, restarts: false })
            }),
            boot: held.boot.clone(),
            next_image: held.next_image.clone(),
            // The host keeps its own record of the phase.
            rebuild: (held.rebuild.clone())
                .map(|it| Box::new(DesiredRebuild { phase: RebuildPhase::Pending, ..*it })),
            media: held.media.clone(),
            target: held.target,
            stop_mode: held.stop_mode,
            restarts: held.restarts,
            actions: held.action.as_ref().map_or(unused, |action| action.number),
            action: held.action.as_ref().map(|action| action.kind.clone()),
            host: Some(host_id),
            revision: held.revision,
            attempts: unused,
            epoch: held.epoch,
            rollbacks: held.rollbacks,
            disk_move: held
                .disk_move
                .clone()
                .map(|current| Box::new(DiskMoveQueue { current: *current, waiting: Vec::new() })),
            migration,
            cluster_move: self.move_of(held),
            claim: held.claim,
            origin: held.origin,
            disks_created: held.disks_created,
            disk_ids: held.disk_ids.clone(),
            restore: held.restore.clone(),
            import: held.import.clone(),
            ports: held.ports.clone(),
            is_stale_copy: held.target == TargetState::Absent
                && held.retention != DiskRetention::Volumes,
            // Only the owner's record says whether a deletion goes through the trash.
            keeps_disks: held.retention == DiskRetention::All
                || (held.target == TargetState::Absent
                    && matches!(
                        held.migration_role,
                        MigrationRole::HandedOver(_) | MigrationRole::Destination { .. }
                    )),
            trash: held.trash,
            // The standby host may report later, and may have taken the VM over.
            standby: held
                .failover
                .clone()
                .map(|plan| Standby { plan: *plan, pin: None, devices: BTreeMap::new() }.into()),
            released_at: held.failover.as_ref().map(|plan| plan.released_at).unwrap_or_default(),
            ..StoredVmStatus::default()
        };
        if let Some(old) = &before {
            (vm.meta.created_at, vm.meta.owner) = (old.meta.created_at, old.meta.owner.clone());
            vm.status.group.clone_from(&old.status.group);
            vm.status.has_secure_boot_keys = old.status.has_secure_boot_keys;
            vm.status.replicas = old.status.replicas.clone();
            vm.status.replicas.unconfirmed_sender.take_if(|sender| *sender == host_id);
            vm.status.former_hosts.clone_from(&old.status.former_hosts);
            if old.status.host == Some(host_id) {
                vm.status.hardware_revision = old.status.hardware_revision;
                vm.status.arrival_revision = old.status.arrival_revision;
                vm.status.held_memory = old.status.held_memory;
            } else if let Some(former) = old.status.host {
                vm.status.add_former_host(former);
            }
        }
        let vm = vm.measured();
        let has_other_disks =
            before.as_ref().is_some_and(|old| old.status.rollbacks < held.rollbacks);
        let change = match before {
            None => "re-registered: it was created",
            Some(_) => "updated from its host: it changed",
        };
        let message = format!("VM {name} {change} after the restored backup was taken");
        let (project, host) = (&vm.meta.project, self.host_name(Some(host_id)));
        self.record_difference(&format!(
            "{message} (project {project}, host {host}, to be {})",
            held.target
        ));
        // The VM may have failed over from this host before the backup, and moved back afterwards.
        // The backup then still tells the host to delete its copy of the VM. Drop that instruction.
        for host in vm.hosts() {
            self.update_host(host, |status| status.leftovers.retain(|it| it.id != held.id));
        }
        vm.hosts().for_each(|host| self.reserve(host, &vm.usage()));
        let receiver = vm.receiver();
        self.put(vm);
        if let Some(receiver) = receiver {
            self.assign_dedicated(held.id, receiver);
        }
        // The VM's list of disk replicas comes from the backup and may be outdated. If disk
        // replication has since been disabled, clear the list. Otherwise, remove any replica on the
        // host that now runs the VM.
        self.change_replicas(held.id, |replicas| match held.spec.replicate {
            Some(_) => replicas.remove(host_id),
            None => replicas.remove_all(),
        });
        // A recovery may have passed a replica over, whose host was never told to keep it.
        if has_other_disks && held.origin != DiskOrigin::Replica && !self.is_from_0_2 {
            self.set_replica_aside(held.id);
        }
        if self.is_lost_deletion(host_id, held) {
            // The host cannot confirm a new revision in recovery mode. The record therefore stays,
            // and a former host that reports later cannot bring the VM back with older disks.
            self.touch(held.id);
            self.set_replica_aside(held.id);
        }
        self.touch_replica_hosts(held.id);
        self.emit(EventKind::VmResynced, ResourceId::Vm(held.id), message);
        self.report_address_conflicts(held.id);
    }

    /// Returns a unique name for a VM that a host reports after the control plane was restored from
    /// a backup.
    ///
    /// If an existing VM already has `name`, one of the two gets a suffix. Normally the reported VM
    /// gets the suffix. If the existing VM is known only from the backup, it gets the suffix
    /// instead, because it has probably been deleted since.
    fn claim_vm_name(&mut self, project: &Name, name: &Name, id: VmId) -> Name {
        let holder = self.resources.vms.by_name(project.as_str(), name);
        let Some(mut holder) = holder.cloned() else { return name.clone() };
        let other = |id: &VmId| name_with_id_suffix(name, id.as_bytes());
        let restored_at = self.last_restore.map(|restore| restore.at);
        let has_resynced = |host| {
            self.host(host)
                .is_some_and(|host| !host.status.needs_resync && !host.has_disowned(holder.meta.id))
        };
        let is_real = Some(holder.meta.created_at) >= restored_at
            || holder.status.host.is_some_and(has_resynced);
        if is_real {
            return other(&id);
        }
        holder.meta.name = other(&holder.meta.id);
        self.put(holder);
        name.clone()
    }

    /// Returns a unique name for a host that re-registers after a restore.
    ///
    /// Another host may already have `name`. That host is renamed if it has not reported its VMs
    /// since the restore. Otherwise, the re-registering host is renamed.
    fn claim_host_name(&mut self, name: &Name, id: HostId) -> Name {
        let Some(mut host) = self.host_by_name(name).cloned() else { return name.clone() };
        if !host.status.needs_resync {
            return name_with_id_suffix(name, id.as_bytes());
        }
        host.meta.name = name_with_id_suffix(name, host.meta.id.as_bytes());
        self.put(host);
        name.clone()
    }
}

/// Reconstructs a migration that was in progress when the control plane was restored from a backup.
/// `held` is the source host's record of the VM.
///
/// The VM may already be running on the destination. In that case, the source's next status report
/// advances the migration.
fn migration_of(held: &DesiredVm) -> Option<Migration> {
    if held.cluster_move.is_some() {
        return None;
    }
    let (phase, to) = match &held.migration_role {
        MigrationRole::Source(to) | MigrationRole::HandedOver(to) => (Phase::Transferring, to),
        MigrationRole::Cancelling(to) => (Phase::Cancelling, to),
        MigrationRole::Resident | MigrationRole::Received | MigrationRole::Destination { .. } => {
            return None;
        }
    };
    let (attempt, peer, address) = (to.attempt, to.to, to.address);
    // Agents do not store whether the user allowed this migration to throttle the guest's CPUs
    // (`auto_converge`). Allow throttling, so that the migration can converge.
    Some(Migration {
        attempt,
        peer,
        revision: Generation(0),
        address,
        phase,
        auto_converge: true,
        has_source_rejoined: false,
    })
}
