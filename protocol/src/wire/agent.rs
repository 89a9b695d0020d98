//! Messages between an agent and the members after the handshake.

use std::time::Duration;

use bincode::{Decode, Encode};

use super::desired::ObservedVm;
use super::signed::SignedDesiredSet;
use crate::encoding::codec::{self, CodecError};
use crate::encoding::tagged;
use crate::host::{HostInventory, HostNetworks, HostSummary, HypervisorHealth};
use crate::limits::{
    CAP_MIN, COMMAND_BYTES_MAX, CPUS_PER_HOST_MAX, DEVICE_PATH_LEN_MAX, DEVICES_PER_HOST_MAX,
    DISK_REMOVALS_MAX, DISKS_MAX, DRIVE_FAULT_LEN_MAX, FRAME_BYTES_MAX, MACHINE_ALIASES_MAX,
    MANAGED_NETWORKS_MAX, NAMED_DEVICES_PER_HOST_MAX, NETWORK_ERROR_LEN_MAX, NETWORKS_PER_HOST_MAX,
    NUMA_NODES_PER_HOST_MAX, OBSERVED_LINKS_MAX, PCI_FUNCTIONS_MAX, PLATFORM_NAMES_MAX,
    POOL_MESSAGE_LEN_MAX, POOLS_MAX, POOLS_PER_HOST_MAX, REPLICA_ERROR_LEN_MAX,
    REPLICAS_PER_HOST_MAX, RESTORE_ERROR_LEN_MAX, SHORT_REASON_LEN_MAX, TEXT_LEN_MAX,
    TRASH_LISTING_BYTES_MAX, USB_PER_HOST_MAX, VM_ADDRESSES_MAX, VMS_PER_HOST_MAX,
    VOLUMES_PER_HOST_MAX,
};
use crate::migration::MigrationOutcome;
use crate::network::{NetworkHealth, NetworkReport};
use crate::scheduling::cloud::{CloudOffer, OFFER_ENTRIES_MAX};
use crate::scheduling::dedicated::DedicatedInventory;
use crate::site::register::{Proposal, Register};
use crate::site::transfer::{HOST_TRANSFERS_MAX, TransferOrder, TransferReport};
use crate::storage::replica::{ObservedReplica, ReplicaStatus};
use crate::vm::{GuestHealth, LocalOverride};
use crate::wire::join::MemberAddress;
use crate::wire::site::{EventNumber, SiteReport};
use crate::wire::site_link::{LinkDemand, LinkGrant};
use crate::wire::telemetry::trace::VmTrace;
use crate::{Bitrate, Generation, HostId, MemberId, Millis, Term, VmId};

/// A message from an agent to a member.
#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub enum FromAgent {
    /// The agent's periodic heartbeat, sent to the leader in traffic class `lease`.
    Heartbeat(Heartbeat),
    /// The host's inventory, sent to each new leader and on every change, in traffic class
    /// `command`.
    Inventory(Box<HostInventory>),
    /// The observed state of the host's VMs, sent to each new leader and on every change, in
    /// traffic class `command`.
    Report(HostReport),
    /// Asks the member to limit the rate at which it sends to this agent. The limit applies to the
    /// current session.
    RateMax(Option<Bitrate>),
    /// Status of each disk replica that the host sends or stores, sorted by VM id. Sent after a
    /// [`Self::Report`], in traffic class `command`.
    Replicas(Vec<ObservedReplica>),
    /// Asks the leader for a share of the site's bandwidth cap, in traffic class `command`.
    LinkDemand(LinkDemand),
    /// Asks for the control plane's vote as a witness, in traffic class `lease`.
    Propose(Box<Proposal>),
    /// Tells the leader of the host's transfers on its uplink, in traffic class `command`.
    Transfers(Vec<TransferReport>),
}

/// Error decoding or validating an agent's message.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FromAgentError {
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("message lists {count} {items}; the limit is {max}")]
    TooMany { items: &'static str, count: usize, max: usize },
    #[error("the agent's report is not sorted by VM id or lists a VM twice")]
    Unsorted,
    #[error("bandwidth cap {0} is below the minimum of {CAP_MIN}")]
    RateTooLow(Bitrate),
    #[error("text field has {0} bytes; the limit is {TEXT_LEN_MAX}")]
    TextTooLong(usize),
    #[error("a lease record or the report on the site is invalid")]
    Site,
}

impl FromAgent {
    /// Decodes and validates a frame. The result is safe to store in the replicated state.
    ///
    /// # Errors
    /// If the frame is malformed, a list is unsorted, or a field exceeds its limit.
    pub fn from_frame(bytes: &[u8]) -> Result<Self, FromAgentError> {
        let message: Self = codec::decode(bytes, FRAME_BYTES_MAX)?;
        match &message {
            Self::Heartbeat(_) | Self::LinkDemand(_) => {}
            Self::Transfers(all) => check_count("transfers", all.len(), HOST_TRANSFERS_MAX)?,
            Self::Inventory(inventory) => check_inventory(inventory)?,
            Self::Propose(proposal) if proposal.is_valid() => {}
            Self::Propose(_) => return Err(FromAgentError::Site),
            Self::Report(report) if !report.site.is_valid() => return Err(FromAgentError::Site),
            Self::Report(report) => report.check()?,
            Self::Replicas(replicas) => check_replicas(replicas)?,
            Self::RateMax(rate) => {
                if let Some(rate) = rate.filter(|rate| *rate < CAP_MIN) {
                    return Err(FromAgentError::RateTooLow(rate));
                }
            }
        }
        Ok(message)
    }
}

impl HostReport {
    fn check(&self) -> Result<(), FromAgentError> {
        check_count("VMs", self.vms.len().max(self.overrides.len()), VMS_PER_HOST_MAX)?;
        let is_sorted = self.overrides.is_sorted_by(|a, b| a.0 < b.0);
        if !is_sorted || !self.vms.is_sorted_by(|a, b| a.id < b.id) {
            return Err(FromAgentError::Unsorted);
        }
        self.vms.iter().try_for_each(|vm| {
            check_text(&vm.reason)?;
            check_text(&vm.action_failure)?;
            let import = vm.import.iter().flat_map(|it| [&it.error, &it.warning]);
            import.flatten().try_for_each(|text| check_text(text))?;
            let restore_error = vm.restore.as_ref().and_then(|restore| restore.error.as_ref());
            check_count(
                "error bytes",
                restore_error.map_or(0, String::len),
                RESTORE_ERROR_LEN_MAX,
            )?;
            let health = match &vm.health {
                Some(GuestHealth::Unhealthy { reason }) => Some(reason.as_str()),
                _ => None,
            };
            let download = vm.next_image.as_ref().and_then(|it| it.error.as_deref());
            let rebuild = vm.rebuild.as_ref().and_then(|it| it.phase.failure());
            for reason in [health, download, rebuild].into_iter().flatten() {
                check_count("reason bytes", reason.len(), SHORT_REASON_LEN_MAX)?;
            }
            check_count("addresses", vm.addresses.len(), VM_ADDRESSES_MAX)?;
            check_count("missing disks", vm.missing_disks.len(), DISKS_MAX + 2)?;
            match &vm.migration_outcome {
                Some(MigrationOutcome::Aborted { reason, .. }) => check_text(reason),
                Some(MigrationOutcome::Completed { .. }) | None => Ok(()),
            }
        })
    }
}

/// Returns the bytes that the encoded trash may take, so that `inventory` fits into a Raft entry.
pub fn trash_room(inventory: &HostInventory) -> usize {
    let rest = tagged::encoded_len(&HostInventory { trash: Vec::new(), ..inventory.clone() });
    COMMAND_BYTES_MAX.saturating_sub(rest + TEXT_LEN_MAX).min(TRASH_LISTING_BYTES_MAX)
}

/// Checks that an inventory is small enough for a Raft entry.
pub(super) fn check_inventory(inventory: &HostInventory) -> Result<(), FromAgentError> {
    check_text(&inventory.agent_version)?;
    check_text(&inventory.hypervisor)?;
    check_text(&inventory.cpu.architecture)?;
    if let Some(system) = &inventory.system {
        check_text(&system.release)?;
        check_text(&system.kernel)?;
    }
    check_count("volumes", inventory.volumes.len(), VOLUMES_PER_HOST_MAX)?;
    if !inventory.trash.is_empty() {
        check_count(
            "bytes of trash",
            tagged::encoded_len(&inventory.trash),
            trash_room(inventory),
        )?;
    }
    check_count("pools", inventory.pools.len().max(inventory.pool_reports.len()), POOLS_MAX)?;
    for report in &inventory.pool_reports {
        check_count("error bytes", report.message.len(), POOL_MESSAGE_LEN_MAX)?;
        check_count("removed VMs", report.removed.len(), DISK_REMOVALS_MAX)?;
    }
    for text in inventory.drive_faults.values() {
        check_count("bytes of a drive fault", text.len(), DRIVE_FAULT_LEN_MAX)?;
    }
    let networks = inventory.networks.as_ref().map_or(0, HostNetworks::count);
    check_count("networks", networks, NETWORKS_PER_HOST_MAX)?;
    inventory.managed_networks.as_deref().map_or(Ok(()), check_managed_networks)?;
    check_dedicated(&inventory.dedicated)?;
    check_count("USB devices", inventory.devices.usb.len(), USB_PER_HOST_MAX)?;
    check_count("missing devices", inventory.devices.missing.len(), NAMED_DEVICES_PER_HOST_MAX)?;
    for path in &inventory.devices.missing {
        check_count("bytes of a device's path", path.len(), DEVICE_PATH_LEN_MAX)?;
    }
    let offered = inventory.cloud.as_deref().map_or(0, CloudOffer::longest_list);
    check_count("entries of a cloud offer", offered, OFFER_ENTRIES_MAX)?;
    let error = inventory.cloud.as_ref().and_then(|offer| offer.error.as_ref());
    check_count("error bytes", error.map_or(0, String::len), TEXT_LEN_MAX)?;
    let Some(platform) = &inventory.platform else { return Ok(()) };
    check_count("CPU models", platform.cpu_models.len(), PLATFORM_NAMES_MAX)?;
    check_count("machine types", platform.machines.len(), PLATFORM_NAMES_MAX)?;
    check_count("deprecated machines", platform.deprecated_machines.len(), PLATFORM_NAMES_MAX)?;
    check_count("machine aliases", platform.machine_aliases.len(), MACHINE_ALIASES_MAX)
}

fn check_managed_networks(report: &NetworkReport) -> Result<(), FromAgentError> {
    check_count("managed networks", report.networks.len(), MANAGED_NETWORKS_MAX)?;
    if let Some(interfaces) = &report.interfaces {
        check_count("interfaces", interfaces.links.len(), OBSERVED_LINKS_MAX)?;
        check_count(
            "bytes about interfaces",
            crate::encoding::tagged::encoded_len(interfaces),
            32 << 10,
        )?;
    }
    report.networks.values().try_for_each(|health| match health {
        NetworkHealth::Ready => Ok(()),
        NetworkHealth::Failed(it) | NetworkHealth::ForwardFailed(it) => {
            check_count("error bytes", it.len(), NETWORK_ERROR_LEN_MAX)
        }
    })
}

fn check_dedicated(inventory: &DedicatedInventory) -> Result<(), FromAgentError> {
    let DedicatedInventory { nodes, devices } = inventory;
    check_count("NUMA nodes", nodes.len(), NUMA_NODES_PER_HOST_MAX)?;
    let cores = nodes.iter().flat_map(|node| &node.cores).map(|core| core.count().max(1));
    let cpus = cores.chain(nodes.iter().map(|node| node.shared_cpus.count()));
    check_count("CPUs", cpus.map(|count| count as usize).sum(), CPUS_PER_HOST_MAX)?;
    check_count("device pools", devices.len(), POOLS_PER_HOST_MAX)?;
    let functions = devices.values().flatten().map(|device| device.functions.len().max(1));
    check_count("PCI functions", functions.clone().sum(), DEVICES_PER_HOST_MAX)?;
    check_count("functions of a device", functions.max().unwrap_or(0), PCI_FUNCTIONS_MAX)
}

fn check_replicas(replicas: &[ObservedReplica]) -> Result<(), FromAgentError> {
    check_count("replicas", replicas.len(), VMS_PER_HOST_MAX + REPLICAS_PER_HOST_MAX)?;
    if !replicas.is_sorted_by(|a, b| a.vm < b.vm) {
        return Err(FromAgentError::Unsorted);
    }
    for replica in replicas {
        if let ReplicaStatus::Stored { disks, .. } = &replica.status {
            check_count("disks", disks.hashes.len(), crate::limits::REPLICA_FILES_MAX)?;
        }
    }
    let long = replicas.iter().find_map(|replica| match &replica.status {
        ReplicaStatus::Sender(text) | ReplicaStatus::Ahead(text)
            if text.len() > REPLICA_ERROR_LEN_MAX =>
        {
            Some(text.len())
        }
        _ => None,
    });
    long.map_or(Ok(()), |len| Err(FromAgentError::TextTooLong(len)))
}

fn check_count(items: &'static str, count: usize, max: usize) -> Result<(), FromAgentError> {
    if count <= max { Ok(()) } else { Err(FromAgentError::TooMany { items, count, max }) }
}

fn check_text(text: &str) -> Result<(), FromAgentError> {
    if text.len() <= TEXT_LEN_MAX { Ok(()) } else { Err(FromAgentError::TextTooLong(text.len())) }
}

#[derive(Debug, Clone, Copy, PartialEq, Encode, Decode)]
pub struct Heartbeat {
    /// Time at which the heartbeat was sent, on the agent's monotonic clock. The leader echoes the
    /// value without interpreting it.
    pub sent: Millis,
    /// Version of the host's desired state that the agent has stored on disk.
    pub generation: Generation,
    pub hypervisor: HypervisorHealth,
    pub summary: HostSummary,
}

/// The observed state of all VMs assigned to a host.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HostReport {
    /// Version of the host's desired state that the agent has stored on disk and is applying.
    pub generation: Generation,
    /// Observed VMs, sorted by id.
    pub vms: Vec<ObservedVm>,
    /// VM target states that an operator has set directly on the host, sorted by VM id.
    pub overrides: Vec<(VmId, LocalOverride)>,
    pub site: SiteReport,
}

/// A message from a member to an agent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum ToAgent {
    /// The Raft term and leader as known to the sending member. Sent when the agent connects and on
    /// every change, in traffic class `command`.
    Leadership { term: Term, leader: Option<MemberId> },
    /// The members that the agent should connect to. Sent on connect and on change, in traffic
    /// class `command`.
    Members(Vec<MemberAddress>),
    /// The host's complete desired state, signed with the cluster CA's key. Sent by the leader, in
    /// traffic class `command`.
    Desired(SignedDesiredSet),
    /// The leader acknowledges the heartbeat that the agent sent at time `sent`, in traffic class
    /// `lease`. `stored` is the last of the host's events that the cluster has stored.
    Acknowledged { sent: Millis, stored: EventNumber },
    /// The host's VMs with a traced operation. If there are any, this precedes [`Self::Desired`] in
    /// the same traffic class.
    Traces(Vec<VmTrace>),
    /// How to pace reconnection. Sent on connect and on change, in traffic class `command`.
    Reconnect(ReconnectWindow),
    /// The host's share of its site's bandwidth cap, in traffic class `command`.
    LinkGrant(LinkGrant),
    /// Answers [`FromAgent::Propose`] with the control plane's copy of the register.
    Vote { installation: u64, register: Box<Register> },
    /// Asks the agent to have the site release the VMs of `host`, whose lease is revoked; see
    /// [`LeaseStatus::Released`](crate::site::register::LeaseStatus::Released).
    Release { host: HostId, generation: Generation },
    /// Answers [`FromAgent::Transfers`].
    TransferOrders(Vec<TransferOrder>),
}

/// Maximum interval between the heartbeats of a host in a small fleet.
pub const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// Interval between the heartbeats of a host in a metered site. Many NAT routers forget a UDP flow
/// after 30 s.
pub const METERED_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(25);

/// The period over which the hosts spread their attempts to reconnect to a member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct ReconnectWindow(pub Millis);

impl ReconnectWindow {
    /// Handshakes per second that leave a member most of a CPU for other work.
    const HOSTS_PER_SECOND: u64 = 250;
    /// A new leader waits this long for hosts to reconnect before it shows them as disconnected.
    const MAX: Millis = Millis(20_000);

    /// Returns the window for a fleet of `hosts`, in whole seconds. It is zero for a small fleet.
    pub fn for_fleet(hosts: usize) -> Self {
        Self(Millis(hosts as u64 / Self::HOSTS_PER_SECOND * 1_000).min(Self::MAX))
    }

    /// Returns the length of the window, which is at most 20 s.
    pub fn duration(self) -> Duration {
        self.0.min(Self::MAX).into()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::LocalName;
    use crate::host::{HostCapacity, HostPlatform, PoolCapacity};
    use crate::storage::volume::Volume;
    use crate::vm::VmState;
    use crate::wire::call::HostState;
    use crate::wire::desired::DesiredSet;
    use crate::{ByteCount, VolumeId};
    use uuid::Uuid;

    fn report(vms: impl IntoIterator<Item = (u128, usize)>) -> Result<FromAgent, FromAgentError> {
        let seen = |(id, reason): (u128, usize)| ObservedVm {
            reason: "x".repeat(reason),
            ..ObservedVm::new(VmId::from_uuid(Uuid::from_u128(id)), Generation(1), VmState::Failed)
        };
        let vms = vms.into_iter().map(seen).collect();
        let report = HostReport {
            generation: Generation(1),
            vms,
            overrides: Vec::new(),
            site: Default::default(),
        };
        FromAgent::from_frame(&codec::encode(&FromAgent::Report(report)).unwrap())
    }

    #[test]
    fn bandwidth_cap_below_the_minimum_is_rejected() {
        let open = |rate| FromAgent::from_frame(&codec::encode(&FromAgent::RateMax(rate)).unwrap());
        assert!(open(None).is_ok() && open(Some(CAP_MIN)).is_ok());
        let low = Bitrate(CAP_MIN.0 - 1);
        assert_eq!(open(Some(low)), Err(FromAgentError::RateTooLow(low)));
    }

    #[test]
    fn reconnect_window_is_empty_for_small_fleets_and_bounded() {
        assert_eq!(ReconnectWindow::for_fleet(200).duration(), Duration::ZERO);
        for window in [ReconnectWindow::for_fleet(5_000), ReconnectWindow(Millis(u64::MAX))] {
            assert_eq!(window.duration(), Duration::from_secs(20));
        }
    }

    fn one_too_many(items: &'static str, count: usize) -> FromAgentError {
        FromAgentError::TooMany { items, count, max: count - 1 }
    }

    #[test]
    fn inventory_is_bounded_and_fits_in_a_raft_entry() {
        let names = |count: usize| (0..count).map(|n| format!("{n:063}"));
        let (name, size): (crate::Name, _) = ("x".repeat(63).parse().unwrap(), ByteCount(u64::MAX));
        let id = VolumeId::from_uuid(Uuid::nil());
        let volume = Volume {
            id,
            name: name.clone(),
            size,
            pool: Some(name.clone()),
            project: Some(name.clone()),
        };
        let pool = PoolCapacity { file_system: u32::MAX, disk: size };
        let local = |count| names(count).map(|name| name.parse::<LocalName>().unwrap());
        let platform = Arc::new(HostPlatform {
            cpu_models: local(PLATFORM_NAMES_MAX).collect(),
            machines: local(PLATFORM_NAMES_MAX).collect(),
            deprecated_machines: local(PLATFORM_NAMES_MAX).collect(),
            machine_aliases: local(MACHINE_ALIASES_MAX).map(|it| (it.clone(), it)).collect(),
            ..HostPlatform::default()
        });
        let frame = |volumes, pools, networks| {
            let networks = names(networks).map(|name| name.parse().unwrap()).collect();
            let inventory = HostInventory {
                volumes: vec![volume.clone(); volumes],
                platform: Some(platform.clone()),
                pools: names(pools).map(|name| (name.parse().unwrap(), pool)).collect(),
                networks: Some(HostNetworks { networks, ..HostNetworks::default() }),
                ..HostInventory::new(name.clone(), HostCapacity::default())
            };
            codec::encode(&FromAgent::Inventory(inventory.into())).unwrap()
        };
        let [volumes, pools, networks] = [VOLUMES_PER_HOST_MAX, POOLS_MAX, NETWORKS_PER_HOST_MAX];
        let largest = frame(volumes, pools, networks);
        let Ok(FromAgent::Inventory(inventory)) = FromAgent::from_frame(&largest) else {
            panic!("it is rejected")
        };
        assert!(largest.len() + trash_room(&inventory).max(8 * TEXT_LEN_MAX) < COMMAND_BYTES_MAX);
        let error = |frame: Vec<u8>| FromAgent::from_frame(&frame).unwrap_err();
        assert_eq!(error(frame(volumes + 1, 0, 0)), one_too_many("volumes", volumes + 1));
        assert_eq!(error(frame(0, pools + 1, 0)), one_too_many("pools", pools + 1));
        assert_eq!(error(frame(0, 0, networks + 1)), one_too_many("networks", networks + 1));
    }

    #[test]
    fn inventory_limits_also_apply_to_the_state_sent_after_a_restore() {
        let check = |count| {
            let machines = vec!["pc".parse().unwrap(); count];
            let inventory = HostInventory {
                platform: Some(Arc::new(HostPlatform { machines, ..HostPlatform::default() })),
                ..HostInventory::new("h1".parse().unwrap(), HostCapacity::default())
            };
            HostState { inventory, desired: DesiredSet::default(), states: Vec::new() }.check()
        };
        assert!(check(PLATFORM_NAMES_MAX).is_ok());
        assert!(check(PLATFORM_NAMES_MAX + 1).is_err());
    }

    #[test]
    fn replica_report_must_be_sorted_and_bounded() {
        let open = |replicas: Vec<(u128, usize)>| {
            let observed = replicas.into_iter().map(|(vm, len)| ObservedReplica {
                vm: VmId::from_uuid(Uuid::from_u128(vm)),
                status: ReplicaStatus::Sender("x".repeat(len)),
            });
            FromAgent::from_frame(&codec::encode(&FromAgent::Replicas(observed.collect())).unwrap())
        };
        assert!(open(vec![(1, 0), (2, REPLICA_ERROR_LEN_MAX)]).is_ok());
        assert_eq!(open(vec![(2, 0), (1, 0)]), Err(FromAgentError::Unsorted));
        let long = REPLICA_ERROR_LEN_MAX + 1;
        assert_eq!(open(vec![(1, long)]), Err(FromAgentError::TextTooLong(long)));
        let many = VMS_PER_HOST_MAX + REPLICAS_PER_HOST_MAX + 1;
        let all = open((0..many as u128).map(|vm| (vm, 0)).collect());
        assert_eq!(all, Err(one_too_many("replicas", many)));
    }

    #[test]
    fn a_report_is_sorted_unique_and_bounded() {
        assert!(report([(1, 0), (2, TEXT_LEN_MAX)]).is_ok());
        assert_eq!(report([(2, 0), (1, 0)]), Err(FromAgentError::Unsorted));
        assert_eq!(report([(1, 0), (1, 0)]), Err(FromAgentError::Unsorted));
        let long = TEXT_LEN_MAX + 1;
        assert_eq!(report([(1, long)]), Err(FromAgentError::TextTooLong(long)));
        let many = VMS_PER_HOST_MAX + 1;
        let all = report((0..many as u128).map(|id| (id, 0)));
        assert_eq!(all, Err(one_too_many("VMs", many)));
    }
}
