//! What runs VMs: one trait, two drivers.
//!
//! A driver is chosen by URI: `sim://` is [`simulated`], all others are [`libvirt`]. All calls
//! block, and are made from the threads of the [`pool`](crate::pool). A driver keeps no opinion of
//! what should be; it looks, and does what it is told to one domain.

mod definition;
pub mod domain;
pub mod domain_xml;
mod foreign;
pub mod libvirt;
pub mod migrations;
mod networks;
pub mod simulated;
pub(crate) mod xml;

use std::collections::BTreeMap;
use std::fmt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;

use novacron_agent_core::telemetry::VmCounters;
use novacron_agent_core::{Domain, Outcome};
use novacron_protocol::domain::ForeignDomain;
use novacron_protocol::host::Room;
use novacron_protocol::vm::{GuestIdentity, LocalName, Port, Snapshot};
use novacron_protocol::{ByteCount, Generation, Name, VcpuCount, VmId};
use serde::Deserialize;

use crate::images::ImageError;
use crate::vm_files::DiskCopy;

pub use definition::Definition;
pub use domain::{CardLink, DiskKind, DomainCard, DomainDisk, DomainSpec, KernelBoot};
pub use libvirt::Libvirt;
use migrations::Migrations;
pub use networks::Networks;
pub use simulated::Simulated;

/// A hypervisor on this host.
pub trait Hypervisor: Send + Sync + fmt::Debug {
    /// What the host has and what runs it.
    fn about(&self) -> Result<About, HypervisorError>;

    /// What network cards can be on here; `None` where nobody can tell.
    fn networks(&self) -> Result<Option<Networks>, HypervisorError> {
        Ok(None)
    }

    /// All domains, those of others included, in one call.
    fn domains(&self) -> Result<Vec<Domain>, HypervisorError>;

    /// What all domains that are on have used, in one call.
    fn counters(&self) -> Result<BTreeMap<VmId, VmCounters>, HypervisorError>;

    /// Defines a domain, or defines it anew. A running one changes at its next start.
    fn define(&self, spec: &DomainSpec) -> Result<(), HypervisorError>;

    /// Starts a domain; one that is on already is no error.
    fn start(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Has a guest power off, by its agent or its power button; one that is paused goes on to hear it.
    fn shutdown(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Forces a domain off; one that is off already is no error.
    fn destroy(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Removes a domain that is off; one that is not there is no error.
    fn undefine(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Has a guest stay in memory and not execute.
    fn pause(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Lets a guest go on; one that executes is no error.
    fn resume(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Presses the reset button of a domain that is on.
    fn reset(&self, vm: VmId) -> Result<(), HypervisorError>;

    /// Gives a guest that runs what `spec` has, as far as it takes that without a restart; refuses with
    /// what it does not take. A domain that is off gets it when it is defined anew.
    fn adjust(&self, spec: &DomainSpec) -> Result<(), HypervisorError>;

    /// A guest that runs has by now all that `spec` has. A snapshot remembers it.
    fn note_revision(&self, _spec: &DomainSpec) -> Result<(), HypervisorError> {
        Ok(())
    }

    /// All snapshots of a domain, the oldest first.
    fn snapshots(&self, _vm: VmId) -> Result<Vec<Snapshot>, HypervisorError> {
        Ok(Vec::new())
    }

    /// Keeps the state of a domain's disks, and of its memory when it is on.
    fn take_snapshot(&self, _vm: VmId, _name: &Name) -> Result<(), HypervisorError> {
        Err(HypervisorError::Refused(NO_SNAPSHOTS.to_owned()))
    }

    /// Makes disks, memory and hardware what they were, and gives the revision that the domain had then. What
    /// they are is lost.
    fn revert(&self, _vm: VmId, _name: &Name) -> Result<Generation, HypervisorError> {
        Err(HypervisorError::Refused(NO_SNAPSHOTS.to_owned()))
    }

    fn delete_snapshot(&self, _vm: VmId, _name: &Name) -> Result<(), HypervisorError> {
        Err(HypervisorError::Refused(NO_SNAPSHOTS.to_owned()))
    }

    /// Has copies made of disks of a domain that is on, as they are at one moment: each goes into an empty one
    /// that stands on the same image. Gives those that no guest has open, which are files like any other.
    /// Given up once that `is_vain`. Without any it only ends what is left of an earlier copy.
    fn copy_disks(
        &self,
        _vm: VmId,
        _disks: &[DiskCopy],
        _is_vain: &dyn Fn() -> bool,
    ) -> Result<Vec<DiskCopy>, HypervisorError> {
        Err(HypervisorError::Refused("this hypervisor copies no disks".to_owned()))
    }

    /// A guest's console or screen. Whoever had its console before loses it.
    fn open_port(&self, _vm: VmId, _port: Port) -> Result<UnixStream, HypervisorError> {
        Err(HypervisorError::Refused("this hypervisor runs no guest to talk to".to_owned()))
    }

    /// A picture of a guest's screen, as PNG.
    fn screenshot(&self, _vm: VmId) -> Result<Vec<u8>, HypervisorError> {
        Err(HypervisorError::Refused("this hypervisor runs no guest with a screen".to_owned()))
    }

    /// What a guest says of itself.
    fn identity(&self, _vm: VmId) -> Result<GuestIdentity, HypervisorError> {
        Err(HypervisorError::Refused("this hypervisor runs no guest to ask".to_owned()))
    }

    /// Domains that are wanted, with what they would be as VMs.
    fn foreign(
        &self,
        _is_wanted: &dyn Fn(VmId) -> bool,
    ) -> Result<Vec<ForeignDomain>, HypervisorError> {
        Ok(Vec::new())
    }

    /// What a domain is defined from, in the hypervisor's own words and with its secrets.
    fn definition(&self, _vm: VmId) -> Result<String, HypervisorError> {
        Err(HypervisorError::NotFound)
    }

    /// The same of its guest as that is now; `None` while it is off.
    fn live_definition(&self, _vm: VmId) -> Result<Option<String>, HypervisorError> {
        Ok(None)
    }

    /// A call hangs and was given up; those to come must not meet what it hangs on.
    fn handle_hang(&self) {}

    /// `None` for one that cannot send guests to other hosts.
    fn migrations(&self) -> Option<&dyn Migrations> {
        None
    }

    /// Whether domains boot from files, which must be there before they are defined.
    fn needs_images(&self) -> bool;
}

const NO_SNAPSHOTS: &str = "this hypervisor takes no snapshots";

/// What a hypervisor says about itself and its host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct About {
    /// For people: `QEMU 7.2.0 via libvirt 9.0.0 (tcg)`.
    pub description: String,
    pub cpus: VcpuCount,
    pub memory: ByteCount,
    /// For the VMs' disks. `None`: it uses the host's own.
    pub disk: Option<ByteCount>,
    /// Where else disks may be; the host's, not the hypervisor's.
    pub pools: BTreeMap<Name, Room>,
    /// As [`Hypervisor::networks`].
    pub networks: Option<Networks>,
}

/// Why a hypervisor did not do what it was told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HypervisorError {
    /// It does not answer. Look again later; whether the call had an effect is not known.
    #[error("the hypervisor does not answer: {0}")]
    Unreachable(String),
    /// It has no such domain.
    #[error("the hypervisor has no such domain")]
    NotFound,
    /// It is busy with that domain, or what the domain needs is not there. Try again.
    #[error("the hypervisor is busy: {0}")]
    Busy(String),
    /// It cannot do that.
    #[error("{0}")]
    Refused(String),
}

/// Something that a hypervisor tells unasked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HypervisorEvent {
    /// A domain came, went, or changed what it does.
    Domain(VmId),
    /// Somebody has defined a domain anew, or plugged a device in or out; it may have been us.
    Changed(VmId),
    /// The connection to the hypervisor is gone.
    Lost,
}

/// Where a driver's events go; called from its own threads, never blocks.
pub type EventSink = Arc<dyn Fn(HypervisorEvent) + Send + Sync>;

/// Which way of running guests is asked for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Acceleration {
    /// KVM where it really works, else TCG.
    #[default]
    Auto,
    Kvm,
    Tcg,
}

/// Opens the hypervisor at `uri`. One that does not answer is no error here: it may come. `bridge` is
/// what network cards are on that ask for nothing else.
pub fn open(
    uri: &str,
    acceleration: Acceleration,
    bridge: Option<LocalName>,
    data_dir: &Path,
    sink: EventSink,
) -> Result<Arc<dyn Hypervisor>, HypervisorError> {
    if uri.starts_with(simulated::SCHEME) {
        return Ok(Arc::new(Simulated::open(uri, data_dir, sink)?));
    }
    Ok(Arc::new(Libvirt::new(uri, acceleration, sink).with_default_bridge(bridge)))
}

impl HypervisorError {
    /// How a task that met this error ended.
    pub fn into_outcome(self) -> Outcome {
        match self {
            Self::Unreachable(_) => Outcome::Unreachable,
            Self::NotFound => Outcome::NotFound,
            Self::Busy(reason) => Outcome::Unavailable(reason),
            Self::Refused(reason) => Outcome::Refused(reason),
        }
    }
}

impl From<ImageError> for HypervisorError {
    fn from(error: ImageError) -> Self {
        match error {
            ImageError::Unavailable(reason) => Self::Busy(reason),
            ImageError::Refused(reason) => Self::Refused(reason),
        }
    }
}

#[cfg(test)]
pub(crate) mod testing;
