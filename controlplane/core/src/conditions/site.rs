//! Tells which failures a site would survive now.

use novacron_protocol::HostId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::site::register::VoterId;
use novacron_protocol::site::status::{
    HostLossTolerance, LISTED_HOSTS_MAX, SiteHealth, SiteHost, SiteStatus,
};
use novacron_protocol::vm::{HaPolicy, TargetState};
use novacron_protocol::wire::site::FailoverDisks;

use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

impl State {
    /// Summarises the site `name`. Takes time in proportion to the number of its VMs.
    pub fn site_status(&self, name: &str) -> SiteStatus {
        let (mut hosts, mut unprotected_vms, mut tolerance) =
            (Vec::new(), 0, HostLossTolerance::NoHaVms);
        for host in self.hosts_in_site(name) {
            let own =
                || self.vms_on(host.meta.id).filter(|vm| vm.status.host == Some(host.meta.id));
            let (mut problem, mut ha_vms) = (self.problem_of(host), 0);
            for vm in own().filter(|vm| wants_failover(vm)) {
                let cause = self.why_unprotected(vm);
                let is_local = vm.standby_host().is_some()
                    && host.lease_voters().count() > 1
                    && !self.restores_over_uplink(vm, name);
                tolerance = tolerance.min(match (&cause, is_local) {
                    (Some(_), _) => HostLossTolerance::No,
                    (None, false)
                        if self.standby_asks_bmc(vm) && !self.restores_over_uplink(vm, name) =>
                    {
                        HostLossTolerance::WithUplinkOrBmc
                    }
                    (None, false) => HostLossTolerance::WithUplink,
                    (None, true) => HostLossTolerance::Always,
                });
                ha_vms += 1;
                unprotected_vms += u32::from(cause.is_some());
                problem =
                    problem.or(cause.map(|cause| format!("an HA VM is unprotected: {cause}")));
            }
            hosts.push(SiteHost {
                name: host.meta.name.clone(),
                connectivity: host.status.connectivity,
                is_voter: self.site_voters(name).contains(&host.meta.id),
                is_witness: host.is_witness(),
                voters: host
                    .lease_voters()
                    .filter_map(|id| Some(self.host(id)?.meta.name.clone()))
                    .collect(),
                has_witness: host.status.lease.voters.contains(&VoterId::Witness),
                vms: own().count() as u32,
                ha_vms,
                problem: problem.or_else(|| self.bmc_problem_of(host)),
            });
        }
        let connected =
            hosts.iter().filter(|it| it.connectivity == Connectivity::Connected).count() as u32;
        let health = match (hosts.len(), connected) {
            (0, _) => SiteHealth::Empty,
            (_, 0) => SiteHealth::Unreachable,
            _ if hosts.iter().any(|host| host.problem.is_some()) => SiteHealth::Degraded,
            _ => SiteHealth::Healthy,
        };
        let (vms, ha_vms) =
            (hosts.iter().map(|it| it.vms).sum(), hosts.iter().map(|it| it.ha_vms).sum());
        let host_count = hosts.len() as u32;
        hosts.sort_by(|a, b| (a.problem.is_none(), &a.name).cmp(&(b.problem.is_none(), &b.name)));
        hosts.truncate(LISTED_HOSTS_MAX);
        SiteStatus {
            health,
            host_count,
            connected,
            vms,
            ha_vms,
            unprotected_vms,
            survives_host_loss: tolerance,
            hosts,
        }
    }

    /// Explains why an HA VM would not restart by itself if its host failed now. The text names no VM.
    pub fn why_unprotected(&self, vm: &Vm) -> Option<String> {
        let host = self.host_of(vm).filter(|host| wants_failover(vm) && host.cloud().is_none())?;
        let standby = vm.standby_host().and_then(|id| self.host(id));
        let needs_witness = host.status.lease.voters.contains(&VoterId::Witness)
            && host.lease_voters().count() == 1;
        Some(if self.disarmed.is_some() {
            "automatic failover is disarmed".to_owned()
        } else if self.hosts_in_site(host.site_name()).nth(1).is_none() {
            format!("site {} has no other host", host.site_name())
        } else if vm.spec.replicate.is_some() && vm.status.replicas.complete().is_none() {
            "it has no complete replica".to_owned()
        } else if vm.replica_ahead().is_some() {
            "a disk has failed, so it depends on its replica".to_owned()
        } else if vm.is_out_of_sync() {
            "its replica is not in sync".to_owned()
        } else if let Some(other) = self.replica_host_elsewhere(vm, host) {
            // The reserve follows a replica to any site, but a standby host must be in this one.
            format!("its replica is on {other}, outside site {}", host.site_name())
        } else if let Some(gap) = vm.replica_gap() {
            gap.to_string()
        } else if vm.spec.ha == HaPolicy::Restore && self.latest_backup(vm.meta.id).is_none() {
            "it has no complete backup".to_owned()
        } else if self.lacks_access_to_backup(vm, host) {
            "its latest backup is in a repository of another site".to_owned()
        } else if standby.is_none() && self.failover_reserve.standby_of(vm.meta.id).is_none() {
            format!("no other host of site {} could run it", host.site_name())
        } else if host.status.lease.voters.is_empty() {
            format!("too few hosts of the site answer {host} to vote on its failure")
        } else if needs_witness && !host.is_connected() {
            "a site of two hosts needs the uplink to fail over".to_owned()
        } else if needs_witness && !host.is_reconciled() {
            "a site of two hosts does not fail over in recovery mode".to_owned()
        } else {
            let standby = standby.filter(|it| it.status.lease.unready.contains(&vm.meta.id))?;
            format!("its standby {standby} lacks its image or replica, or cannot start VMs")
        })
    }

    /// The host of the replica of `vm`, if that is outside the site of `host` and `vm` must stay there.
    fn replica_host_elsewhere(&self, vm: &Vm, host: &Host) -> Option<&Host> {
        let other = self.host(vm.status.replicas.complete()?.host)?;
        (!vm.spec.placement.across_sites && !other.is_in_site(host.site_name())).then_some(other)
    }

    /// Whether the standby host of `vm` would take it over on the word of a BMC.
    fn standby_asks_bmc(&self, vm: &Vm) -> bool {
        let standby = vm.standby_host().and_then(|id| self.host(id));
        let standby = standby.filter(|host| host.status.lease.failing_bmc != vm.status.host);
        standby.and_then(peer_with_bmc).is_some_and(|peer| Some(peer) == vm.status.host)
    }

    fn bmc_problem_of(&self, host: &Host) -> Option<String> {
        let id = peer_with_bmc(host).filter(|id| host.status.lease.failing_bmc == Some(*id))?;
        let peer = self.host(id)?;
        let name = &peer.meta.name;
        Some(format!("it cannot read the BMC of {peer}; `host power status {name}` shows why"))
    }

    /// Whether `vm` fails over from a backup that the site of its `host` cannot read.
    fn lacks_access_to_backup(&self, vm: &Vm, host: &Host) -> bool {
        vm.spec.ha == HaPolicy::Restore
            && vm.spec.replicate.is_none()
            && self
                .latest_backup(vm.meta.id)
                .is_some_and(|backup| self.is_withheld_from(backup.spec.repository, host.meta.id))
    }

    /// Whether a takeover of `vm` reads a repository that is not known to be inside `site`.
    fn restores_over_uplink(&self, vm: &Vm, site: &str) -> bool {
        let disks = vm.status.standby.as_ref().map(|standby| &standby.plan.disks);
        let Some(FailoverDisks::Backup(restore)) = disks else { return false };
        self.repository(restore.repository).is_none_or(|it| self.location_of(it) != Some(site))
    }

    fn problem_of(&self, host: &Host) -> Option<String> {
        let lease = &host.status.lease;
        let silent =
            lease.unreachable.iter().find_map(|id| self.host(*id).filter(|it| it.is_connected()));
        match host.status.connectivity {
            _ if host.is_awaited() => {
                Some("the site is in recovery mode until it reports".to_owned())
            }
            Connectivity::Connected if lease.lacks_lease => {
                Some("it has no lease, so its HA VMs are off".to_owned())
            }
            Connectivity::Connected => match host.next_site() {
                Some(next) => Some(format!(
                    "it moves to site {next} once the standby hosts are connected or confirmed down"
                )),
                None => silent.map(|peer| format!("it cannot reach {peer}")),
            },
            Connectivity::Disconnected if host.is_saving_power() => None,
            Connectivity::Disconnected if self.answering_peer(host.meta.id).is_some() => {
                Some("it is up, but does not reach the control plane".to_owned())
            }
            other => Some(format!("it is {other}")),
        }
    }
}

/// The only other host in the site of `host`, if it has a BMC.
fn peer_with_bmc(host: &Host) -> Option<HostId> {
    let peer = host.status.site.as_ref()?.only_peer()?;
    peer.bmc.is_some().then_some(peer.id)
}

fn wants_failover(vm: &Vm) -> bool {
    vm.spec.ha.fails_over() && vm.status.target == TargetState::Running
}
