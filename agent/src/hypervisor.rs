//! The [`Hypervisor`] trait and its drivers.
//!
//! The URI selects the driver: `sim://` is [`simulated`], and any other is [`libvirt`]. All calls
//! block and must not be made on an async thread. Drivers hold no desired state: each call reads or
//! changes domains directly.

pub mod binding;
pub mod block;
mod definition;
pub mod domain;
pub mod domain_xml;
pub mod guest;
pub(crate) mod import;
pub(crate) mod incoming;
pub mod libvirt;
pub mod migrations;
pub(crate) mod path_map;
mod platform;
pub mod simulated;
pub mod snapshots;
pub mod topology;
pub mod usb;
pub(crate) mod witness;
pub mod workers;
pub(crate) mod xml;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;

use block::BlockDriver;
pub use definition::DefinitionDigest;
pub use domain::{DiskKind, DomainCd, DomainDisk, DomainNic, DomainSpec, KernelBoot, NicLink};
use guest::GuestDriver;
pub use libvirt::Libvirt;
use migrations::MigrationDriver;
use novacron_agent_core::telemetry::VmCounters;
use novacron_agent_core::{DomainInfo, TaskOutcome};
use novacron_protocol::host::{HostNetworks, HostPlatform, PoolCapacity};
use novacron_protocol::scheduling::cloud::CloudOffer;
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::wire::desired::DesiredSet;
use novacron_protocol::{ByteCount, LocalName, Name, VcpuCount, VmId};
use serde::Deserialize;
pub use simulated::Simulated;
use snapshots::SnapshotDriver;
use usb::UsbAddress;

use crate::blocking::WorkerError;
use crate::disk::StorageError;

/// A hypervisor on this host: the lifecycle of domains, and access to its optional interfaces.
///
/// Every fallible method returns a [`HypervisorError`], whose variant tells the caller whether to
/// retry.
pub trait Hypervisor: Send + Sync + fmt::Debug {
    /// Returns the host's resources and the hypervisor's version.
    fn host_info(&self) -> HypervisorResult<HostInfo>;

    /// Lists the bridges and networks that NICs can attach to, or `None` if they cannot be
    /// determined.
    fn networks(&self) -> HypervisorResult<Option<HostNetworks>> {
        Ok(None)
    }

    /// Lists all domains, including unmanaged ones, in one call.
    fn domains(&self) -> HypervisorResult<Vec<DomainInfo>>;

    /// Returns the usage counters of all active domains in one call.
    fn counters(&self) -> HypervisorResult<BTreeMap<VmId, VmCounters>>;

    /// Defines or redefines a domain. A running domain changes at its next start.
    fn define(&self, spec: &DomainSpec) -> HypervisorResult<()>;

    /// Starts a domain. Succeeds if it is already running.
    fn start(&self, vm: VmId) -> HypervisorResult<()>;

    /// Requests a graceful shutdown through the guest agent or the ACPI power button. Resumes a
    /// paused guest first.
    fn shutdown(&self, vm: VmId) -> HypervisorResult<()>;

    /// Forces a domain off. Succeeds if it is already off.
    fn destroy(&self, vm: VmId) -> HypervisorResult<()>;

    /// Undefines a stopped domain. Succeeds if it does not exist.
    fn undefine(&self, vm: VmId) -> HypervisorResult<()>;

    /// Pauses a guest's vCPUs, keeping its memory.
    fn pause(&self, vm: VmId) -> HypervisorResult<()>;

    /// Writes a guest's memory to disk and stops it. [`Self::start`] continues from there.
    fn save(&self, _vm: VmId) -> HypervisorResult<()> {
        Err(unsupported("saving a guest"))
    }

    /// Whether the domain exists and has saved memory.
    fn is_saved(&self, _vm: VmId) -> HypervisorResult<bool> {
        Ok(false)
    }

    /// Deletes the saved memory, so that the guest boots at its next start.
    fn discard_saved(&self, _vm: VmId) -> HypervisorResult<()> {
        Err(unsupported("saving a guest"))
    }

    /// Resumes a guest. Succeeds if it is already running.
    fn resume(&self, vm: VmId) -> HypervisorResult<()>;

    /// Resumes a guest if an I/O error has paused it. QEMU repeats the request, and pauses the guest
    /// again if that fails too.
    fn retry_io(&self, _vm: VmId) -> HypervisorResult<()> {
        Ok(())
    }

    /// Hard-resets an active domain.
    fn reset(&self, vm: VmId) -> HypervisorResult<()>;

    /// Applies `spec` to a running guest as far as possible without a restart. Has no effect on a
    /// stopped domain.
    ///
    /// # Errors
    /// [`HypervisorError::Refused`] lists the changes that need a restart.
    fn adjust(&self, spec: &DomainSpec) -> HypervisorResult<()>;

    /// Lists the host's USB devices that a guest has, including any that were unplugged since.
    /// Returns `None` if the guest is not active.
    fn usb_devices(&self, _vm: VmId) -> HypervisorResult<Option<Vec<UsbAddress>>> {
        Ok(None)
    }

    /// Gives a USB device to an active guest, until the guest stops.
    fn attach_usb(&self, _vm: VmId, _device: UsbAddress) -> HypervisorResult<()> {
        Err(unsupported("USB devices"))
    }

    /// Takes a USB device from an active guest.
    fn detach_usb(&self, _vm: VmId, _device: UsbAddress) -> HypervisorResult<()> {
        Err(unsupported("USB devices"))
    }

    /// Returns a running guest's IP addresses, from its guest agent, DHCP leases or the ARP table.
    fn addresses(&self, _vm: VmId) -> HypervisorResult<Vec<IpAddr>> {
        Ok(Vec::new())
    }

    /// Describes the domains selected by `is_wanted`, with the VM spec that each would have if
    /// adopted.
    fn unmanaged_domains(
        &self,
        _is_wanted: &dyn Fn(VmId) -> bool,
    ) -> HypervisorResult<Vec<UnmanagedDomain>> {
        Ok(Vec::new())
    }

    /// Returns a domain's persistent definition in the hypervisor's format, including secrets.
    fn definition(&self, _vm: VmId) -> HypervisorResult<String> {
        Err(HypervisorError::NotFound)
    }

    /// Returns a domain's live definition, or `None` if it is off.
    fn live_definition(&self, _vm: VmId) -> HypervisorResult<Option<String>> {
        Ok(None)
    }

    /// Starts a domain that has no definition. It ends with [`Self::destroy`], or with this process.
    fn start_transient(&self, _spec: &DomainSpec) -> HypervisorResult<()> {
        Err(unsupported("boot tests"))
    }

    /// Notifies the driver that a call timed out, so that later calls avoid the hung connection.
    fn handle_hang(&self) {}

    /// Returns the interface for snapshots, if this hypervisor has one.
    fn snapshots(&self) -> HypervisorResult<&dyn SnapshotDriver> {
        Err(unsupported("snapshots"))
    }

    /// Returns the interface for disk operations, if this hypervisor has one.
    fn block(&self) -> HypervisorResult<&dyn BlockDriver> {
        Err(unsupported("disk operations"))
    }

    /// Returns the interface for consoles, screenshots and guest agents, if this hypervisor has one.
    fn guest(&self) -> HypervisorResult<&dyn GuestDriver> {
        Err(unsupported("consoles, screenshots or guest agents"))
    }

    /// Returns the migration interface, if this hypervisor can migrate guests.
    fn migrations(&self) -> HypervisorResult<&dyn MigrationDriver> {
        Err(unsupported("migration"))
    }

    /// Whether images and disks must exist before a domain is defined.
    fn needs_images(&self) -> bool;

    /// Returns the cloud interface, if this driver manages instances in a cloud. Does not block.
    fn cloud(&self) -> Option<&dyn CloudDriver> {
        None
    }
}

/// What a driver for a cloud needs beyond [`Hypervisor`]. No method blocks.
pub trait CloudDriver {
    /// Declares the driver's capabilities, instance types and images, and its current problems.
    fn offer(&self) -> CloudOffer;

    /// Receives the desired state, with the credentials and user-data, before any task that it
    /// causes. Called often with an unchanged generation.
    fn sync(&self, desired: &DesiredSet);

    /// Names the settings of a VM's instance that were changed outside NovaCron.
    fn drift(&self, vm: VmId) -> Vec<String>;
}

/// Returns the error for a `feature` that a driver lacks.
pub fn unsupported(feature: &str) -> HypervisorError {
    HypervisorError::Refused(format!("this hypervisor does not support {feature}"))
}

/// The host's resources and the hypervisor's version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostInfo {
    /// Human-readable version, such as `QEMU 7.2.0 via libvirt 9.0.0 (tcg)`.
    pub description: String,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// Capacity for VM disks, or `None` if the agent must measure the host's file system.
    pub disk: Option<ByteCount>,
    /// Capacity of each storage pool. The hypervisor driver leaves this map empty, and the agent
    /// fills it in afterwards.
    pub pools: BTreeMap<Name, PoolCapacity>,
    /// The result of [`Hypervisor::networks`].
    pub networks: Option<HostNetworks>,
    /// `None` for a test hypervisor, which runs no guests.
    pub platform: Option<Box<HostPlatform>>,
}

/// Failure of a hypervisor call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HypervisorError {
    /// The hypervisor does not respond. The call may or may not have taken effect.
    #[error("the hypervisor is unreachable: {0}")]
    Unreachable(String),
    /// The domain does not exist.
    #[error("the hypervisor has no such domain")]
    NotFound,
    /// The domain is busy, or a resource that it needs is temporarily unavailable. Retry later.
    #[error("the hypervisor is busy: {0}")]
    Busy(String),
    /// The call hung and was abandoned.
    #[error("the hypervisor call timed out and may or may not have taken effect")]
    TimedOut,
    /// The hypervisor rejected the request.
    #[error("{0}")]
    Refused(String),
}

/// Result of an operation that can fail with [`HypervisorError`].
pub type HypervisorResult<T> = Result<T, HypervisorError>;

/// An asynchronous notification from the hypervisor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HypervisorEvent {
    /// A domain was defined, undefined or changed its run state.
    Domain(VmId),
    /// A domain was redefined or a device was hot-plugged or unplugged, possibly by the agent
    /// itself.
    Changed(VmId),
    /// The connection to the hypervisor was lost.
    Lost,
}

/// Callback for a driver's events. It runs on the driver's threads and must not block.
pub type EventSink = Arc<dyn Fn(HypervisorEvent) + Send + Sync>;

/// The configured CPU virtualization mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acceleration {
    /// Use KVM if a test guest runs successfully with it, and software emulation (TCG) otherwise.
    #[default]
    Auto,
    Kvm,
    Tcg,
}

/// Opens the hypervisor at `uri`, which need not be reachable yet. `bridge` is the default for NICs
/// that name no network.
///
/// # Errors
/// If a `sim://` URI or the simulator's saved state is invalid.
pub fn open(
    uri: &str,
    acceleration: Acceleration,
    bridge: Option<LocalName>,
    data_dir: &Path,
    sink: EventSink,
) -> HypervisorResult<Arc<dyn Hypervisor>> {
    if uri.starts_with(simulated::SCHEME) {
        return Ok(Arc::new(Simulated::open(uri, data_dir, sink)?));
    }
    Ok(Arc::new(Libvirt::new(uri, acceleration, sink).with_default_bridge(bridge)))
}

impl HypervisorError {
    /// Converts this error to the outcome of the task that encountered it.
    pub fn into_outcome(self) -> TaskOutcome {
        match self {
            Self::Unreachable(_) => TaskOutcome::Unreachable,
            Self::NotFound => TaskOutcome::NotFound,
            Self::TimedOut => TaskOutcome::Unavailable(self.to_string()),
            Self::Busy(reason) => TaskOutcome::Unavailable(reason),
            Self::Refused(reason) => TaskOutcome::Rejected(reason),
        }
    }
}

impl From<WorkerError> for HypervisorError {
    fn from(error: WorkerError) -> Self {
        Self::Busy(error.to_string())
    }
}

impl From<StorageError> for HypervisorError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Unavailable(reason) => Self::Busy(reason),
            StorageError::Refused(reason) => Self::Refused(reason),
        }
    }
}

#[cfg(test)]
pub(crate) mod testing;
