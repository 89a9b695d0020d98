//! Reads from a host's systemd journal.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::UtcTime;

/// Maximum number of entries in one response.
pub const JOURNAL_LINES_MAX: u32 = 500;
/// The names of the syslog severities, by their number (RFC 5424 section 6.2.1).
pub const PRIORITIES: [&str; 8] =
    ["emerg", "alert", "crit", "err", "warning", "notice", "info", "debug"];

/// Selects journal entries.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JournalQuery {
    /// Only the entries of this systemd unit, or of the kernel for `kernel`.
    pub unit: Option<String>,
    /// Only the entries that are at least this severe; an index into [`PRIORITIES`].
    pub priority: u8,
    /// Only the entries of the boot that is so many boots ago.
    pub boot: Option<u16>,
    /// The first entries after this cursor, instead of the latest.
    pub after: Option<String>,
    pub lines: u32,
}

/// Entries of a journal, oldest first.
#[derive(
    Debug,
    Clone,
    Default,
    PartialEq,
    Eq,
    Encode,
    Decode,
    Serialize,
    Deserialize,
    utoipa::ToSchema
)]
pub struct JournalPage {
    pub items: Vec<JournalEntry>,
    /// The position of the last entry, for the parameter `after`. `null` if there are none.
    pub cursor: Option<String>,
}

/// One entry of a journal.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize, utoipa::ToSchema)]
pub struct JournalEntry {
    /// By the host's clock.
    pub at: UtcTime,
    /// The syslog severity, from 0 (emergency) to 7 (debug).
    pub priority: u8,
    /// The program that wrote it.
    pub source: String,
    /// Up to 1 KiB of the text.
    pub message: String,
}
