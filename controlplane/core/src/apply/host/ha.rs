//! Operator commands for high availability: confirm a host down, remove a lost host, disarm and arm
//! failover.

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::HaPolicy;
use novacron_protocol::vm::{DiskRetention, TargetState};
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, HostId, Millis, Name, VmId};

use crate::apply::transaction::Transaction;
use crate::command::FailoverScope;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::cluster::Disarmed;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::operation::{OperationStatus, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::migration::Phase;
use crate::resources::vm::replica::format_minute;

/// Time for which a host must be disconnected before it can be removed as lost.
const LOST_AFTER: Millis = Millis(20_200);

impl Transaction<'_> {
    pub(crate) fn confirm_down(&mut self, id: HostId, vms: FailoverScope) -> ApplyResult {
        let mut host = self.unreachable_host(id)?.clone();
        if host.cloud().is_some() {
            return Err(conflict!(
                "cannot confirm that cloud {host} is down: its instances run without the agent"
            ));
        }
        if host.status.connectivity != Connectivity::Down {
            host.status.connectivity = Connectivity::Down;
            host.status.connectivity_since = self.clock;
        }
        // The hosts of a site that is off as a whole return together, and must all be heard then.
        let has_survivor = (self.hosts_in_site(host.site_name()))
            .any(|it| !it.status.needs_resync && !it.is_witness());
        if let Some(recovery) = &mut host.status.recovery {
            recovery.is_confirmed_down = has_survivor;
        }
        host.status.given_up = vms == FailoverScope::All;
        let which = match vms {
            FailoverScope::Protected => "its protected VMs",
            FailoverScope::All => "all its VMs",
        };
        let mut message = format!("{host} confirmed down by {}: {which} may fail over", self.actor);
        if let Some((_, standby)) = self.unreachable_standby(id) {
            message = format!(
                "{message} once {standby}, which may have taken some over, is connected or confirmed down"
            );
        }
        if host.status.needs_resync && !self.is_from_0_2 {
            message += " after it has reported them or is removed";
        }
        self.put(host);
        self.emit(EventKind::HostDown, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Removes a permanently lost host.
    ///
    /// VMs with an `ha` policy restart elsewhere. Other VMs stay stopped until an operator starts
    /// or deletes them. In both cases, the next start uses the VM's disk replica if a complete one
    /// exists.
    pub(crate) fn remove_lost_host(&mut self, id: HostId) -> ApplyResult {
        let clock = self.clock;
        let host = self.unreachable_host(id)?;
        let name = host.meta.name.clone();
        let is_disconnected = host.status.connectivity == Connectivity::Disconnected;
        if is_disconnected && clock - host.status.connectivity_since < LOST_AFTER {
            return Err(conflict!(
                "host {name} may still be running VMs; try again in half a minute"
            ));
        }
        if let Some(vm) =
            self.vms_on(id).find(|vm| vm.status.host == Some(id) && self.may_be_elsewhere(vm))
        {
            return Err(conflict!(
                "{vm} was migrating from host {name} to an unreachable host that may be \
                 running it; reconnect one of the two hosts first"
            ));
        }
        if let Some((vm, standby)) = self.unreachable_standby(id) {
            return Err(conflict!(
                "{standby} is unreachable and may have taken {vm} over; reconnect it, or run \
                 `novacron host confirm-down {}` first",
                standby.meta.name
            ));
        }
        if let Some(vm) = self.vms_on(id).find(|vm| vm.may_be_in_other_cluster()) {
            return Err(conflict!(
                "{vm} was migrating between host {name} and another cluster, which may be \
                 running it; run `novacron vm resolve-migration {}` first",
                vm.meta.name
            ));
        }
        let vms: Vec<(VmId, bool)> =
            self.vms_on(id).map(|vm| (vm.meta.id, vm.status.host == Some(id))).collect();
        for (vm_id, is_assigned) in vms {
            if !is_assigned {
                self.finish_migration(vm_id);
                self.purge_if_deleted(vm_id);
                continue;
            }
            let migration = self.vm(vm_id).and_then(|vm| vm.status.migration.as_ref());
            match migration.map(|it| it.phase) {
                Some(Phase::Switchover) => {
                    self.return_to_source(vm_id, &format!("host {name} is lost"));
                }
                _ => self.lose_disks(vm_id, (id, &name)),
            }
        }
        self.purge_host(id);
        Ok(Outcome::Host(id))
    }

    /// Takes back a migration whose destination has lost the VM, as by a reinstallation, before the
    /// source has removed its copy.
    pub(crate) fn undo_switchover(&mut self, id: VmId) -> Option<()> {
        let vm = self.vm(id).filter(|vm| {
            vm.status.migration.as_ref().is_some_and(|it| it.phase == Phase::Switchover)
        })?;
        let (host, leftover) =
            (vm.status.host?, DesiredVm { retention: DiskRetention::All, ..vm.desired() });
        let cause = format!(
            "host {} has lost it, and keeps any newer disks in the trash",
            self.host_name(Some(host))
        );
        self.cancel_queue(id, &cause);
        self.set_replica_aside(id);
        self.return_to_source(id, &cause);
        self.add_leftover(host, leftover, TargetState::Absent);
        Some(())
    }

    /// Reassigns a VM to its migration source after the destination was lost during switchover. The
    /// source still has the disks.
    fn return_to_source(&mut self, id: VmId, cause: &str) {
        let Some(mut vm) = self.vm(id).cloned() else { return };
        let (Some(own), Some(migration)) = (&mut vm.status.host, &mut vm.status.migration) else {
            return;
        };
        std::mem::swap(own, &mut migration.peer);
        let source = *own;
        // The guest may have written data on the migration destination before that host failed. The
        // disks on the source host lack those writes, so leave the VM stopped until an operator
        // starts it.
        if vm.status.target != TargetState::Absent {
            vm.status.target = TargetState::Stopped;
        }
        // The guest may still run on the lost host, so the source must fence it.
        vm.status.epoch = self.clock.0.max(vm.status.epoch + 1);
        vm.status.seen = None;
        vm.status.action = None;
        vm.status.hardware_revision = Generation(0);
        let name = vm.meta.name.clone();
        self.put(vm);
        self.finish_migration(id);
        self.touch(id);
        self.change_replicas(id, |replicas| replicas.remove(source));
        self.touch_replica_hosts(id);
        self.update_vm(id, |status| status.lease_generation = status.revision);
        let source = self.host_name(Some(source));
        let reason = format!(
            "VM {name} returned to host {source} with its disks as of the migration: {cause}"
        );
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), reason.clone());
        if self.vm(id).is_some_and(|vm| vm.status.target != TargetState::Absent) {
            self.end_operation_on(OperationSubject::Vm(id), OperationStatus::Failed { reason });
        }
    }

    fn lose_disks(&mut self, id: VmId, (host, name): (HostId, &Name)) {
        let receiver = self.vm(id).and_then(Vm::receiver).map(|it| self.host_name(Some(it)));
        let may_lack_writes = self.abandon_disk_move(id);
        self.evict(id, host);
        let Some(vm) = self.vm(id) else { return };
        if vm.status.target == TargetState::Absent {
            return self.purge_vm(id);
        }
        let copied_at = vm.status.replicas.complete().and_then(|replica| replica.at);
        // Enabling disk replication shows that the VM's data matters. If no complete disk replica
        // exists, that data was lost with the host. Do not restart such a VM automatically.
        let has_lost_all = (vm.spec.replicate.is_some() || vm.spec.ha == HaPolicy::Restore)
            && copied_at.is_none()
            && vm.status.restore.is_none();
        let mut message = match self.are_disks_shared(vm) {
            true => format!("{vm} lost host {name} and keeps its shared disks"),
            false => format!("{vm} lost its disk with host {name}"),
        };
        let is_stale = vm.is_out_of_sync();
        if let Some(at) = copied_at {
            let replica = match (vm.spec.is_synchronous(), is_stale) {
                (true, true) => "a replica that lacks writes".to_owned(),
                (true, false) => "a synchronous replica".to_owned(),
                (false, _) => format!("a replica from {}", format_minute(at)),
            };
            message = format!("{message}; {replica} exists");
        }
        if !vm.spec.ha.fails_over() || has_lost_all || may_lack_writes || is_stale {
            self.update_vm(id, |status| status.target = TargetState::Stopped);
        }
        if let Some(receiver) = receiver {
            message = format!(
                "{message}; the possibly incomplete disks on host {receiver} are kept in the trash"
            );
        }
        self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
    }

    /// Whether `vm` is migrating to an unreachable host. Such a migration may have completed
    /// without being reported, so the VM may already be running on that host.
    fn may_be_elsewhere(&self, vm: &Vm) -> bool {
        vm.receiver().is_some_and(|receiver| !self.is_connected(receiver))
    }

    pub(crate) fn disarm(&mut self, reason: &str) -> ApplyResult {
        let since = self.disarmed.as_ref().map_or(self.clock, |disarmed| disarmed.since);
        let was_armed = self.disarmed.is_none();
        self.disarmed = Some(Disarmed { reason: reason.to_owned(), since });
        if was_armed {
            self.bump_all_generations();
        }
        let message = format!("automatic failover disarmed: {reason}");
        self.emit(EventKind::HaDisarmed, None, message);
        Ok(Outcome::Done)
    }

    /// Re-enables automatic VM failover.
    ///
    /// While failover is disabled, a host that loses contact with its site keeps its VMs
    /// running. To avoid running a VM twice, a host's VMs can fail over only after the host has
    /// acknowledged that failover is enabled again.
    pub(crate) fn arm(&mut self) -> ApplyResult {
        if self.disarmed.take().is_none() {
            return Ok(Outcome::Done);
        }
        self.bump_all_generations();
        self.reset_lease_generations(None);
        let message = "automatic failover armed";
        self.emit(EventKind::HaArmed, None, message);
        Ok(Outcome::Done)
    }

    /// Blocks automatic failover of a host's VMs until the host acknowledges its current desired
    /// state.
    ///
    /// Failover is safe only if the host stops its VMs when it loses its lease.
    /// An older desired state may not tell the host to do so.
    ///
    /// `only` selects one host. `None` selects all hosts.
    pub(crate) fn reset_lease_generations(&mut self, only: Option<HostId>) {
        for host in self.resources.hosts.ids_where(|host| only.is_none_or(|id| id == host.meta.id))
        {
            let Some(generation) = self.host(host).map(|host| host.status.generation) else {
                continue;
            };
            let is_leased = |vm: &&Vm| vm.status.host == Some(host) && vm.spec.needs_lease();
            let vms: Vec<VmId> = self.vms_on(host).filter(is_leased).map(|vm| vm.meta.id).collect();
            for id in vms {
                self.update_vm(id, |status| status.lease_generation = generation);
            }
        }
    }

    /// Looks up a host that an operator claims is down. Fails if the host is still connected to the
    /// control plane.
    fn unreachable_host(&self, id: HostId) -> Result<&Host, Rejection> {
        let host = self.require_host(id)?;
        match host.status.connectivity {
            Connectivity::Connected => Err(conflict!("{host} is connected, so it is not down")),
            _ => match self.answering_peer(id) {
                Some(peer) => Err(conflict!(
                    "{host} is not down: it answers {peer}, and has only lost its uplink"
                )),
                None => Ok(host),
            },
        }
    }

    /// Refuses to part a host with a BMC from an unreachable standby host. That host could still take
    /// VMs over on the BMC's word, and their host would no longer ask it after a boot.
    pub(super) fn check_may_leave_site(&self, host: &Host) -> Result<(), Rejection> {
        if host.status.recovery.is_some() && !self.site_voters(host.site_name()).is_empty() {
            return Err(conflict!("cannot move {host} while its site is in recovery mode"));
        }
        for owner in self.hosts_in_site(host.site_name()).filter(|it| it.spec.bmc.is_some()) {
            if let Some((vm, standby)) = self.unreachable_standby(owner.meta.id)
                && [owner.meta.id, standby.meta.id].contains(&host.meta.id)
            {
                return Err(conflict!(
                    "cannot move {host}: {standby} is unreachable and may take {vm} over; \
                     reconnect it, or run `novacron host confirm-down {}` first",
                    standby.meta.name
                ));
            }
        }
        Ok(())
    }

    /// Finds a VM of `host` whose standby host may have taken it over without the leader's knowledge.
    fn unreachable_standby(&self, host: HostId) -> Option<(&Vm, &Host)> {
        self.vms_on(host).filter(|vm| vm.status.host == Some(host)).find_map(|vm| {
            let standby =
                vm.standby_host().and_then(|id| self.host(id)).or(self.uninformed_standby(vm));
            Some((vm, standby.filter(|it| it.status.connectivity == Connectivity::Disconnected)?))
        })
    }

    fn bump_all_generations(&mut self) {
        for id in self.resources.hosts.ids() {
            self.touch_host(id);
        }
    }
}
