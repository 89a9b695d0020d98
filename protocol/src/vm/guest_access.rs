//! Commands and file transfers that the QEMU guest agent performs inside a guest.

use std::fmt;
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::types::repr::serde_as_text;

/// Binary data, written as base64 in JSON.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct GuestBytes(pub Vec<u8>);

impl FromStr for GuestBytes {
    type Err = base64::DecodeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        STANDARD.decode(text).map(Self)
    }
}

impl fmt::Display for GuestBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&STANDARD.encode(&self.0))
    }
}

serde_as_text!(GuestBytes);

/// A program to run in a guest, without a shell.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestCommand {
    /// Path of the program, or a name on the guest agent's `PATH`.
    pub program: String,
    #[serde(default)]
    pub args: Vec<String>,
    /// Standard input in base64, at most 64 KiB.
    #[serde(default)]
    #[schema(value_type = String, format = Byte)]
    pub stdin: GuestBytes,
}

/// A process that the guest agent started. Its output is empty until it has exited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[derive(Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct GuestProcess {
    pub pid: u64,
    /// Exit status, or 128 plus the number of the fatal signal; `null` while the process runs.
    pub exit_code: Option<i64>,
    /// Standard output in base64.
    #[schema(value_type = String, format = Byte)]
    pub stdout: GuestBytes,
    /// Standard error in base64.
    #[schema(value_type = String, format = Byte)]
    pub stderr: GuestBytes,
    /// Whether `stdout` or `stderr` was truncated to 1 MiB.
    pub truncated: bool,
}

/// A part of a file in a guest.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GuestFileChunk {
    pub path: String,
    /// Position of `data` in the file, in bytes.
    #[serde(default)]
    pub offset: u64,
    /// Content in base64, at most 256 KiB.
    #[schema(value_type = String, format = Byte)]
    pub data: GuestBytes,
}

/// A request to a guest agent. No request leaves a file open, so a client may disappear at any
/// time.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum GuestRequest {
    /// Starts a process.
    Exec(GuestCommand),
    /// Polls a process. The guest agent forgets the process after reporting its exit.
    Poll { pid: u64 },
    /// Reads `GUEST_CHUNK_BYTES_MAX` bytes at byte `offset`, or fewer at the end of the file.
    Read { path: String, offset: u64 },
    /// Writes to a file. A write at offset 0 first creates or truncates the file.
    Write(GuestFileChunk),
}

/// The result of a [`GuestRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum GuestResponse {
    Process(GuestProcess),
    Read(GuestFileChunk),
    Written,
}
