//! Keeps a site in recovery mode until all of its hosts have reported.
//!
//! In a large fleet some site is always offline, so an admin cannot wait for every host before
//! accepting a restore. The first host of such a site to return must not get orders from the backup:
//! its VMs may have failed over to a peer since.

use std::collections::BTreeSet;

use novacron_protocol::HostId;
use novacron_protocol::vm::TargetState;

use super::SiteInputs;
use crate::apply::transaction::Transaction;
use crate::resources::host::Host;

impl Transaction<'_> {
    /// Ends the recovery of the sites whose last missing host the command has accounted for.
    pub(crate) fn review_recovering_sites(&mut self, before: &SiteInputs) {
        if self.recovery_mode.is_some() {
            return;
        }
        let mut sites = BTreeSet::new();
        for change in self.resources.hosts.changes_since(&before.hosts) {
            let [old, new] = [change.old, change.new].map(|host| {
                let recovering = host.filter(|it| it.status.recovery.is_some());
                recovering.map(|it| (it.site_name(), it.is_awaited()))
            });
            if old != new {
                sites.extend(old.into_iter().chain(new).map(|(site, _)| site.to_owned()));
            }
        }
        if !sites.is_empty() {
            self.end_recovery_of(sites);
        }
    }

    /// Ends the recovery of those of `sites` that wait for no host.
    pub(crate) fn end_recovery_of(&mut self, mut sites: BTreeSet<String>) {
        sites.retain(|site| self.awaited_host(site).is_none());
        if sites.is_empty() {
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
