//! N+1 capacity: each HA VM has a standby host that keeps enough resources free to restart it.
//!
//! The reservations together are a failover plan for every single host. Only the setting
//! `n_plus_one` makes them binding: without it, other VMs may take the capacity, and the reservation
//! then moves. Checking a placement against them involves only the chosen host and one standby host.

use std::cell::OnceCell;

use imbl::OrdSet;
use novacron_protocol::capacity::{AffectedVm, CAPACITY_ROWS_MAX, FailoverCapacity, StandbyHost};
use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::scheduling::rules::{FailureDomain, RuleKind};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, VmId};

use super::rules::{RuleSet, related};
use super::{dedicated, network, site};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::scheduling::reserve::{FailoverReserve, VmReservation};
use crate::resources::vm::Vm;
use crate::state::State;

/// Why a placement would break N+1 capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ReserveConflict {
    #[error("its free capacity is reserved for the failover of HA VMs (N+1)")]
    Reserved,
    #[error("no other host could restart the VM if this host failed (N+1)")]
    NoStandby,
}

/// Decides whether a host with the given allocation could restart a VM.
pub(crate) type RestartCheck = fn(&Vm, &Host, &ResourceUsage) -> bool;

impl State {
    /// The N+1 reservations.
    pub fn failover_reserve(&self) -> &FailoverReserve {
        &self.failover_reserve
    }

    /// Whether the reservations are binding.
    pub fn keeps_reserve(&self) -> bool {
        self.default_policy().n_plus_one
    }

    /// Whether `vm` should have a reservation.
    pub(crate) fn needs_standby(&self, vm: &Vm) -> bool {
        vm.spec.ha.fails_over()
            && vm.status.target != TargetState::Absent
            && (!self.sites.voters.is_empty() || self.keeps_reserve())
    }
}

/// Updates the reservation of a VM that a plan has moved in its scratch copy of the state.
pub(crate) fn assume_moved(plan: &mut State, id: VmId, to: HostId, can_restart: RestartCheck) {
    let vm = plan.vm(id).filter(|vm| plan.needs_standby(vm));
    if let Some(found) = vm.and_then(|vm| StandbySearch::new(plan, vm, to, can_restart).find()) {
        plan.failover_reserve.set(id, found);
    }
}

/// Checks that `vm` can start on `host`, or migrate to it, without breaking N+1 capacity.
pub(super) fn arrival_conflict(
    state: &State,
    vm: &Vm,
    host: &Host,
    can_restart: RestartCheck,
) -> Option<ReserveConflict> {
    // The reserve exists for the VMs of a host that has failed or is being drained.
    let is_evacuated = match state.host_of(vm) {
        Some(own) if own.meta.id == host.meta.id => return None,
        Some(own) if own.is_connected() => own.spec.cordon.is_some(),
        Some(_) => vm.spec.ha.fails_over(),
        None => vm.spec.ha.fails_over() && !vm.status.former_hosts.is_empty(),
    };
    if is_evacuated {
        return None;
    }
    conflict(state, vm, host, &ResourceUsage::default(), can_restart)
}

/// Checks that the usage of `vm` on `host` can grow from `before` without breaking N+1 capacity.
pub(super) fn conflict(
    state: &State,
    vm: &Vm,
    host: &Host,
    before: &ResourceUsage,
    can_restart: RestartCheck,
) -> Option<ReserveConflict> {
    let growth = || vm.usage().minus(before);
    if takes_reserve(state, vm, host, growth) {
        return Some(ReserveConflict::Reserved);
    }
    let grows = || {
        let growth = growth();
        growth != ResourceUsage { desired_set_bytes: growth.desired_set_bytes, ..<_>::default() }
    };
    let lacks_standby = state.needs_standby(vm)
        && state.keeps_reserve()
        && grows()
        && StandbySearch::new(state, vm, host.meta.id, can_restart).find().is_none();
    lacks_standby.then_some(ReserveConflict::NoStandby)
}

/// Whether allocating `growth` for `vm` uses resources that `host` keeps free for other VMs.
pub(super) fn takes_reserve(
    state: &State,
    vm: &Vm,
    host: &Host,
    growth: impl FnOnce() -> ResourceUsage,
) -> bool {
    let peak = state.failover_reserve.peak(host.meta.id, vm.meta.id);
    let Some(peak) = peak.filter(|_| state.keeps_reserve()) else { return false };
    let (used, growth) = (host.status.allocated.plus(&peak), growth());
    let lacks_disk = |pool| {
        host.disk_capacity(pool).is_some_and(|it| {
            host.disk_on(it.file_system, &growth) > host.free_disk(pool, &used, Some(&vm.spec))
        })
    };
    !has_compute(host, &used, &growth)
        || growth.pools.keys().map(Some).chain([None]).any(lacks_disk)
}

fn has_compute(host: &Host, used: &ResourceUsage, wanted: &ResourceUsage) -> bool {
    let capacity = host.capacity();
    wanted.cpus.0 <= capacity.cpus.0.saturating_sub(used.cpus.0)
        && wanted.memory <= capacity.memory.saturating_sub(used.memory)
        && wanted.vms as usize <= VMS_PER_HOST_MAX.saturating_sub(used.vms as usize)
}

/// Checks the hard rules whose result does not depend on the failure itself. The failure changes
/// the domains of a spread, and moves the other VMs of a host affinity too.
fn allows_standby(rules: &RuleSet<'_>, host: &Host) -> bool {
    rules.terms().iter().all(|term| match (term.rule.kind, term.rule.topology) {
        (RuleKind::Spread { .. }, _) | (RuleKind::Affinity, FailureDomain::Host) => true,
        _ => term.allows(term.count_at(host)),
    })
}

/// The search for a host that could restart `vm` if `source` failed.
pub(crate) struct StandbySearch<'a> {
    state: &'a State,
    vm: &'a Vm,
    source: HostId,
    can_restart: RestartCheck,
    usage: ResourceUsage,
    required: Option<HostId>,
    rules: OnceCell<RuleSet<'a>>,
    /// Number of hosts that were examined.
    pub(crate) checks: usize,
}

impl<'a> StandbySearch<'a> {
    pub(crate) fn new(
        state: &'a State,
        vm: &'a Vm,
        source: HostId,
        can_restart: RestartCheck,
    ) -> Self {
        let (usage, rules) = (vm.usage(), OnceCell::new());
        let required = required_host(state, vm, source);
        Self { state, vm, source, can_restart, usage, required, rules, checks: 0 }
    }

    /// Prefers the VM's present standby host, then hosts whose reserve it can share.
    pub(crate) fn find(&mut self) -> Option<VmReservation> {
        if let Some(host) = self.required {
            return self.on(host);
        }
        let (state, source) = (self.state, self.source);
        let (reserve, hosts) = (&state.failover_reserve, &state.resources.hosts);
        let present = reserve.standby_of(self.vm.meta.id);
        let shared = reserve.hosts().map(|(id, _)| id).take_while(|_| state.keeps_reserve());
        // Starting after the source keeps all searches from passing the same full hosts.
        let ring = |ids: OrdSet<HostId>| {
            let earlier = hosts.select(ids.clone(), None).take_while(move |it| it.meta.id < source);
            hosts.select(ids, Some(source)).chain(earlier).map(|host| host.meta.id)
        };
        let site = state.host(source).filter(|_| !state.sites.voters.is_empty());
        if let Some(site) = site.map(|host| state.host_ids_in_site(host.site_name())) {
            let shared = shared.clone().filter(|id| site.contains(id));
            let present = present.filter(|id| site.contains(id));
            let found = present
                .into_iter()
                .chain(shared)
                .chain(ring(site.clone()))
                .find_map(|it| self.on(it));
            if found.is_some() || !site::may_leave(self.vm) {
                return found;
            }
        }
        let earlier = hosts.iter().take_while(|host| host.meta.id < source);
        let others = hosts.after(Some(source)).chain(earlier).map(|host| host.meta.id);
        present.into_iter().chain(shared).chain(others).find_map(|host| self.on(host))
    }

    /// Returns the reservation on `standby`, if that host is suitable.
    pub(crate) fn on(&mut self, standby: HostId) -> Option<VmReservation> {
        let (state, vm, source) = (self.state, self.vm, self.source);
        let reserve = &state.failover_reserve;
        // The limit bounds the work of checking a standby host's reservations when it changes.
        let is_full = reserve.count_on(standby) >= VMS_PER_HOST_MAX
            && reserve.standby_of(vm.meta.id) != Some(standby);
        if is_full || standby == source || self.required.is_some_and(|it| it != standby) {
            return None;
        }
        self.checks += 1;
        let host = state.host(standby).filter(|host| host.is_connected())?;
        let is_near = state.host(source).is_some_and(|it| host.is_in_site(it.site_name()));
        if !is_near
            && !state.sites.voters.is_empty()
            && !site::may_leave(vm)
            && self.required.is_none()
        {
            return None;
        }
        let mut used = host.status.allocated.plus(&reserve.demand(standby, source, vm.meta.id));
        if vm.hosts().any(|own| own == standby) {
            used = used.minus(&self.usage);
        }
        let fits = has_compute(host, &used, &self.usage)
            && (self.can_restart)(vm, host, &used)
            && dedicated::shortage(state, vm, host).is_none()
            && !state.lacks_encryption(vm, host)
            && (state.sites.voters.is_empty()
                || network::excess(state, vm, host, host.status.allocated.desired_set_bytes)
                    .is_none())
            && allows_standby(self.rules.get_or_init(|| RuleSet::new(state, vm)), host);
        fits.then(|| {
            // A replica has its own reservation of disk space.
            let replica = vm.status.replicas.on(standby).map(|_| vm.disk_usage());
            VmReservation { source, standby, usage: self.usage.minus(&replica.unwrap_or_default()) }
        })
    }
}

/// Returns the only host on which `vm` can restart, if there is one: the host of its replica, or
/// the standby host of a VM that must stay on one host with it.
fn required_host(state: &State, vm: &Vm, source: HostId) -> Option<HostId> {
    let replicas = &vm.status.replicas;
    let replica = replicas.complete().or(replicas.current()).map(|replica| replica.host);
    replica.filter(|host| *host != source).or_else(|| {
        related(state, vm, RuleKind::Affinity)
            .filter(|(it, rule)| {
                rule.topology == FailureDomain::Host && it.status.host == Some(source)
            })
            .find_map(|(other, _)| state.failover_reserve.standby_of(other.meta.id))
    })
}

/// Lists the standby hosts, and the VMs that lack one.
pub fn report(state: &State) -> FailoverCapacity {
    let none = FailoverReserve::default();
    let reserve = if state.keeps_reserve() { &state.failover_reserve } else { &none };
    let standby = |(id, peak): (HostId, &ResourceUsage)| {
        let local = peak.pools.iter().filter(|(pool, _)| !state.is_shared_pool(Some(*pool)));
        Some(StandbyHost {
            host: state.host(id)?.meta.name.clone(),
            vms: reserve.count_on(id),
            cpus: peak.cpus.0,
            memory: peak.memory,
            disk: peak.disk + local.map(|(_, size)| *size).sum(),
        })
    };
    let unreserved = |id: &VmId| {
        let vm = state.vm(*id)?;
        let reason = match vm.status.replicas.current() {
            Some(_) => "the host of its replica is full or unavailable",
            None => "no other eligible host has enough free capacity",
        };
        Some(AffectedVm {
            project: vm.meta.project.clone(),
            name: vm.meta.name.clone(),
            host: state.host_of(vm)?.meta.name.clone(),
            to: None,
            reason: Some(reason.to_owned()),
        })
    };
    let unreserved_vms = reserve.unreserved.iter().filter_map(unreserved);
    FailoverCapacity {
        reserved: reserve.reserved_count(),
        unreserved: reserve.unreserved_count(),
        hosts: reserve.hosts().filter_map(standby).take(CAPACITY_ROWS_MAX).collect(),
        unreserved_vms: unreserved_vms.take(CAPACITY_ROWS_MAX).collect(),
    }
}
