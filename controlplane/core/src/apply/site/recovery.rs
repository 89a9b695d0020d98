//! Keeps a site in recovery mode until all of its hosts have reported.
//!
//! In a large fleet some site is always offline, so an admin cannot wait for every host before
//! accepting a restore. The first host of such a site to return must not get orders from the backup:
//! its VMs may have failed over to a peer since.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::vm::TargetState;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::{Generation, HostId, VmId};

use super::SiteInputs;
use crate::apply::transaction::Transaction;
use crate::resources::host::Host;
use crate::resources::restore::HostRecovery;

impl Transaction<'_> {
    /// Ends the recovery of the sites whose last missing host the command has accounted for.
    pub(crate) fn review_recovering_sites(&mut self, before: &SiteInputs) {
        let mut sites = BTreeSet::new();
        for change in self.resources.hosts.changes_since(&before.hosts) {
            let [old, new] = [change.old, change.new].map(|host| {
                let recovering = host.filter(|it| it.status.recovery.is_some());
                let recovering =
                    recovering.filter(|it| !self.site_voters(it.site_name()).is_empty());
                recovering.map(|it| (it.site_name(), it.is_awaited()))
            });
            if old != new {
                sites.extend(old.into_iter().chain(new).map(|(site, _)| site.to_owned()));
            }
        }
        self.end_recovery_of(sites);
    }

    /// Ends the recovery of those of `sites` that wait for no host, unless the whole cluster still does.
    pub(crate) fn end_recovery_of(&mut self, mut sites: BTreeSet<String>) {
        sites.retain(|site| self.awaited_host(site).is_none());
        sites.iter().for_each(|site| self.forget_unclaimed_vms(site));
        if sites.is_empty() || self.recovery_mode.is_some() {
            return;
        }
        for site in &sites {
            self.outrank_silent_hosts(site);
        }
        let is_released =
            |host: &Host| host.status.recovery.is_some() && sites.contains(host.site_name());
        for id in self.resources.hosts.ids_where(is_released) {
            self.update_host(id, |status| status.recovery = None);
            self.touch_host(id);
        }
        self.protect_newer_replicas();
    }

    pub(crate) fn update_recovery(&mut self, host: HostId, change: impl FnOnce(&mut HostRecovery)) {
        self.update_host(host, |status| _ = status.recovery.as_deref_mut().map(change));
    }

    /// Whether the site of `host` waits for the report of another host.
    pub(crate) fn has_awaited_peer(&self, host: HostId) -> bool {
        let site = self.host(host).filter(|it| it.status.recovery.is_some()).map(Host::site_name);
        site.filter(|site| !self.site_voters(site).is_empty()).is_some_and(|site| {
            self.hosts_in_site(site).any(|it| it.meta.id != host && it.is_awaited())
        })
    }

    /// Handles the VMs that are `gone` from `host` since the backup. They keep their names, owners and
    /// addresses while a peer may yet report them.
    pub(crate) fn follow_departures(&mut self, host: HostId, gone: &[VmId]) {
        match self.has_awaited_peer(host) {
            true => self.update_recovery(host, |it| it.departed.extend(gone)),
            false => gone.iter().for_each(|id| self.forget_departed(host, *id)),
        }
        let mut senders = BTreeMap::new();
        self.update_recovery(host, |it| senders = std::mem::take(&mut it.senders));
        for (id, sender) in &senders {
            let vm = self.vm(*id).filter(|vm| {
                self.host_of(vm).is_some_and(|it| it.has_disowned(*id))
                    && self.host(*sender).is_some_and(Host::is_awaited)
                    && vm.status.migration.is_none()
            });
            // If the sender is lost, the VM can then start from the replica. With the lowest revision,
            // the sender's own report replaces this record.
            if let Some(vm) = vm {
                let assumed = DesiredVm { revision: Generation(1), action: None, ..vm.desired() };
                self.import_vm(*sender, &assumed);
            }
        }
        self.import_replicas(host, &Vec::from_iter(senders.keys().copied()), &senders);
    }

    /// Removes the records of the VMs that have left a host of `site`, and that no other has reported.
    fn forget_unclaimed_vms(&mut self, site: &str) {
        let own = self.hosts_in_site(site).flat_map(|host| {
            let departed = host.status.recovery.iter().flat_map(|it| &it.departed);
            departed.map(|vm| (host.meta.id, *vm))
        });
        for (host, id) in Vec::from_iter(own) {
            if self.vm(id).is_some_and(|vm| vm.status.host == Some(host)) {
                self.forget_departed(host, id);
            }
        }
    }

    /// Keeps the hosts that were confirmed down from starting or reclaiming VMs when they return.
    fn outrank_silent_hosts(&mut self, site: &str) {
        let hosts = self.hosts_in_site(site).filter(|it| it.status.recovery.is_some());
        let (silent, reported): (Vec<HostId>, Vec<HostId>) = (hosts.filter(|it| !it.is_witness()))
            .map(|it| it.meta.id)
            .partition(|id| self.check_needs_resync(*id).is_ok());
        if silent.is_empty() || self.site_voters(site).is_empty() {
            return;
        }
        for id in silent {
            self.update_host(id, |status| status.fence = status.generation);
        }
        // Several hosts hear of takeovers from each other, and a new epoch could undo one among them.
        let [survivor] = reported[..] else { return };
        let own = self.vms_on(survivor).filter(|vm| {
            vm.status.host == Some(survivor)
                && vm.spec.ha.fails_over()
                && vm.status.target != TargetState::Absent
        });
        for id in Vec::from_iter(own.map(|vm| vm.meta.id)) {
            self.raise_epoch(id);
            self.touch(id);
        }
    }
}
