//! Resync of VMs from the agents after a restore.
//!
//! Each agent persists its host's desired set, so together the agents have the latest state of all
//! placed VMs. An agent's entry overrides the backup, unless the backup has a change that the agent
//! never received. The host's next desired set then matches its current one, and no VM is
//! disturbed.

use std::collections::BTreeSet;

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::limits::{HOSTS_MAX, NAME_LEN_MAX, VMS_MAX};
use novacron_protocol::migration::MigrationRole;
use novacron_protocol::vm::{DesiredVm, DiskOrigin, DiskRetention, TargetState, VmState};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Digest, Generation, HostId, Name, VmId};

use super::{ApplyContext, check_limit};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::resources::vm::migration::{Migration, Phase};
use crate::resources::vm::replica::Replica;
use crate::state::State;
use crate::state::snapshot::Beside;

impl State {
    /// Re-registers a host that joined after the backup. Its unrevoked cluster certificate proves
    /// that one of the lost members admitted it.
    pub(super) fn adopt_host(
        &mut self,
        context: &mut ApplyContext,
        id: HostId,
        inventory: &HostInventory,
    ) -> ApplyResult {
        if self.last_restore.is_none() || self.revoked.contains_key(&Peer::Host(id)) {
            return Err(Rejection::conflict(format!("host {id} does not belong to this cluster")));
        }
        if self.hosts.contains_key(&id) {
            return Ok(Outcome::Host(id));
        }
        check_limit(self.hosts.len(), HOSTS_MAX, "hosts")?;
        let name = self.claim_host_name(&inventory.name, id);
        let host = Host {
            id,
            name: name.clone(),
            inventory: Some(inventory.clone()),
            connectivity: Connectivity::Joining,
            connectivity_since: self.clock,
            cordon: None,
            generation: Generation(self.applied.0),
            accepted: Generation(0),
            fence: Generation(self.applied.0),
            given_up: false,
            leftovers: Vec::new(),
            // The key is unknown. It is only used for joining, and a rejoin token replaces it.
            key: Digest([0; 32]),
            joined_at: self.clock,
            changed: self.applied,
            allocated: self
                .vms_on(id)
                .fold(ResourceUsage::default(), |sum, vm| sum.plus(&vm.usage())),
            needs_resync: true,
            drain: None,
            deleted: Vec::new(),
        };
        self.hosts.insert(id, host);
        self.index.hosts_by_name.insert(name.clone(), id);
        let message =
            format!("host {name} re-registered: it joined after the restored backup was taken");
        self.emit(context, EventKind::HostResynced, EventObject::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Imports the VMs of a host's persisted desired set, given with their current states.
    pub(super) fn resync_vms(
        &mut self,
        context: &mut ApplyContext,
        host: HostId,
        held: &[(DesiredVm, VmState)],
    ) -> ApplyResult {
        self.check_needs_resync(host)?;
        for (vm, state) in held {
            if self.is_newer_on_host(host, vm, *state) {
                self.import_vm(context, host, vm);
            }
        }
        Ok(Outcome::Host(host))
    }

    /// Imports the replicas that a host stores. Their timestamps arrive with the host's next
    /// report.
    pub(super) fn resync_replicas(&mut self, host_id: HostId, vms: &[VmId]) -> ApplyResult {
        self.check_needs_resync(host_id)?;
        let host = self.hosts.get(&host_id);
        let address = host.and_then(|host| host.inventory.as_ref()).and_then(|it| it.address);
        for id in vms {
            let is_copied = |vm: &&Vm| {
                let is_there = vm.host == Some(host_id) || vm.replicas.0.on(host_id).is_some();
                vm.spec.replicate.is_some() && !is_there
            };
            let Some(vm) = self.vms.get(id).filter(is_copied) else { continue };
            let (disk, Some(address)) = (vm.usage().disk, address) else { continue };
            let replica = Replica { host: host_id, address, at: None, disk };
            self.change_replicas(*id, |replicas| replicas.resync(replica));
            if let Some(vm) = self.vms.get_mut(id).filter(|vm| vm.host.is_none()) {
                // The VM must not start with empty disks while the replica may be usable.
                vm.origin = DiskOrigin::Replica;
            }
        }
        Ok(Outcome::Host(host_id))
    }

    /// Finishes a host's resync. VMs that the host once received but no longer lists in `vms` are
    /// deleted.
    pub(super) fn finish_resync(
        &mut self,
        context: &mut ApplyContext,
        host_id: HostId,
        generation: Generation,
        vms: &[VmId],
    ) -> ApplyResult {
        self.check_needs_resync(host_id)?;
        let held: BTreeSet<VmId> = vms.iter().copied().collect();
        let is_gone = |vm: &&Vm| {
            vm.host == Some(host_id) && vm.revision <= generation && !held.contains(&vm.id)
        };
        let gone: Vec<VmId> = self.vms_on(host_id).filter(is_gone).map(|vm| vm.id).collect();
        for id in &gone {
            self.finish_migration(*id);
            self.purge_vm(context, *id);
        }
        let applied = self.applied;
        let host = self.host_mut(host_id)?;
        host.needs_resync = false;
        host.generation = host.generation.next();
        host.changed = applied;
        let message = format!(
            "host {} resynced: it has {} VM(s); {} in the backup no longer exist",
            host.name,
            held.len(),
            gone.len()
        );
        // Failover may have been disarmed after the backup, so the host may not be enforcing
        // leases.
        self.reset_lease_generations(Some(host_id));
        self.emit(context, EventKind::HostResynced, EventObject::Host(host_id), message);
        Ok(Outcome::Host(host_id))
    }

    fn check_needs_resync(&mut self, host: HostId) -> Result<(), Rejection> {
        match self.host_mut(host)?.needs_resync {
            true => Ok(()),
            false => Err(Rejection::conflict(format!("host {host} has already resynced"))),
        }
    }

    /// Whether `host`'s entry for a VM overrides the state.
    ///
    /// The VM's recorded host wins if it has resynced, or if `host` has not created the VM. In a
    /// migration the source wins until the destination runs the VM.
    fn is_newer_on_host(&self, host: HostId, held: &DesiredVm, state: VmState) -> bool {
        if matches!(held.migration_role, MigrationRole::Destination { .. })
            && state != VmState::Running
        {
            return false;
        }
        let leftovers = self.hosts.get(&host).into_iter().flat_map(|host| &host.leftovers);
        if leftovers.clone().any(|left| left.id == held.id && left.revision >= held.revision) {
            // The host has not yet learned that the VM failed over.
            return false;
        }
        let Some(known) = self.vms.get(&held.id) else {
            return self.vms.len() < VMS_MAX
                && !(held.target == TargetState::Absent && state == VmState::Absent);
        };
        let is_there = !matches!(state, VmState::Absent | VmState::Preparing);
        match known.host {
            Some(same) if same == host => held.revision > known.revision,
            // Removing an old copy on this host does not delete the VM on another host.
            Some(_) if held.target == TargetState::Absent => false,
            Some(other) => {
                let needs_resync = self.hosts.get(&other).is_none_or(|host| host.needs_resync);
                let was_given = migration_of(held).is_none()
                    && known.migration.as_ref().is_some_and(|migration| migration.peer == host);
                is_there && (needs_resync || was_given || known.target == TargetState::Absent)
            }
            None => true,
        }
    }

    fn import_vm(&mut self, context: &mut ApplyContext, host_id: HostId, held: &DesiredVm) {
        let before = self.vms.get(&held.id).cloned();
        if let Some(before) = &before {
            self.take_out(before);
        }
        let mut migration = migration_of(held);
        if let Some(migration) = &mut migration {
            // The peer may already have received a desired set without this VM.
            migration.revision = self.touch_host(migration.peer);
        }
        // Counters resume at a value that no agent has seen.
        let unused = self.last_restore.map_or(0, |restore| restore.attempts());
        let known_here = before.as_ref().filter(|before| before.host == Some(host_id));
        let vm = Vm {
            id: held.id,
            name: self.claim_vm_name(&held.name, held.id),
            spec: held.spec.clone(),
            boot: held.boot.clone(),
            iso: held.iso.clone(),
            target: held.target,
            stop_mode: held.stop_mode,
            restarts: held.restarts,
            actions: held.action.as_ref().map_or(unused, |action| action.number),
            action: held.action.as_ref().map(|action| action.kind.clone()),
            host: Some(host_id),
            revision: held.revision,
            lease_generation: Generation(0),
            seen: None,
            hardware_revision: known_here.map_or(Generation(0), |before| before.hardware_revision),
            held_memory: known_here.map_or(Beside::default(), |before| before.held_memory),
            created_at: before.as_ref().map_or(self.clock, |before| before.created_at),
            changed: self.applied,
            attempts: unused,
            migration,
            origin: held.origin,
            keeps_disks: held.retention == DiskRetention::All,
            detached: Vec::new(),
            replicas: before.as_ref().map(|before| before.replicas.clone()).unwrap_or_default(),
        };
        let message = match &before {
            None => {
                format!(
                    "VM {} re-registered: it was created after the restored backup was taken",
                    vm.name
                )
            }
            Some(_) => {
                format!(
                    "VM {} updated from its host: it changed after the restored backup was taken",
                    vm.name
                )
            }
        };
        if let Some(host) = self.hosts.get_mut(&host_id) {
            // The VM returned to this host after the backup.
            host.leftovers.retain(|left| left.id != vm.id);
        }
        for id in vm.hosts() {
            if let Some(host) = self.hosts.get_mut(&id) {
                host.allocated = host.allocated.plus(&vm.usage());
            }
            self.index.vms_by_host.entry(id).or_default().insert(vm.id);
        }
        self.index.insert_vm(&vm);
        self.vms.insert(vm.id, vm);
        // The recorded replicas may predate the VM's move to this host.
        self.change_replicas(held.id, |replicas| match held.spec.replicate {
            Some(_) => replicas.remove(host_id),
            None => replicas.remove_all(),
        });
        self.touch_replica_hosts(held.id);
        self.emit(context, EventKind::VmResynced, EventObject::Vm(held.id), message);
    }

    /// Releases a VM's resources on its hosts.
    fn take_out(&mut self, vm: &Vm) {
        self.index.remove_vm(vm);
        self.index.unplaced.remove(&vm.id);
        for host in vm.hosts() {
            self.leave_host(vm.id, host, vm.usage());
        }
    }

    /// Resolves a name conflict for an imported VM. A VM known only from the backup is renamed,
    /// because it was probably deleted and its name reused.
    fn claim_vm_name(&mut self, name: &Name, id: VmId) -> Name {
        let Some(holder) = self.vm_by_name(name).cloned() else { return name.clone() };
        let other = |id: &VmId| name_with_id_suffix(name, id.as_bytes());
        let restored_at = self.last_restore.map(|restore| restore.at);
        let has_resynced = |host| self.hosts.get(&host).is_some_and(|host| !host.needs_resync);
        let is_real =
            Some(holder.created_at) >= restored_at || holder.host.is_some_and(has_resynced);
        if is_real {
            return other(&id);
        }
        let mut renamed = holder.clone();
        renamed.name = other(&holder.id);
        renamed.changed = self.applied;
        self.index.remove_vm(&holder);
        self.index.insert_vm(&renamed);
        self.vms.insert(renamed.id, renamed);
        name.clone()
    }

    /// Resolves a name conflict for a re-registered host. A host that has not resynced is renamed.
    fn claim_host_name(&mut self, name: &Name, id: HostId) -> Name {
        let Some(holder) = self.index.hosts_by_name.get(name).copied() else { return name.clone() };
        let applied = self.applied;
        let Some(host) = self.hosts.get_mut(&holder).filter(|host| host.needs_resync) else {
            return name_with_id_suffix(name, id.as_bytes());
        };
        host.name = name_with_id_suffix(name, holder.as_bytes());
        host.changed = applied;
        let renamed = host.name.clone();
        self.index.hosts_by_name.insert(renamed, holder);
        name.clone()
    }
}

/// Rebuilds a migration from the source host's entry. If the switchover has happened, the source's
/// next report says so.
fn migration_of(held: &DesiredVm) -> Option<Migration> {
    let (phase, to) = match &held.migration_role {
        MigrationRole::Source(to) | MigrationRole::HandedOver(to) => (Phase::Transferring, to),
        MigrationRole::Cancelling(to) => (Phase::Cancelling, to),
        MigrationRole::Resident | MigrationRole::Received | MigrationRole::Destination { .. } => {
            return None;
        }
    };
    let (attempt, peer, address) = (to.attempt, to.to, to.address);
    Some(Migration { attempt, peer, revision: Generation(0), address, phase })
}

/// Makes a name unique by appending the end of an id: `web-1-3f2a9c0d77e1`.
fn name_with_id_suffix(name: &Name, id: &[u8; 16]) -> Name {
    let end: String = id[10..].iter().map(|byte| format!("{byte:02x}")).collect();
    let prefix: String = name.as_str().chars().take(NAME_LEN_MAX - end.len() - 1).collect();
    let text = format!("{}-{end}", prefix.trim_end_matches('-'));
    text.parse().expect("a valid name with a hex suffix is valid")
}
