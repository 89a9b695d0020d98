//! Health checks, which a VM's host runs in the guest.

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::limits::TEXT_LEN_MAX;

/// A guest passes its health check while it runs and `command`, if set, succeeds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct HealthCheck {
    /// Program and arguments that the guest agent runs every 10 s. It must exit with 0 within 5 s.
    pub command: Vec<String>,
    /// Seconds for which a guest must pass to become healthy.
    pub ready_after_s: u32,
    /// Seconds for which a healthy guest must fail to become unhealthy.
    pub unhealthy_after_s: u32,
    /// Seconds for which a guest may fail after its start. A group doubles this after each of up to
    /// six failed starts.
    pub startup_timeout_s: u32,
}

impl Default for HealthCheck {
    fn default() -> Self {
        let command = Vec::new();
        Self { command, ready_after_s: 10, unhealthy_after_s: 120, startup_timeout_s: 600 }
    }
}

impl HealthCheck {
    /// Returns why `command` is invalid beyond the bounds of its words, if it is.
    pub(crate) fn command_error(&self) -> Option<&'static str> {
        let len: usize = self.command.iter().map(String::len).sum();
        (len > TEXT_LEN_MAX).then_some("must total at most 1 KiB")
    }
}

/// What the health checks since a guest's start have shown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum GuestHealth {
    /// The guest has not been healthy yet, and its startup timeout has not passed.
    #[default]
    Starting,
    Healthy,
    Unhealthy {
        /// The result of the check with which the guest became unhealthy.
        reason: String,
    },
}

impl fmt::Display for GuestHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Starting => f.write_str("starting"),
            Self::Healthy => f.write_str("healthy"),
            Self::Unhealthy { reason } => write!(f, "unhealthy: {reason}"),
        }
    }
}
