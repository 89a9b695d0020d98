//! Replication of VM disks to another host, for failover.
//!
//! The control plane chooses the host that stores a VM's disk replica. On the VM's own host, the
//! [`Replicator`] reads the clusters that changed since the replica was taken, and sends them as a
//! patch. Without a dirty bitmap it copies the disks, fetches the block hashes of the replica and
//! sends only the differences.
//!
//! On the receiving host, the [`ReplicaStore`] writes the new files next to the old ones. It
//! commits them by replacing the manifest, a file that lists the replica's current files.
//!
//! On failover, those files are moved into the VM's directory and become its disks. This happens
//! exactly once.
//!
//! For a synchronous replica, DRBD sends the disks. The [`SyncReplicator`] connects it, and commits the
//! firmware state in the same way.

mod delta;
mod sender;
mod store;
mod sync;

use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaStatus, ReplicationSide,
};

pub(crate) use sender::{ReplicationJob, ReplicationJobs, Replicator, SenderStatuses};
pub(crate) use store::{ReplicaSource, ReplicaStore, ReplicaTimes, StoredReplica};
pub(crate) use sync::{CoreCall, ReplicaPin, SyncReplicator};

/// Returns the status of each disk replica that this host must send or store. A replica on
/// unmounted storage may still be intact, so it is left out instead of being reported as missing.
pub(crate) fn observed(
    desired: &[DesiredReplica],
    stored: &ReplicaTimes,
    sent: &SenderStatuses,
) -> Vec<ObservedReplica> {
    let observed = desired.iter().filter_map(|replica| {
        let status = match replica.side {
            ReplicationSide::Sender { .. } | ReplicationSide::PeerSender { .. } => {
                sent.get(&replica.vm).cloned().unwrap_or(ReplicaStatus::Sender(String::new()))
            }
            ReplicationSide::Receiver { .. } => match stored.get(&replica.vm)?.clone() {
                Some(StoredReplica { at, disks: Some(disks) }) => {
                    ReplicaStatus::Stored { at, disks }
                }
                other => ReplicaStatus::Receiver(other.map(|it| it.at)),
            },
            ReplicationSide::PeerReceiver { .. } | ReplicationSide::Retain(_) => {
                ReplicaStatus::Receiver(stored.get(&replica.vm)?.as_ref().map(|it| it.at))
            }
        };
        Some(ObservedReplica { vm: replica.vm, status })
    });
    observed.collect()
}
