//! Replicas of a VM's disks on other hosts, from which the VM can restart after a failover.
//!
//! A replica is called complete once its initial sync has finished. A VM normally has one replica.
//! While replication moves to another host, there are two, and only the new one receives updates.
//! The old one is dropped as soon as the new one is complete. A VM therefore has at most one
//! complete replica.
//!
//! If a VM has a complete replica, it can fail over only to the host that stores that replica.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use novacron_protocol::host::Connectivity;
use novacron_protocol::storage::replica::{
    DesiredReplica, ReplicaGap, ReplicaStatus, ReplicatedDisks, ReplicationSide,
};
use novacron_protocol::{ByteCount, HostId, Name, Timestamp, UtcTime};
use serde::{Deserialize, Serialize};

use super::Vm;
use crate::resources::host::{Host, ResourceUsage};

/// The disk replicas of one VM.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaSet {
    /// The VM's disk replicas, each on a different host. Changes to the VM's disks are sent only to
    /// the last replica in the list.
    all: Vec<Replica>,
    /// Error of the last replication attempt, as reported by the VM's host. Empty after success.
    pub last_error: String,
    /// Whether that error came as [`ReplicaStatus::Ahead`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_ahead: bool,
    /// Whether the VM has failed and has not run since. Its host may then have lost the disks, even
    /// if it now reports the VM as stopped or deleted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub source_failed: bool,
    /// After a control-plane restore, a host that has sent a replica but is not the VM's host on
    /// record. Unless it reports the VM, the replica may be newer than the VM's disks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unconfirmed_sender: Option<HostId>,
}

/// A replica of a VM's disks on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub host: HostId,
    /// Address of the replica host's agent.
    pub address: SocketAddr,
    /// The replica holds the VM's disk contents as of this time. `None` until the initial sync
    /// completes.
    pub at: Option<Timestamp>,
    /// The disks that the replica is a copy of. Release 0.2.0 did not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disks: Option<Box<ReplicatedDisks>>,
    /// Disk space reserved for the replica outside of named storage pools.
    pub disk: ByteCount,
    /// Disk space reserved for the replica by storage pool.
    pub pools: BTreeMap<Name, ByteCount>,
}

/// Number of bytes that one disk replica's entry occupies in the message that tells a host which
/// VMs and replicas it should have.
const DESIRED_ENTRY_BYTES: ByteCount = ByteCount(64);

impl ReplicaSet {
    /// Returns the replica to which the VM's host currently sends disk updates.
    pub fn current(&self) -> Option<&Replica> {
        self.all.last()
    }

    /// Returns the disk replica that has finished its initial sync, if any. The VM starts from it
    /// after a failover.
    pub fn complete(&self) -> Option<&Replica> {
        self.all.iter().find(|replica| replica.at.is_some())
    }

    pub fn on(&self, host: HostId) -> Option<&Replica> {
        self.all.iter().find(|replica| replica.host == host)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Replica> {
        self.all.iter()
    }

    /// Makes `replica` the destination of the VM's future disk updates.
    pub(crate) fn direct_to(&mut self, mut replica: Replica) {
        let known = self.all.iter().position(|known| known.host == replica.host);
        (replica.at, replica.disks) =
            known.map(|at| self.all.remove(at)).map_or((None, None), |it| (it.at, it.disks));
        self.all.push(replica);
        self.last_error.clear();
        self.remove_useless();
    }

    /// Records the sync time that `host` reports for its disk replica, and drops replicas that are
    /// no longer needed.
    pub(crate) fn handle_stored(
        &mut self,
        host: HostId,
        at: Option<Timestamp>,
        disks: Option<&ReplicatedDisks>,
    ) {
        if let Some(replica) = self.all.iter_mut().find(|replica| replica.host == host) {
            (replica.at, replica.disks) = (at, disks.cloned().map(Box::new));
        }
        // Once the newest disk replica has finished its initial sync, drop all older replicas.
        // Until then, a failover may need an older replica, so keep it unless its host reports that
        // it is not fully synced.
        let is_useless = |it: &Replica, last: &Replica| {
            it.host != last.host && (last.at.is_some() || (it.host == host && at.is_none()))
        };
        if let Some(last) = self.current().cloned() {
            self.all.retain(|it| !is_useless(it, &last));
        }
    }

    /// Adds a disk replica that a host reported after a control-plane restore. Its sync time is not
    /// known yet.
    pub(crate) fn resync(&mut self, replica: Replica) {
        self.all.push(replica);
    }

    /// Gives up the space of the current replica, while a migration counts it for the VM. The replica
    /// is placed again afterwards.
    pub(crate) fn release_space(&mut self) {
        if let Some(current) = self.all.last_mut() {
            (current.disk, current.pools) = Default::default();
        }
    }

    pub(crate) fn remove(&mut self, host: HostId) {
        self.all.retain(|replica| replica.host != host);
        self.is_ahead &= self.complete().is_some();
    }

    pub(crate) fn remove_all(&mut self) {
        self.all.clear();
        (self.unconfirmed_sender, self.is_ahead) = (None, false);
        self.last_error.clear();
    }

    /// Drops all disk replicas except the newest. While the newest is still in its initial sync,
    /// also keeps an older, fully synced replica.
    fn remove_useless(&mut self) {
        let Some(last) = self.current().cloned() else { return };
        self.all.retain(|it| it.host == last.host || (it.at.is_some() && last.at.is_none()));
    }
}

impl Replica {
    /// Creates a replica that is not synced yet and reserves the disk space in `usage`.
    pub(crate) fn new(host: HostId, address: SocketAddr, usage: ResourceUsage) -> Self {
        Self { host, address, at: None, disks: None, disk: usage.disk, pools: usage.pools }
    }

    /// Whether the reserved space still suffices for the disks of `vm`.
    pub(crate) fn has_room_for(&self, vm: &Vm) -> bool {
        vm.disk_usage().minus(&self.usage()) == ResourceUsage::default()
    }

    pub(crate) fn usage(&self) -> ResourceUsage {
        ResourceUsage {
            disk: self.disk,
            pools: self.pools.clone(),
            desired_set_bytes: DESIRED_ENTRY_BYTES,
            ..ResourceUsage::default()
        }
    }
}

impl Vm {
    /// Builds the instruction for `host` to send or receive this VM's replicated disk data. Returns
    /// `None` if the host does neither.
    pub(crate) fn desired_replica(&self, host: HostId) -> Option<DesiredReplica> {
        let replicas = &self.status.replicas;
        let side = if self.status.host == Some(host) {
            let to = replicas.current()?;
            ReplicationSide::Sender { to: to.host, address: to.address }
        } else {
            replicas.on(host)?;
            let is_current = replicas.current().is_some_and(|replica| replica.host == host);
            ReplicationSide::Receiver { from: self.status.host.filter(|_| is_current) }
        };
        Some(DesiredReplica { vm: self.meta.id, side })
    }

    /// Whether the VM must not fail over, because the failed host `lost` has the only copy of its
    /// disks.
    ///
    /// Returns true if the VM uses disk replication but has no complete replica of its current
    /// disks, unless an operator has accepted the loss of that host's data. Only the site knows whether
    /// a synchronous replica has every write, so the control plane never uses one by itself.
    pub(crate) fn is_only_on(&self, lost: &Host) -> bool {
        let is_unconfirmed = lost.status.connectivity != Connectivity::Down;
        let may_be_stale = self.is_out_of_sync() || (self.spec.is_synchronous() && is_unconfirmed);
        let is_lacking = self.status.replicas.complete().is_none() || self.replica_gap().is_some();
        self.spec.replicate.is_some() && (is_lacking || may_be_stale) && !lost.status.given_up
    }

    /// Whether the VM's host has reported that the synchronous replica lacks writes.
    pub(crate) fn is_out_of_sync(&self) -> bool {
        self.spec.is_synchronous()
            && !self.status.replicas.last_error.is_empty()
            && self.replica_ahead().is_none()
    }

    /// Returns the synchronous replica if it has writes that the VM's own disks lack.
    pub(crate) fn replica_ahead(&self) -> Option<&Replica> {
        self.status.replicas.complete().filter(|_| self.status.replicas.is_ahead)
    }

    /// Whether `host` has or is getting the VM's synchronous replica.
    pub(crate) fn is_synchronous_with(&self, host: HostId) -> bool {
        self.spec.is_synchronous()
            && self.status.replicas.current().is_some_and(|it| it.host == host)
    }

    /// Returns what keeps the VM from failing over to its complete replica, if it has one.
    pub(crate) fn replica_gap(&self) -> Option<ReplicaGap> {
        let status = &self.status;
        let disks = status.replicas.complete()?.disks.as_ref()?;
        disks.gap_to(&self.spec.replicated_disks(&status.disk_ids, status.rollbacks))
    }

    /// Whether the disk replica status reported by `host` differs from the recorded status.
    pub(crate) fn is_replica_update(&self, host: HostId, report: &ReplicaStatus) -> bool {
        match report {
            ReplicaStatus::Receiver(at) => {
                self.status.replicas.on(host).is_some_and(|known| known.at != *at)
            }
            ReplicaStatus::Stored { at, disks } => {
                let known = self.status.replicas.on(host);
                known.is_some_and(|it| it.at != Some(*at) || it.disks.as_deref() != Some(disks))
            }
            ReplicaStatus::Synced(_) => false,
            ReplicaStatus::Sender(error) | ReplicaStatus::Ahead(error) => {
                let (known, is_ahead) =
                    (&self.status.replicas, matches!(report, ReplicaStatus::Ahead(_)));
                self.status.host == Some(host)
                    && known.current().is_some()
                    && (&known.last_error, known.is_ahead) != (error, is_ahead)
            }
        }
    }
}

/// Formats a timestamp for users, to the minute.
pub(crate) fn format_minute(at: Timestamp) -> String {
    const TO_THE_MINUTE: usize = "2026-01-01T00:00".len();
    let text = UtcTime(at).to_string();
    format!("{} UTC", text[..TO_THE_MINUTE].replace('T', " "))
}
