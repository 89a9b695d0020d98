//! Replicas of a VM's disks on other hosts.
//!
//! One host at a time receives updates. A previous replica host keeps its replica until the new one
//! is complete. At most one replica is therefore complete, and timestamps are never compared.
//!
//! A VM with a complete replica can only be placed on that replica's host.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use bincode::{Decode, Encode};
use novacron_protocol::api::UtcTime;
use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::replica::{DesiredReplica, ReplicaStatus, ReplicationSide};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{ByteCount, HostId, Timestamp, VmId};

use crate::command::Command;
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::vm::Vm;
use crate::scheduler;
use crate::state::State;

/// The disk replicas of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReplicaSet {
    /// The last replica receives updates.
    all: Vec<Replica>,
    /// Error of the last replication attempt, as reported by the VM's host. Empty after success.
    pub last_error: String,
}

/// A replica of a VM's disks on one host.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Replica {
    pub host: HostId,
    /// Address of the replica host's agent.
    pub address: SocketAddr,
    /// The point in time that the replica reflects. `None` until the first transfer completes.
    pub at: Option<Timestamp>,
    /// Disk space reserved for the replica.
    pub disk: ByteCount,
}

/// Places replicas, and moves them off hosts that stay unavailable. The grace period avoids a full
/// transfer after a host reboot.
#[derive(Debug, Default)]
pub(crate) struct ReplicaPlacer {
    since: BTreeMap<HostId, Duration>,
    next_scan: Duration,
    /// The last VM considered. The next round continues after it.
    tried: Option<VmId>,
}

/// How long a host may be unreachable or cordoned before its replicas are placed elsewhere.
const GRACE_PERIOD: Duration = Duration::from_secs(600);
/// Interval between scans of all replicated VMs, of which there may be 50,000.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum replica placements attempted per round.
const PER_ROUND: usize = 64;
/// Size of a replica's entry in a desired set.
const DESIRED_ENTRY_BYTES: ByteCount = ByteCount(64);

impl ReplicaSet {
    /// The replica that receives updates.
    pub fn current(&self) -> Option<&Replica> {
        self.all.last()
    }

    /// The complete replica, from which the VM starts after a failover.
    pub fn complete(&self) -> Option<&Replica> {
        self.all.iter().find(|replica| replica.at.is_some())
    }

    pub fn on(&self, host: HostId) -> Option<&Replica> {
        self.all.iter().find(|replica| replica.host == host)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.all.iter()
    }

    /// Directs future updates to `replica`.
    pub(crate) fn direct_to(&mut self, mut replica: Replica) {
        let known = self.all.iter().position(|known| known.host == replica.host);
        replica.at = known.and_then(|at| self.all.remove(at).at);
        self.all.push(replica);
        self.last_error.clear();
        self.remove_useless();
    }

    /// Records the timestamp of the replica that `host` reports.
    pub(crate) fn handle_stored(&mut self, host: HostId, at: Option<Timestamp>) {
        if let Some(replica) = self.all.iter_mut().find(|replica| replica.host == host) {
            replica.at = at;
        }
        // Keep the replicas of hosts that have not reported yet.
        let is_useless = |it: &Replica, last: &Replica| {
            it.host != last.host && (last.at.is_some() || (it.host == host && at.is_none()))
        };
        if let Some(last) = self.current().cloned() {
            self.all.retain(|it| !is_useless(it, &last));
        }
    }

    /// Adds a replica found during resync, whose timestamp is still unknown.
    pub(crate) fn resync(&mut self, replica: Replica) {
        self.all.push(replica);
    }

    pub(crate) fn remove(&mut self, host: HostId) {
        self.all.retain(|replica| replica.host != host);
    }

    pub(crate) fn remove_all(&mut self) {
        self.all.clear();
        self.last_error.clear();
    }

    /// Drops previous replicas, except a complete one while the current replica is incomplete.
    fn remove_useless(&mut self) {
        let Some(last) = self.current().cloned() else { return };
        self.all.retain(|it| it.host == last.host || (it.at.is_some() && last.at.is_none()));
    }
}

impl Replica {
    pub(crate) fn usage(&self) -> ResourceUsage {
        ResourceUsage {
            disk: self.disk,
            desired_set_bytes: DESIRED_ENTRY_BYTES,
            ..ResourceUsage::default()
        }
    }
}

impl Vm {
    /// The role of `host` in replicating this VM's disks, if any.
    pub(crate) fn desired_replica(&self, host: HostId) -> Option<DesiredReplica> {
        let replicas = &self.replicas.0;
        let side = if self.host == Some(host) {
            let to = replicas.current()?;
            ReplicationSide::Sender { to: to.host, address: to.address }
        } else {
            replicas.on(host)?;
            let is_current = replicas.current().is_some_and(|replica| replica.host == host);
            ReplicationSide::Receiver { from: self.host.filter(|_| is_current) }
        };
        Some(DesiredReplica { vm: self.id, side })
    }

    /// Whether this replicated VM has its only disks on the `lost` host, and no operator has
    /// accepted their loss.
    pub(crate) fn is_only_on(&self, lost: &Host) -> bool {
        self.spec.replicate.is_some() && self.replicas.0.complete().is_none() && !lost.given_up
    }

    /// Whether a replica report from `host` differs from the state.
    pub(crate) fn is_replica_update(&self, host: HostId, report: &ReplicaStatus) -> bool {
        match report {
            ReplicaStatus::Receiver(at) => {
                self.replicas.0.on(host).is_some_and(|known| known.at != *at)
            }
            ReplicaStatus::Sender(last_error) => {
                self.host == Some(host)
                    && self.replicas.0.current().is_some()
                    && self.replicas.0.last_error != *last_error
            }
        }
    }
}

impl State {
    /// Explains why the replica of `vm` is missing or stale. `None` if replication is healthy.
    pub fn why_no_newer_replica(&self, vm: &Vm) -> Option<String> {
        let replicas = &vm.replicas.0;
        let name = |id: HostId| self.host(id).map_or("?", |host| host.name.as_str());
        let own = vm.host.and_then(|host| self.host(host));
        let is_lost = |host: &&Host| host.connectivity != Connectivity::Connected;
        let Some(current) = replicas.current() else {
            return Some(match own {
                None => "the VM has no host yet".to_owned(),
                Some(_) if scheduler::choose_replica(self, vm).is_some() => {
                    "a replica host is being chosen".to_owned()
                }
                Some(_) => {
                    format!("no host can store a replica: {}", scheduler::why_no_replica(self, vm))
                }
            });
        };
        match (own.filter(is_lost), replicas.complete()) {
            (Some(host), None) => Some(format!(
                "host {} is {} and has the only copy of the VM's disks; `novacron host \
                 confirm-down {} --all` restarts the VM with fresh disks",
                host.name, host.connectivity, host.name
            )),
            _ if !replicas.last_error.is_empty() => Some(replicas.last_error.clone()),
            (_, None) => Some("the initial transfer is in progress".to_owned()),
            (_, Some(complete)) if complete.host != current.host => Some(format!(
                "the initial transfer to the new replica host {} is in progress",
                name(current.host)
            )),
            _ => None,
        }
    }
}

impl ReplicaPlacer {
    /// Chooses hosts for missing replicas and for replicas on long-unavailable hosts. Reserves the
    /// chosen space in `plan`.
    pub(crate) fn placements(&mut self, now: Duration, plan: &mut State) -> Vec<Command> {
        if !self.is_scan_due(now) {
            return Vec::new();
        }
        self.next_scan = now + SCAN_INTERVAL;
        let unfit =
            |host: &&Host| host.connectivity != Connectivity::Connected || host.cordon.is_some();
        let since = plan.hosts().filter(unfit);
        self.since =
            since.map(|host| (host.id, self.since.get(&host.id).copied().unwrap_or(now))).collect();
        let (before, after): (Vec<&Vm>, Vec<&Vm>) = plan
            .replicated()
            .filter(|vm| self.is_due(now, plan, vm))
            .partition(|vm| Some(vm.id) <= self.tried);
        // Bound the attempts, because a failed search costs as much as a successful one.
        let due: Vec<Vm> = after.into_iter().chain(before).take(PER_ROUND).cloned().collect();
        self.tried = due.last().map(|vm| vm.id);
        let place = |vm: Vm| {
            let host = scheduler::choose_replica(plan, &vm)?;
            plan.assume_replica(&vm, host);
            Some(Command::PlaceReplica { vm: vm.id, host })
        };
        due.into_iter().filter_map(place).collect()
    }

    /// Whether the next scan of all replicated VMs is due.
    pub(crate) fn is_scan_due(&self, now: Duration) -> bool {
        now >= self.next_scan
    }

    fn is_due(&self, now: Duration, state: &State, vm: &Vm) -> bool {
        let is_known = vm.host.and_then(|host| state.host(host)).is_some_and(|it| !it.needs_resync);
        if !is_known || vm.migration.is_some() || vm.target == TargetState::Absent {
            return false;
        }
        let Some(replica) = vm.replicas.0.current() else { return true };
        let Some(host) = state.host(replica.host) else { return true };
        let is_off = host.connectivity == Connectivity::Down;
        let is_late = self.since.get(&host.id).is_some_and(|since| now >= *since + GRACE_PERIOD);
        let address = host.inventory.as_ref().and_then(|inventory| inventory.address);
        let has_moved = address.is_some_and(|address| address != replica.address);
        is_off || is_late || has_moved || replica.disk < vm.usage().disk
    }
}

/// Formats a timestamp for users, to the minute.
pub(crate) fn format_minute(at: Timestamp) -> String {
    const TO_THE_MINUTE: usize = "2026-01-01T00:00".len();
    let text = UtcTime(at).to_string();
    format!("{} UTC", text[..TO_THE_MINUTE].replace('T', " "))
}
