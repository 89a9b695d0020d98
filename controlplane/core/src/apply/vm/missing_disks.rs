//! Replaces the disks that a VM's host has lost.
//!
//! No choice destroys a copy that it passes over: a replica is set aside before the new disks could
//! overwrite it, and the latest backup is protected from retention.

use novacron_protocol::backup::restore::RestorePurpose;
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::storage::missing::{DiskRecoveryOption, DiskSource};
use novacron_protocol::vm::{DiskOrigin, TargetState};
use novacron_protocol::{HostId, LogIndex, Name, OperationId, VmId};

use crate::apply::transaction::Transaction;
use crate::constraints::{colocation, missing_disks};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::backup::catalog::Backup;
use crate::resources::event::EventKind;
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::replica::ReplicaSet;

impl Transaction<'_> {
    pub(crate) fn replace_host(&mut self, id: HostId) -> ApplyResult {
        let host = self.require_host(id)?;
        host.require_capability(Capability::Backup)?;
        let vms = || self.vms_on(id).filter(|vm| vm.status.host == Some(id));
        if host.is_connected()
            && !host.is_revoked()
            && vms().all(|vm| vm.missing_disks().is_empty())
        {
            return Err(conflict!(
                "cannot replace {host}: it is connected and lacks no disk; drain it, or power it off first"
            ));
        }
        let message =
            format!("{host} is being replaced: missing disks come from their newest copies");
        let is_away = !host.is_connected();
        for (vm, is_shared) in
            Vec::from_iter(vms().map(|vm| (vm.meta.id, self.are_disks_shared(vm))))
        {
            // After a restore of the control plane, the storage may know a later epoch.
            if is_shared && is_away && self.last_restore.is_some() {
                self.raise_epoch(vm);
            }
            self.update_vm(vm, |status| status.recovers_disks = true);
            // The report on a new revision either ends the request or starts the recovery.
            self.touch(vm);
        }
        self.emit(EventKind::HostReplaced, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Prepares for a host that may have lost its files, and with them reports that it never sent.
    pub(crate) fn suspect_reinstall(&mut self, host: HostId) {
        if !self.is_from_0_2 {
            self.update_host(host, |status| status.may_be_reinstalled = true);
        }
        for vm in Vec::from_iter(self.vms_on(host).filter(|_| !self.is_from_0_2).cloned()) {
            for involved in vm.hosts() {
                self.touch_host(involved);
            }
            if vm.status.host != Some(host) {
                continue;
            }
            // The host must learn that its VMs are not new, or it would give them empty disks.
            self.update_vm(vm.meta.id, |status| {
                (status.disks_created, status.replicas.source_failed) =
                    (true, vm.spec.replicate.is_some());
                status.withdraw_recreation();
                status.migration.iter_mut().for_each(|it| it.has_source_rejoined = true);
            });
            // The destination's report on a new revision shows whether it has taken the VM.
            if vm.receiver().is_some() {
                self.touch(vm.meta.id);
            }
            // The restore may find no disks to move to the trash.
            if vm.status.restore.as_ref().is_some_and(|it| it.purpose == RestorePurpose::InPlace) {
                self.set_replica_aside(vm.meta.id);
            }
        }
    }

    pub(crate) fn recover_vm(
        &mut self,
        id: VmId,
        from: DiskSource,
        operation: Option<OperationId>,
        expected: Option<LogIndex>,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?.clone();
        let option = self.check_recovery(&vm, from)?;
        let backup =
            missing_disks::backup_of_missing(self, &vm).filter(|_| from == DiskSource::Backup);
        let backup = backup.map(|(backup, disks)| (backup.clone(), disks));
        if let Some(((backup, _), host)) = backup.as_ref().zip(vm.status.host) {
            self.require_served(backup.spec.repository, host)?;
        }
        let kind =
            if backup.is_some() { OperationKind::RestoreVm } else { OperationKind::RecoverVm };
        let subject = OperationSubject::Vm(id);
        let operation = match operation {
            Some(operation) => {
                self.begin_operation(operation, kind, subject).map(|()| operation)?
            }
            None => self.begin_procedure(kind, subject).ok_or_else(|| conflict!("{vm} is busy"))?,
        };
        if from == DiskSource::Replica {
            self.move_to_replicas(&vm);
            return Ok(Outcome::Vm { vm: id, operation });
        }
        self.begin_recovery(&vm, &option.effect, from);
        if let Some((backup, disks)) = backup {
            let disks = if includes_firmware(&vm, &backup, &disks) { Vec::new() } else { disks };
            self.restore_missing(id, &backup, disks, operation);
        } else {
            self.set_replica_aside(id);
            self.update_vm(id, |status| status.origin = DiskOrigin::Recreated);
        }
        self.touch(id);
        Ok(Outcome::Vm { vm: id, operation })
    }

    fn check_recovery(&self, vm: &Vm, from: DiskSource) -> Result<DiskRecoveryOption, Rejection> {
        let refuse = |cause: &str| Err(conflict!("cannot recover {vm}: {cause}"));
        let Some(missing) = missing_disks::survey(self, vm) else {
            return refuse(
                "its host reports no missing disk; a stopped VM is checked when it starts",
            );
        };
        match missing.options.into_iter().find(|option| option.from == from) {
            None => refuse(&format!("there is no complete {from} of its missing disks")),
            Some(DiskRecoveryOption { obstacle: Some(obstacle), .. }) => refuse(&obstacle),
            Some(option) => Ok(option),
        }
    }

    /// Records that the missing disks of `vm` are being replaced.
    fn begin_recovery(&mut self, vm: &Vm, effect: &str, from: DiskSource) {
        let id = vm.meta.id;
        self.update_vm(id, |status| {
            (status.recovers_disks, status.action) = (false, None);
            status.rollbacks += 1;
            // The memory of a paused guest is gone, and an agent never starts one to pause it.
            if status.target == TargetState::Paused {
                status.target = TargetState::Stopped;
            }
        });
        self.emit(EventKind::VmRecovering, ResourceId::Vm(id), format!("{vm} will {effect}"));
        // Only a host's clock says that a replica is newer, and a replica may lack a recent disk.
        let unused = self.latest_backup(id).filter(|_| from != DiskSource::Backup);
        if let Some(backup) = unused.map(|backup| backup.meta.id) {
            // A complete backup can always be protected.
            let _ = self.protect_backup(backup, true);
        }
    }

    /// Starts `vm`, and the VMs that must share its host, from their replicas.
    fn move_to_replicas(&mut self, vm: &Vm) {
        for vm in colocation::colocated(self, vm) {
            let Some((from, replica)) = vm.status.host.zip(vm.status.replicas.complete()) else {
                continue;
            };
            let effect = format!("use its replica on host {}", self.host_name(Some(replica.host)));
            self.begin_recovery(&vm, &effect, DiskSource::Replica);
            self.evict(vm.meta.id, from);
            self.assign_host(vm.meta.id, replica.host);
            // Unlike after a failover, the old copy is nothing to fall back to.
            self.release_leftovers(vm.meta.id);
        }
    }

    /// Keeps the data of the VM's replica, and lets replication begin anew.
    pub(crate) fn set_replica_aside(&mut self, id: VmId) {
        // A replica can be complete before its host has reported that.
        let replicas = self.vm(id).map(|vm| vm.status.replicas.clone()).unwrap_or_default();
        for replica in replicas.iter() {
            self.retain_replica(replica.host, id);
        }
        self.change_replicas(id, ReplicaSet::remove_all);
    }
}

/// Whether to restore the UEFI variables and TPM state together with the `disks` of `backup`. An
/// intact disk may need keys that only the current TPM state has.
fn includes_firmware(vm: &Vm, backup: &Backup, disks: &[Name]) -> bool {
    backup.status.metadata.as_ref().is_some_and(|metadata| {
        let mut saved = metadata.disks.iter().map(|disk| &disk.name);
        // Variables without Secure Boot keys would let the firmware boot unsigned code.
        let weakens_boot = vm.spec.platform().secure_boot && !metadata.spec.platform().secure_boot;
        vm.misses_all_disks()
            && saved.all(|name| disks.contains(name) || !vm.missing_disks().contains(name))
            && !weakens_boot
    })
}
