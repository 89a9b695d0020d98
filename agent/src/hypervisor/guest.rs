//! Access to a running guest's consoles, display and guest agent.

use std::os::unix::net::UnixStream;

use novacron_protocol::VmId;
use novacron_protocol::vm::guest_access::{GuestRequest, GuestResponse};
use novacron_protocol::vm::{ConsoleKind, GuestIdentity};

use super::HypervisorResult;

/// An optional part of a [`Hypervisor`](super::Hypervisor), whose errors it shares.
pub trait GuestDriver {
    /// Makes the guest's balloon driver report its memory use every `period_s` seconds, until the
    /// domain stops.
    fn enable_memory_reports(&self, vm: VmId, period_s: u16) -> HypervisorResult<()>;

    /// Opens a guest's serial console or VNC display. Opening the console disconnects its previous
    /// user.
    fn open_port(&self, vm: VmId, port: ConsoleKind) -> HypervisorResult<UnixStream>;

    /// Takes a PNG screenshot of a guest's display.
    fn screenshot(&self, vm: VmId) -> HypervisorResult<Vec<u8>>;

    /// Runs a command or accesses a file through the guest agent.
    fn access_guest(&self, vm: VmId, request: GuestRequest) -> HypervisorResult<GuestResponse>;

    /// Returns the hostname, OS and IP addresses reported by the guest agent.
    fn identity(&self, vm: VmId) -> HypervisorResult<GuestIdentity>;
}
