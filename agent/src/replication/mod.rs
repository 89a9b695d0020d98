//! Replication of VM disks to another host, for failover.
//!
//! The [`Replicator`] on the VM's host takes a point-in-time copy. For each file it fetches the
//! signature of the previous replica and sends a delta. The [`ReplicaStore`] on the replica host
//! writes the new files next to the old ones and commits them by replacing a manifest.
//!
//! The desired sets name the two hosts. On failover, the replica's files are renamed into the VM's
//! directory exactly once.

mod delta;
mod sender;
mod store;

use novacron_protocol::storage::replica::{
    DesiredReplica, ObservedReplica, ReplicaStatus, ReplicationSide,
};

pub(crate) use sender::{ReplicationErrors, ReplicationJob, ReplicationJobs, Replicator};
pub(crate) use store::{ReplicaStore, ReplicaTimes};

/// Returns the status of each replica in the desired set. Replicas on unmounted storage are
/// omitted, because they may be intact.
pub(crate) fn observed(
    desired: &[DesiredReplica],
    stored: &ReplicaTimes,
    last_errors: &ReplicationErrors,
) -> Vec<ObservedReplica> {
    let observed = desired.iter().filter_map(|replica| {
        let status = match replica.side {
            ReplicationSide::Sender { .. } => {
                ReplicaStatus::Sender(last_errors.get(&replica.vm).cloned().unwrap_or_default())
            }
            ReplicationSide::Receiver { .. } => ReplicaStatus::Receiver(*stored.get(&replica.vm)?),
        };
        Some(ObservedReplica { vm: replica.vm, status })
    });
    observed.collect()
}
