//! Simulates a rolling upgrade from the previous release to this one.
//!
//! The cluster starts at the previous protocol version. The test needs a feature that old members
//! do not support. The simulator pretends that the VM setting `on_drift = "adopt"` is such a
//! feature.

use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::Timestamp;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::vm::OnDrift;

/// The newest protocol version that a simulated member supports while it runs the previous release.
pub const PREVIOUS: Version = Version(SUPPORTED.newest.0 - 1);

/// Wraps `command` in an [`Envelope`] that states the protocol version needed to apply it.
///
/// To test upgrades, the simulator pretends that creating a VM with `OnDrift::Adopt` needs the
/// newest version. All other commands within a cluster need only the previous version.
pub fn envelope(at: Timestamp, command: Command) -> Envelope {
    let version = match &command {
        Command::Vm(VmCommand::Create(new)) if new.spec.on_drift == OnDrift::Adopt => {
            SUPPORTED.newest
        }
        Command::Federation(_) => Version::FEDERATION,
        _ => PREVIOUS,
    };
    Envelope { version, ..Envelope::system(at, command) }
}
