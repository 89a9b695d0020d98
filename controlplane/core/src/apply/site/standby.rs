//! Prepares the failover of each HA VM, so that its site needs no scheduler.
//!
//! The [reserve](crate::constraints::reserve) chooses among the connected hosts. A VM keeps a
//! standby host that cannot be reached, though: that is when the plan is needed.

use std::collections::BTreeSet;

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::{DataDisk, HaPolicy, TargetState};
use novacron_protocol::wire::site::{FailoverDisks, FailoverPlan};
use novacron_protocol::{HostId, Millis, VmId};

use super::SiteInputs;
use crate::apply::transaction::Transaction;
use crate::constraints::{colocation, dedicated, platform};
use crate::outcome::Rejection;
use crate::resources::backup::catalog::Backup;
use crate::resources::host::Host;
use crate::resources::site::{HeldAddress, Standby};
use crate::resources::vm::{Vm, VmKey};
use crate::store::ObjectChange;

/// Maximum number of former addresses that a VM holds for its standby hosts.
const HELD_ADDRESSES_MAX: usize = 256;

impl Transaction<'_> {
    /// Updates the plans that the command may have affected. Returns the hosts whose partners have
    /// changed.
    pub(super) fn update_standby_plans(
        &mut self,
        before: &SiteInputs,
        sites: &BTreeSet<String>,
    ) -> BTreeSet<HostId> {
        self.note_releases(before);
        self.free_held_addresses(before);
        for id in self.vms_to_plan(before, sites) {
            let Some(vm) = self.vm(id) else { continue };
            let standby = self.plan_standby(vm).map(Box::new);
            if standby != vm.status.standby {
                self.update_vm(id, |status| status.standby = standby);
            }
        }
        let (mut paired, mut resent, mut withdrawn) =
            (BTreeSet::new(), BTreeSet::new(), Vec::new());
        let mut networks = BTreeSet::new();
        for ObjectChange { id, old, new } in self.resources.vms.changes_since(&before.vms) {
            let [was, is] =
                [old, new].map(|vm| vm.and_then(|vm| vm.status.host.zip(vm.standby_host())));
            let pairs = was.into_iter().chain(is);
            if was != is
                || old.and_then(Vm::desired_on_standby) != new.and_then(Vm::desired_on_standby)
            {
                resent.extend(pairs.clone().map(|(_, standby)| standby));
            }
            if old.and_then(|vm| vm.status.standby.as_ref())
                != new.and_then(|vm| vm.status.standby.as_ref())
            {
                resent.extend(new.and_then(|vm| vm.status.host));
            }
            if was != is {
                paired.extend(pairs.flat_map(|(host, standby)| [host, standby]));
                networks.extend(
                    new.or(old).into_iter().flat_map(|vm| &vm.status.ports).map(|it| it.network),
                );
                let former = was.map(|it| it.1).filter(|it| Some(*it) != is.map(|it| it.1));
                withdrawn.extend(former.filter(|_| new.is_some()).map(|host| (id, host)));
            }
        }
        self.resend_desired(resent);
        for (vm, host) in withdrawn {
            let generation = self.host(host).map(|it| (host, it.status.generation));
            self.update_vm(vm, |status| status.former_standby = generation);
        }
        // A standby host is an endpoint of an overlay already, so that a takeover needs no update.
        networks.into_iter().for_each(|network| self.publish_peers(network));
        paired
    }

    /// Keeps the addresses that an edit takes from `vm` until its standby host knows of that. The
    /// VM's host may fail before it can withdraw its offer of the old spec.
    pub(crate) fn hold_addresses(&self, vm: &Vm, edited: &mut Vm) -> Result<(), Rejection> {
        let current = vm.standby_host().and_then(|id| self.host(id));
        for host in current.into_iter().chain(self.uninformed_standby(vm)) {
            let (standby, generation) = (host.meta.id, host.status.generation.next());
            let released = vm.addresses_not_in(edited).into_iter();
            let held = &mut edited.status.held_addresses;
            held.extend(released.map(|address| HeldAddress { address, standby, generation }));
            if held.len() > HELD_ADDRESSES_MAX {
                return Err(conflict!(
                    "cannot release more addresses of {vm}: its standby {host} has not heard of \
                     the earlier edits"
                )
                .on("networks"));
            }
        }
        Ok(())
    }

    fn free_held_addresses(&mut self, before: &SiteInputs) {
        let mut freed = Vec::new();
        for ObjectChange { id, new, .. } in self.resources.hosts.changes_since(&before.hosts) {
            let live = new.filter(|it| it.status.connectivity != Connectivity::Down);
            let is_needed = |held: &HeldAddress| {
                held.standby != id || live.is_some_and(|it| it.status.accepted < held.generation)
            };
            for vm in self.resources.vms.with_key(&VmKey::HoldsAddressFor(id)) {
                let held = vm.status.held_addresses.iter().filter(|it| !is_needed(it));
                freed.extend(held.map(|it| (vm.meta.id, *it)));
            }
        }
        for (vm, held) in freed {
            self.update_vm(vm, |status| status.held_addresses.retain(|it| *it != held));
        }
    }

    /// Stamps the VMs that have given up something which a standby host may know as theirs.
    fn note_releases(&mut self, before: &SiteInputs) {
        let changes = self.resources.vms.changes_since(&before.vms);
        let released = changes.filter_map(|it| {
            let (old, new) = it.old.zip(it.new)?;
            let is_known = old.status.standby.is_some() || old.status.former_standby.is_some();
            // A record that was imported after a restore has its own stamp.
            (is_known && new.status.released_at <= old.status.released_at && gives_up(old, new))
                .then(|| (it.id, self.clock.max(old.status.released_at + Millis(1))))
        });
        for (id, at) in Vec::from_iter(released) {
            self.update_vm(id, |status| status.released_at = at);
        }
    }

    fn vms_to_plan(&self, before: &SiteInputs, sites: &BTreeSet<String>) -> BTreeSet<VmId> {
        let facts = |host: &Host| {
            let status = &host.status;
            let platform = status.inventory.as_ref().and_then(|it| it.platform.clone());
            let is_unverified = (status.needs_resync, status.may_be_reinstalled);
            (
                status.connectivity,
                status.location,
                is_unverified,
                platform,
                host.spec.devices.clone(),
            )
        };
        let hosts = self.resources.hosts.changes_since(&before.hosts);
        let hosts = hosts.filter(|it| it.old.map(facts) != it.new.map(facts)).map(|it| it.id);
        let hosts =
            hosts.chain(sites.iter().flat_map(|it| self.hosts_in_site(it)).map(|it| it.meta.id));
        let on_hosts = hosts.flat_map(|host| self.vms_on(host).chain(self.standby_vms(host)));
        let backups = self.resources.backups.changes_since(&before.backups);
        let ids = (self.resources.vms.changes_since(&before.vms).map(|it| it.id))
            .chain(self.failover_reserve.changes_since(&before.reserve))
            .chain(backups.filter_map(|it| Some(it.new.or(it.old)?.spec.origin.vm)));
        let mut found = BTreeSet::new();
        for vm in ids.filter_map(|id| self.vm(id)).chain(on_hosts) {
            if vm.spec.placement.affinity.is_empty()
                && !vm.spec.ha.fails_over()
                && vm.status.standby.is_none()
            {
                continue;
            }
            if !found.contains(&vm.meta.id) {
                found.extend(colocation::colocated(self, vm).iter().map(|it| it.meta.id));
            }
        }
        found
    }

    fn plan_standby(&self, vm: &Vm) -> Option<Standby> {
        let own = self.host_of(vm)?;
        if own.status.needs_resync && vm.spec.ha.fails_over() {
            let mut standby = vm.status.standby.as_deref()?.clone();
            standby.plan.released_at = vm.status.released_at;
            return Some(standby);
        }
        let host = self.choose_standby(vm)?;
        let disks = match vm.spec.ha {
            _ if vm.spec.replicate.is_some() => FailoverDisks::Replica,
            HaPolicy::Restore => {
                let mut restore = self.restore_of_latest(vm)?;
                restore.known_sequence = self.known_sequence(vm);
                FailoverDisks::Backup(restore)
            }
            _ if self.are_disks_shared(vm) => FailoverDisks::Shared,
            _ => FailoverDisks::Fresh,
        };
        // VMs that must share a host leave it together or not at all.
        let may_leave = |vm: &Vm| {
            self.choose_standby(vm).is_some_and(|it| it.meta.id == host.meta.id)
                && self.may_fail_over(own.meta.id, vm)
                && dedicated::shortage(self, vm, host).is_none()
                && vm.status.restore.is_none()
                && !self.awaits_trashed_disks(vm)
        };
        let is_armed = colocation::colocated(self, vm).iter().all(may_leave);
        let pin = vm.status.pin.as_ref().filter(|_| !platform::keeps_pin(vm, host));
        let pin = pin.and_then(|_| self.pin_on(vm, host));
        let (partner, released_at) = (host.meta.id, vm.status.released_at);
        let plan = FailoverPlan { partner, disks, is_armed, released_at };
        Some(Standby { plan, pin, devices: dedicated::offered_devices(vm, host) })
    }

    /// Returns the highest sequence number among the backups of `vm` in the catalog and the trash.
    fn known_sequence(&self, vm: &Vm) -> Option<u64> {
        // A backup enters the trash from the catalog, so a previous plan has counted it already.
        let earlier = match vm.status.standby.as_ref().map(|it| &it.plan.disks) {
            Some(FailoverDisks::Backup(restore)) => restore.known_sequence,
            _ => {
                let trashed = self.trash.entries().filter(|it| it.vm == Some(vm.meta.id));
                trashed.filter_map(|it| it.backup.as_ref()?.sequence()).max()
            }
        };
        self.backups_of(vm.meta.id).filter_map(Backup::sequence).max().max(earlier)
    }

    fn choose_standby(&self, vm: &Vm) -> Option<&Host> {
        let own = self.host_of(vm)?;
        // Only the control plane can choose from a pool of dedicated resources.
        let is_eligible = vm.spec.ha.fails_over()
            && !vm.spec.dedicated.has_pooled()
            && vm.status.target != TargetState::Absent
            && own.status.connectivity != Connectivity::Down
            && self.sites.voters.contains_key(own.site_name());
        let suits = |host: &&Host| {
            let replica = vm.status.replicas.complete().or(vm.status.replicas.current());
            is_eligible
                && host.is_in_site(own.site_name())
                && !host.is_witness()
                && host.status.connectivity != Connectivity::Down
                && vm.hosts().all(|it| it != host.meta.id)
                && (vm.spec.replicate.is_none()
                    || replica.is_some_and(|it| it.host == host.meta.id))
        };
        let current = vm.standby_host().and_then(|id| self.host(id)).filter(suits);
        let reserved = self.failover_reserve.standby_of(vm.meta.id);
        let reserved = reserved.and_then(|id| self.host(id)).filter(suits);
        // A standby host that has been silent since before the VM's host was reinstalled may run the
        // VM. The new installation waits only for the standby host in its plan.
        let may_have_taken_over = |host: &&Host| {
            let rejoined_at = self.rejoined.get(&own.meta.id);
            !host.is_connected()
                && rejoined_at.is_some_and(|at| *at >= host.status.connectivity_since)
        };
        // That also holds for one that never learned of its replacement.
        if let Some(former) = self.uninformed_standby(vm).filter(suits).filter(may_have_taken_over)
            && !current.as_ref().is_some_and(may_have_taken_over)
        {
            return Some(former);
        }
        match own.is_connected() {
            true => (current.filter(may_have_taken_over))
                .or(reserved)
                .or(current.filter(|it| !it.is_connected() || it.status.needs_resync)),
            // The VM's host cannot learn of another standby host, and offers the VM only to this one.
            false => current,
        }
    }
}

/// Whether `old` has a disk or an address that `new` does not have, or has in another pool.
fn gives_up(old: &Vm, new: &Vm) -> bool {
    let is_kept = |disk: &DataDisk| {
        let is_same = |it: &DataDisk| it.name == disk.name && it.pool == disk.pool;
        new.spec.disks.iter().any(is_same)
    };
    old.spec.root.pool != new.spec.root.pool
        || !old.spec.disks.iter().all(is_kept)
        || !old.addresses_not_in(new).is_empty()
}
