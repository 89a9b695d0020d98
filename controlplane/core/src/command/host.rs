//! Commands on hosts.

use std::collections::BTreeMap;

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::network::DesiredNetwork;
use novacron_protocol::power::PowerAction;
use novacron_protocol::scheduling::cloud::SecretRef;
use novacron_protocol::storage::pool::DesiredPool;
use novacron_protocol::storage::replica::{DesiredReplica, ObservedReplica, ReplicationSide};
use novacron_protocol::version::Version;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::{DesiredVm, ObservedVm};
use novacron_protocol::{
    ByteCount, Generation, HostId, Name, ObjectId, OperationId, VmId, VolumeId,
};
use serde::{Deserialize, Serialize};

use crate::resources::host::HostBmc;
use crate::store::Spec as _;

/// A command on a host, or a report from its agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "a command lives only until it is applied")]
pub enum HostCommand {
    /// Records the inventory that an agent reported.
    SetInventory { host: HostId, inventory: HostInventory },
    /// Records changes in the agents' connectivity to the leader.
    SetConnectivity { hosts: Vec<(HostId, Connectivity)> },
    /// Excludes a host from placement.
    Cordon { host: HostId, reason: String },
    /// Makes a host available for placement again, and cancels its drain.
    Uncordon { host: HostId },
    /// Cordons a host and migrates its VMs away, at most `parallel` at a time.
    Drain { host: HostId, reason: String, parallel: u32, operation: OperationId },
    /// Ends a host drain if all VMs have left the host or the remaining ones cannot migrate.
    EndDrain { host: HostId },
    /// Records the VM state changes that an agent reported. `generation` is the version of the
    /// desired state that the agent has on disk.
    Observe { host: HostId, generation: Generation, vms: Vec<ObservedVm> },
    /// Records the disk replica status changes that an agent reported.
    ObserveReplicas { host: HostId, replicas: Vec<ObservedReplica> },
    /// Reassigns the VMs of a failed host. `moves` gives each VM's new host, or `None` for a VM
    /// that is being deleted.
    ///
    /// `generation` is the version of the host's desired state when the failover was planned. If
    /// that version has changed, the plan is outdated and no VM moves.
    FailOver { host: HostId, generation: Generation, moves: Vec<(VmId, Option<HostId>)> },
    /// Records an operator's confirmation that a host is off, which allows immediate failover.
    ConfirmDown { host: HostId, vms: FailoverScope },
    /// Removes a permanently lost host, even if it has VMs or volumes.
    RemoveLost { host: HostId },
    /// Re-registers a host that joined after the restored backup was taken.
    /// `site` is the one in the host's desired state.
    Adopt {
        host: HostId,
        inventory: Box<HostInventory>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        site: Option<Name>,
    },
    /// After a restore, imports VMs from the desired state that a host's agent has on disk.
    ResyncVms { host: HostId, held: Vec<(DesiredVm, VmState)> },
    /// After a control-plane restore, records which VMs have a disk replica on `host`. `senders`
    /// gives the hosts from which `host` last accepted updates.
    ResyncReplicas {
        host: HostId,
        vms: Vec<VmId>,
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        senders: BTreeMap<VmId, HostId>,
    },
    /// Finishes importing a host's VMs after the control plane was restored from a backup. `vms`
    /// lists all VMs in the desired state saved on that host, and `generation` is the version of
    /// that state.
    FinishResync { host: HostId, generation: Generation, vms: Vec<VmId> },
    /// Adds an audit event for a request to create, grow or delete a volume. For a deletion,
    /// `deleted` is the volume's id, and VMs can no longer attach the volume. Otherwise,
    /// `reserved` is its id and new size, which are charged to the project's quota.
    RecordVolume {
        host: HostId,
        description: String,
        deleted: Option<VolumeId>,
        reserved: Option<(VolumeId, ByteCount)>,
    },
    /// Records that a host replaced its expired certificate.
    RecordReenrolment { host: HostId },
    /// After a restore, imports the pools in a host's desired state. Their keys are encrypted.
    ResyncPools { host: HostId, held: Vec<DesiredPool> },
    /// Chooses the secret that a cloud host's agent receives, or withdraws it.
    SetCredentials { host: HostId, secret: Option<SecretRef> },
    /// Lets the VMs of a reinstalled or new machine take the disks that it lacks from their newest copies.
    Replace { host: HostId },
    /// Renames a host. Its agent and certificate know it by its id.
    Rename { host: HostId, name: Name },
    /// Like `Drain`, but a VM that fits nowhere in the host's site may go to another site.
    DrainAcrossSites { host: HostId, reason: String, parallel: u32, operation: OperationId },
    /// Sets or removes a host's BMC.
    SetBmc { host: HostId, bmc: Option<Box<HostBmc>> },
    /// Admits and records a request to a host's BMC, before it is sent. Without `force`, it must not
    /// cut the power of a host that is up and has VMs.
    RequestPower { host: HostId, action: PowerAction, force: bool },
    /// Revokes all certificates of a host until it rejoins.
    Revoke { host: HostId },
    /// After a restore, encrypts the overlays that `host` knows as encrypted. `ports` gives the UDP
    /// port of WireGuard for each of them.
    ResyncOverlays { host: HostId, ports: BTreeMap<ObjectId, u16> },
}

impl HostCommand {
    /// Builds [`Self::ResyncReplicas`] from the desired state that the agent of `host` has on disk.
    pub fn resync_replicas(host: HostId, held: &[DesiredReplica]) -> Self {
        let (mut vms, mut senders) = (Vec::new(), BTreeMap::new());
        for replica in held {
            match replica.side {
                ReplicationSide::Sender { .. } | ReplicationSide::PeerSender { .. } => continue,
                ReplicationSide::Receiver { from } => {
                    senders.extend(from.map(|from| (replica.vm, from)));
                }
                ReplicationSide::Retain(_) | ReplicationSide::PeerReceiver { .. } => {}
            }
            vms.push(replica.vm);
        }
        Self::ResyncReplicas { host, vms, senders }
    }

    /// Builds [`Self::ResyncOverlays`] from the desired state that the agent of `host` has on disk.
    /// Returns `None` if it has no encrypted overlay.
    pub fn resync_overlays(host: HostId, held: &[DesiredNetwork]) -> Option<Self> {
        let ports = held.iter().filter_map(|it| Some((it.id, it.tunnel.as_ref()?.port)));
        let ports = BTreeMap::from_iter(ports);
        (!ports.is_empty()).then_some(Self::ResyncOverlays { host, ports })
    }

    pub(super) fn version(&self) -> Version {
        match self {
            Self::ResyncVms { held, .. } => {
                held.iter().map(|(vm, _)| vm.spec.version()).fold(Version::FIRST, Version::max)
            }
            Self::SetCredentials { .. }
            | Self::DrainAcrossSites { .. }
            | Self::SetBmc { .. }
            | Self::RequestPower { .. } => Version::FEDERATION,
            Self::SetInventory { .. }
            | Self::SetConnectivity { .. }
            | Self::Cordon { .. }
            | Self::Uncordon { .. }
            | Self::Drain { .. }
            | Self::EndDrain { .. }
            | Self::Observe { .. }
            | Self::ObserveReplicas { .. }
            | Self::FailOver { .. }
            | Self::ConfirmDown { .. }
            | Self::RemoveLost { .. }
            | Self::Replace { .. }
            | Self::Rename { .. }
            | Self::Revoke { .. }
            | Self::Adopt { .. }
            | Self::ResyncOverlays { .. }
            | Self::ResyncPools { .. }
            | Self::ResyncReplicas { .. }
            | Self::FinishResync { .. }
            | Self::RecordReenrolment { .. }
            | Self::RecordVolume { .. } => Version::FIRST,
        }
    }
}

/// Selects which VMs fail over when an operator confirms that their host is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailoverScope {
    /// Fail over only VMs with an `ha` policy.
    Protected,
    /// Fail over all VMs, even those that have no replica and so lose their disk contents.
    All,
}
