//! Simulates a rolling upgrade from the previous release to this one.
//!
//! The cluster starts at the previous version. `on_drift = "adopt"` stands in for a feature that
//! only the newest version has.

use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::{Command, Envelope};
use novacron_protocol::Timestamp;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::vm::OnDrift;

/// The newest version that a member supports before its upgrade.
pub const PREVIOUS: Version = Version(SUPPORTED.newest.0 - 1);

/// Wraps `command` in an [`Envelope`] marked with the protocol version that the command needs in
/// the simulated upgrade.
pub fn envelope(at: Timestamp, command: Command) -> Envelope {
    let version = match &command {
        Command::Vm(VmCommand::Create(new)) if new.spec.on_drift == OnDrift::Adopt => {
            SUPPORTED.newest
        }
        _ => PREVIOUS,
    };
    Envelope { version, ..Envelope::system(at, command) }
}
