//! Interactive consoles of a guest.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use strum::Display;

/// The type of an interactive console.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, Display)]
pub enum ConsoleKind {
    /// The guest's first serial port.
    #[strum(to_string = "serial console")]
    Serial,
    /// The screen, keyboard and mouse: the RFB protocol (RFC 6143).
    #[strum(to_string = "VNC console")]
    Vnc,
    /// A TCP port of the guest, to which its host connects.
    #[strum(to_string = "TCP port {0}")]
    Port(u16),
}
