//! Chooses the hosts that store disk replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::host::Connectivity;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, VmId};

use crate::command::{Command, VmCommand};
use crate::constraints::{self, colocation};
use crate::resources::host::{Host, HostKey};
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::state::State;

/// Chooses hosts for VM disk replicas. A replica moves off an unavailable host only after a grace
/// period, so that a host reboot does not cause a full disk copy.
#[derive(Debug, Default)]
pub(crate) struct ReplicaPlacer {
    since: BTreeMap<HostId, Duration>,
    next_scan: Duration,
    /// The last VM for whose disk replica a host was sought. The next scan of the VMs resumes after
    /// it, so that every VM gets a turn.
    tried: Option<VmId>,
    /// The last VM whose replica was checked against its placement rules.
    checked: Option<VmId>,
}

/// How long a host may be unreachable or cordoned before the VM disk replicas that it stores are
/// assigned to other hosts.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Interval between checks of all VMs' disk replicas. One check may visit 50,000 VMs.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of VMs for which one call to [`ReplicaPlacer::placements`] tries to find a disk
/// replica host.
const PER_ROUND: usize = 64;
/// Number of replicas per scan that are checked against the placement rules of their VMs.
const RULE_CHECKS_PER_SCAN: usize = 16;

impl ReplicaPlacer {
    /// Chooses a host for each VM disk replica that is missing, or whose current host has been
    /// unavailable for `GRACE_PERIOD`. Reserves the disk space in `plan`, a scratch copy of the
    /// cluster state.
    pub(crate) fn placements(&mut self, now: Duration, plan: &mut State) -> Vec<Command> {
        if !self.is_scan_due(now) {
            return Vec::new();
        }
        self.next_scan = now + SCAN_INTERVAL;
        let since =
            plan.hosts_with(&HostKey::Unreachable).chain(plan.hosts_with(&HostKey::Cordoned));
        self.since = since
            .map(|host| (host.meta.id, self.since.get(&host.meta.id).copied().unwrap_or(now)))
            .collect();
        let misplaced = self.misplaced(plan);
        let (before, after): (Vec<&Vm>, Vec<&Vm>) = plan
            .replicated()
            .filter(|vm| self.is_due(now, plan, vm, misplaced.contains(&vm.meta.id)))
            .partition(|vm| Some(vm.meta.id) <= self.tried);
        // Limit the work per call: choose disk replica hosts for at most `PER_ROUND` VMs. Count
        // failed attempts too, because they take just as long.
        let due: Vec<Vm> = after.into_iter().chain(before).take(PER_ROUND).cloned().collect();
        self.tried = due.last().map(|vm| vm.meta.id);
        // VMs that share a host by rule wait for the next scan, to follow the first one's replica.
        let mut waiting = BTreeSet::new();
        let place = |vm: Vm| {
            if waiting.contains(&vm.meta.id) {
                return None;
            }
            let fits =
                |host: &Host| constraints::reasons_against_replica(plan, &vm, host).is_empty();
            let host = match vm.replica_ahead() {
                Some(ahead) => plan.host(ahead.host).filter(|it| fits(it)).map(|it| it.meta.id),
                None => scheduler::choose_replica(plan, &vm),
            };
            let host = host.filter(|host| !plan.is_retaining_replica(*host, vm.meta.id))?;
            waiting.extend(colocation::colocated(plan, &vm).iter().map(|it| it.meta.id));
            plan.assume_replica(&vm, host);
            Some(VmCommand::PlaceReplica { vm: vm.meta.id, host }.into())
        };
        due.into_iter().filter_map(place).collect()
    }

    /// Whether it is time to check the disk replicas of all VMs again.
    pub(crate) fn is_scan_due(&self, now: Duration) -> bool {
        now >= self.next_scan
    }

    /// Checks the next few replicas. Returns the VMs that a hard rule would keep from failing over
    /// to their replica, and for which a better host exists.
    fn misplaced(&mut self, state: &State) -> Vec<VmId> {
        let next = state.replicated().skip_while(|vm| Some(vm.meta.id) <= self.checked);
        let vms: Vec<&Vm> = next.take(RULE_CHECKS_PER_SCAN).collect();
        self.checked = vms.get(RULE_CHECKS_PER_SCAN - 1).map(|vm| vm.meta.id);
        let is_misplaced = |vm: &&Vm| {
            let current = vm.status.replicas.current().and_then(|it| state.host(it.host));
            state.host_of(vm).is_some_and(Host::is_connected)
                && current.is_some_and(|host| {
                    !colocation::suits_replica(state, vm)(host)
                        && scheduler::choose_replica(state, vm).is_some_and(|it| it != host.meta.id)
                })
        };
        vms.into_iter().filter(is_misplaced).map(|vm| vm.meta.id).collect()
    }

    fn is_due(&self, now: Duration, state: &State, vm: &Vm, is_misplaced: bool) -> bool {
        let is_known =
            vm.status.host.and_then(|host| state.host(host)).is_some_and(Host::is_reconciled);
        let is_migrating = vm.status.migration.is_some() || vm.status.cluster_move.is_some();
        if !is_known || is_migrating || vm.status.target == TargetState::Absent {
            return false;
        }
        if state.recovery_plan_of(vm.meta.id).is_some() {
            return false;
        }
        let Some(replica) = vm.status.replicas.current() else { return true };
        let Some(host) = state.host(replica.host) else { return true };
        let is_off = host.status.connectivity == Connectivity::Down;
        let is_late =
            self.since.get(&host.meta.id).is_some_and(|since| now >= *since + GRACE_PERIOD);
        let address = state.replication_address(vm, host);
        let has_moved = address.is_some_and(|address| address != replica.address);
        let must_leave = (is_misplaced || is_off || is_late) && vm.replica_ahead().is_none();
        must_leave || has_moved || !replica.has_room_for(vm)
    }
}

impl State {
    /// Explains why the replica of `vm` is missing or stale. `None` if replication is healthy.
    pub fn why_no_newer_replica(&self, vm: &Vm) -> Option<String> {
        if let Some(plan) = self.recovery_plan_of(vm.meta.id) {
            return Some(format!("{plan} replicates the VM to cluster {}", plan.spec.peer));
        }
        let replicas = &vm.status.replicas;
        let name = |id: HostId| self.host(id).map_or("?", |host| host.meta.name.as_str());
        let own = self.host_of(vm);
        let is_lost = |host: &&Host| !host.is_connected();
        let Some(current) = replicas.current() else {
            return Some(match own {
                None => "the VM has no host yet".to_owned(),
                Some(_) if scheduler::choose_replica(self, vm).is_some() => {
                    "a replica host is being chosen".to_owned()
                }
                Some(_) => {
                    format!(
                        "no host can store a replica: {}",
                        constraints::why_no_replica(self, vm)
                    )
                }
            });
        };
        let gap = vm.replica_gap();
        if let Some((host, gap)) = own.filter(is_lost).zip(gap) {
            return Some(format!(
                "{host} is {}, and the VM waits for it because {gap}; `novacron host confirm-down \
                 {} --all` uses the replica anyway",
                host.status.connectivity, host.meta.name
            ));
        }
        match (own.filter(is_lost), replicas.complete()) {
            (Some(host), Some(_)) if vm.spec.is_synchronous() && vm.is_only_on(host) => {
                Some(format!(
                    "{host} is {}, and the replica may lack its last writes; `novacron host confirm-down \
                 {}{}` uses the replica anyway",
                    host.status.connectivity,
                    host.meta.name,
                    if vm.is_out_of_sync() { " --all" } else { "" }
                ))
            }
            (Some(host), None) => Some(format!(
                "{host} is {} and has the only copy of the VM's disks; `novacron host \
                 confirm-down {} --all` restarts the VM with fresh disks",
                host.status.connectivity, host.meta.name
            )),
            _ if !replicas.last_error.is_empty() => Some(replicas.last_error.clone()),
            (_, None) => Some("the initial transfer is in progress".to_owned()),
            (_, Some(complete)) if complete.host != current.host => Some(format!(
                "the initial transfer to the new replica host {} is in progress",
                name(current.host)
            )),
            _ => {
                gap.map(|_| "the VM's disks have changed, and the next transfer is due".to_owned())
            }
        }
    }
}
