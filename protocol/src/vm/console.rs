//! Interactive consoles of a guest.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The type of an interactive console.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum ConsoleKind {
    /// The guest's first serial port.
    Serial,
    /// The screen, keyboard and mouse: the RFB protocol (RFC 6143).
    Vnc,
}

impl ConsoleKind {
    /// Returns the console's name for use in messages.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Serial => "serial console",
            Self::Vnc => "VNC console",
        }
    }
}

impl std::fmt::Display for ConsoleKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.as_str())
    }
}
