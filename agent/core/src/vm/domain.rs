//! Domain state as returned by a hypervisor poll.

use novacron_protocol::VmId;

/// A domain as the hypervisor lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DomainInfo {
    pub id: VmId,
    pub state: DomainState,
    /// Why the domain stopped; meaningful only if it is off.
    pub shutoff_reason: ShutoffReason,
    pub snapshots: u32,
}

impl DomainInfo {
    /// Creates a domain entry without snapshots.
    pub const fn new(id: VmId, state: DomainState) -> Self {
        Self { id, state, shutoff_reason: ShutoffReason::Unknown, snapshots: 0 }
    }
}

/// A libvirt domain state, reduced to the cases that the reconciler distinguishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DomainState {
    Off,
    /// The hypervisor is still setting the guest up.
    Starting,
    On,
    /// Paused on request.
    Paused,
    /// Paused by the hypervisor itself, for example after an I/O error.
    Blocked,
    /// The QEMU process is exiting. This state does not imply that the guest was running before.
    Terminating,
}

/// Why a domain stopped, according to the hypervisor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ShutoffReason {
    #[default]
    Unknown,
    /// The guest shut itself down.
    PoweredOff,
    /// The domain was destroyed through the hypervisor.
    ForcedOff,
    /// The guest or QEMU crashed, or QEMU was killed.
    Crashed,
    /// The domain was saved to a file.
    Saved,
}

impl ShutoffReason {
    /// Describes the shutoff reason for status messages.
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Unknown => "the guest stopped",
            Self::PoweredOff => "the guest powered off",
            Self::ForcedOff => "the VM was forced off outside NovaCron (`virsh destroy`)",
            Self::Crashed => "the guest crashed, or its QEMU process died",
            Self::Saved => "the VM was saved to a file outside NovaCron (`virsh save`)",
        }
    }
}
