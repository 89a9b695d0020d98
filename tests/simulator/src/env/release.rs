//! Simulates a rolling upgrade from the previous release to this one.
//!
//! The cluster starts at the previous protocol version. The simulator pretends that the VM setting
//! `on_drift = "adopt"` needs the newest version.

use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::Timestamp;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::vm::OnDrift;

/// The newest version that a member supports before its upgrade.
pub const PREVIOUS: Version = Version(SUPPORTED.newest.0 - 1);

/// Wraps `command` in an [`Envelope`] that states the required protocol version. Only creating a VM
/// with `OnDrift::Adopt` requires the newest version.
pub fn envelope(at: Timestamp, command: Command) -> Envelope {
    let version = match &command {
        Command::Vm(VmCommand::Create(new)) if new.spec.on_drift == OnDrift::Adopt => {
            SUPPORTED.newest
        }
        _ => PREVIOUS,
    };
    Envelope { version, ..Envelope::system(at, command) }
}
