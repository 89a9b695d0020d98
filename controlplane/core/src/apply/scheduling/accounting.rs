//! Updates the usage ledger and the N+1 reservations for the objects that a command changed.

use std::collections::BTreeSet;
use std::mem;

use novacron_protocol::{HostId, VmId};

use crate::apply::transaction::Transaction;
use crate::command::{Command, HostCommand, SiteCommand, VmCommand};
use crate::constraints::filter::can_restart;
use crate::constraints::reserve::StandbySearch;
use crate::resources::event::EventKind;
use crate::resources::{ResourceId, ResourceKind};

/// Number of hosts after which one command stops searching for standby hosts, so that a large
/// outage cannot stall the log. The remaining VMs are retried when they or a host change.
const CHECKS_MAX: usize = 500_000;

impl Transaction<'_> {
    /// Runs after each accepted command.
    pub(crate) fn update_accounts(&mut self, command: &Command) {
        let (vms, hosts) = self.affected_by(command);
        let had_shortage = self.failover_reserve.unreserved_count() > 0;
        let (now, mut checks) = (self.clock, 0);
        for id in vms {
            let charge = self.vm(id).and_then(|vm| self.charge_of(vm));
            self.usage_ledger.set(now, id, charge);
            self.update_standby(id, &mut checks);
        }
        for host in &hosts {
            self.review_standby(*host, &mut checks);
        }
        // Placements come in bursts and free nothing.
        if !matches!(command, Command::Vm(VmCommand::Place { .. })) {
            hosts.into_iter().for_each(|host| self.offer_standby(host, &mut checks));
        }
        match (had_shortage, self.failover_reserve.unreserved_count()) {
            _ if !self.keeps_reserve() && !self.sites.voters.is_empty() => {}
            (false, count @ 1..) => {
                let message = format!("N+1 capacity is lost: {count} VM(s) have no standby host");
                self.emit(EventKind::FailoverCapacityLost, None, message);
            }
            (true, 0) => {
                self.emit(EventKind::FailoverCapacityRestored, None, "no VM lacks a standby host");
            }
            _ => {}
        }
    }

    fn affected_by(&mut self, command: &Command) -> (BTreeSet<VmId>, BTreeSet<HostId>) {
        let mut vms = BTreeSet::new();
        let mut hosts = BTreeSet::from_iter(mem::take(&mut self.vacated));
        // Every report changes its host's record, but not what the host can run.
        let is_report = matches!(command, Command::Host(HostCommand::Observe { .. }));
        for id in mem::take(&mut self.changed) {
            match id {
                ResourceId::Vm(id) => vms.extend([id]),
                ResourceId::Host(id) if !is_report => hosts.extend([id]),
                _ => {}
            }
        }
        // New labels can move a host to a group with other prices.
        if let Command::Host(HostCommand::SetInventory { host, .. }) = command {
            vms.extend(self.vms_on(*host).map(|vm| vm.meta.id));
        }
        if let Command::Site(SiteCommand::SetVoters { site, .. }) = command {
            let hosts = self.hosts_in_site(site).map(|host| host.meta.id);
            vms.extend(hosts.flat_map(|host| self.vms_on(host)).map(|vm| vm.meta.id));
        }
        let kind = match command {
            Command::Create(manifest) | Command::Update { manifest, .. } => manifest.id().kind(),
            Command::Delete { id, .. } => id.kind(),
            _ => return (vms, hosts),
        };
        if matches!(kind, ResourceKind::HostGroup | ResourceKind::SchedulingPolicy) {
            vms.extend(self.resources.vms.ids());
        }
        (vms, hosts)
    }

    /// Keeps, replaces or removes the reservation of a VM.
    fn update_standby(&mut self, id: VmId, checks: &mut usize) {
        let Some(mut search) = self.standby_search(id) else {
            return self.failover_reserve.remove(id);
        };
        let found = match *checks < CHECKS_MAX {
            true => search.find(),
            false => self.failover_reserve.standby_of(id).and_then(|host| search.on(host)),
        };
        *checks += search.checks;
        drop(search);
        match found {
            Some(reservation) => self.failover_reserve.set(id, reservation),
            None => {
                self.failover_reserve.remove(id);
                self.failover_reserve.unreserved.insert(id);
            }
        }
    }

    /// Moves the reservations that `host` can no longer honour.
    fn review_standby(&mut self, host: HostId, checks: &mut usize) {
        let mut displaced = Vec::new();
        for id in Vec::from_iter(self.failover_reserve.vms_on(host)) {
            if self.standby_search(id).and_then(|mut it| it.on(host)).is_none() {
                self.failover_reserve.remove(id);
                displaced.push(id);
            }
        }
        // Search only now, or VMs that must share a standby host would keep each other on this one.
        displaced.into_iter().for_each(|id| self.update_standby(id, checks));
    }

    /// Makes `host` the standby host of the VMs that have none and fit on it.
    fn offer_standby(&mut self, host: HostId, checks: &mut usize) {
        if self.failover_reserve.unreserved.is_empty() || !self.is_connected(host) {
            return;
        }
        let waiting = self.failover_reserve.unreserved.clone();
        for &id in waiting.iter().take(CHECKS_MAX.saturating_sub(*checks)) {
            *checks += 1;
            if let Some(reservation) = self.standby_search(id).and_then(|mut it| it.on(host)) {
                self.failover_reserve.set(id, reservation);
            }
        }
    }

    fn standby_search(&self, id: VmId) -> Option<StandbySearch<'_>> {
        let vm = self.vm(id).filter(|vm| self.needs_standby(vm))?;
        Some(StandbySearch::new(self, vm, vm.status.host?, can_restart))
    }
}
