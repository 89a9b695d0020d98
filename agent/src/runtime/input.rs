//! The inputs that workers and callbacks send to the event loop.

use std::net::IpAddr;

use novacron_agent_core::{DomainInfo, TaskOutcome};
use novacron_protocol::VmId;
use novacron_protocol::api::local::{LocalRequest, LocalResponse};
use novacron_protocol::host::HostNetworks;
use tokio::sync::oneshot;

use crate::hypervisor::{HostInfo, HypervisorEvent, HypervisorResult};
use crate::journal::JournalError;
use crate::storage::capacity::DiskCapacity;
use crate::telemetry::collect::AssignedVms;

/// An event or task result delivered to the event loop.
#[derive(Debug)]
pub(crate) enum LoopInput {
    Persisted(Result<(), JournalError>),
    Observed(HypervisorResult<Vec<DomainInfo>>),
    TaskDone {
        vm: VmId,
        outcome: TaskOutcome,
    },
    Hypervisor(HypervisorEvent),
    HostInfo(HypervisorResult<(HostInfo, DiskCapacity)>),
    /// Asks which VMs to sample. The response is `None` while the hypervisor is not ready.
    AssignedVms(oneshot::Sender<Option<AssignedVms>>),
    /// The IP addresses of a running guest.
    Addresses(VmId, Vec<IpAddr>),
    /// Result of a drift check: the parts of the domain that were changed outside NovaCron.
    Compared {
        vm: VmId,
        changes: HypervisorResult<Vec<String>>,
    },
    InventoryRefresh(HypervisorResult<Option<HostNetworks>>, Option<DiskCapacity>),
    /// A request on the admin socket.
    Local {
        request: LocalRequest,
        response_tx: oneshot::Sender<LocalResponse>,
    },
    /// A liveness probe for the systemd watchdog.
    Alive(oneshot::Sender<()>),
}
