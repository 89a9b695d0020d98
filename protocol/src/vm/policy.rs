//! VM policies for network partitions, host failure and power state changes made outside NovaCron.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use strum::Display;

use crate::Millis;
use crate::limits::STOP_AFTER_MIN;
use crate::types::repr::serde_as_text;
use crate::types::unit::DurationError;

/// Time that a guest gets to shut down before it is forced off, written like `2m`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct StopTimeout(pub Millis);

impl Default for StopTimeout {
    /// Outlasts the 90 s that systemd gives a service to stop.
    fn default() -> Self {
        Self(Millis(120_000))
    }
}

impl FromStr for StopTimeout {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        text.parse().map(Self)
    }
}

serde_as_text!(StopTimeout);

/// The greatest acceptable age of a VM's latest backup, written like `26h`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub struct RecoveryPointObjective(pub Millis);

impl FromStr for RecoveryPointObjective {
    type Err = DurationError;

    fn from_str(text: &str) -> Result<Self, DurationError> {
        text.parse().map(Self)
    }
}

serde_as_text!(RecoveryPointObjective);

/// Policy for a running VM whose host cannot reach the control plane. Written as `keep`, `fence`,
/// or `stop-after` with a duration, as in `stop-after 10m`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum OnDisconnect {
    /// The VM keeps running.
    #[default]
    Keep,
    /// The VM is stopped after the control plane has been unreachable for this long.
    StopAfter(Millis),
    /// The host forces the VM off when it loses its lease from the other hosts of its site. A lost
    /// uplink alone does not stop the VM.
    Fence,
}

/// Failover policy for a VM whose host fails.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Display)]
#[strum(serialize_all = "kebab-case")]
#[serde(rename_all = "kebab-case")]
#[derive(utoipa::ToSchema)]
pub enum HaPolicy {
    /// The VM is not restarted on another host.
    #[default]
    None,
    /// Once the failed host's lease has expired, the VM restarts from its disks in shared pools, or
    /// from its replica. Unless its pools fence, the VM runs only while its host holds a lease.
    Restart,
    /// For stateless VMs: once the failed host's lease has expired, the VM starts on another host
    /// from its image, with empty data disks. The VM runs only while its host holds a lease.
    Recreate,
    /// Once the failed host's lease has expired, the VM is restored on another host from its latest
    /// backup. The VM runs only while its host holds a lease.
    Restore,
}

impl HaPolicy {
    /// Whether the VM automatically starts on another host when its host fails.
    pub const fn fails_over(self) -> bool {
        matches!(self, Self::Restart | Self::Recreate | Self::Restore)
    }

    /// Returns a validation message if the policy does not match the available sources of the VM's
    /// disks.
    pub(super) const fn error(self, has_image: bool, is_replicated: bool) -> Option<&'static str> {
        match self {
            Self::Recreate if !has_image => {
                Some("is not supported for a VM without an image, such as an adopted VM")
            }
            Self::Restore if is_replicated => {
                Some("`restore` does not use a disk replica; use `restart` or remove `replicate`")
            }
            Self::Recreate if is_replicated => {
                Some("`recreate` does not use a disk replica; use `restart` or remove `replicate`")
            }
            _ => None,
        }
    }
}

/// Policy for power state changes made outside NovaCron, such as with `virsh` or by a guest
/// shutdown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnDrift {
    /// The agent returns the VM to the power state that was last requested through NovaCron.
    #[default]
    Reconcile,
    /// If the VM is started or stopped outside NovaCron, its new power state becomes the desired
    /// one. A crashed guest is still restarted.
    Adopt,
}

/// Policy for a running VM whose host shuts down or reboots. A guest that cannot be saved or migrated
/// is shut down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum OnHostShutdown {
    /// The guest is shut down, and boots when the host is back.
    #[default]
    Stop,
    /// The guest's memory is written to the host's disk, and it continues when the host is back.
    Save,
    /// The guest is live-migrated to another host.
    Migrate,
}

/// Error parsing an [`OnDisconnect`] policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OnDisconnectError {
    #[error("must be `keep`, `fence` or `stop-after` with a duration, as in `stop-after 10m`")]
    Unknown,
    #[error(transparent)]
    InvalidDuration(#[from] DurationError),
}

impl OnDisconnect {
    /// Returns a validation message if the `stop-after` delay is too short.
    pub(super) fn error(self) -> Option<String> {
        match self {
            Self::StopAfter(delay) if delay < STOP_AFTER_MIN => {
                Some(format!("the stop-after delay must be at least {STOP_AFTER_MIN}"))
            }
            _ => None,
        }
    }
}

impl FromStr for OnDisconnect {
    type Err = OnDisconnectError;

    fn from_str(text: &str) -> Result<Self, OnDisconnectError> {
        match text.trim() {
            "keep" => Ok(Self::Keep),
            "fence" => Ok(Self::Fence),
            other => {
                let delay = other.strip_prefix("stop-after").ok_or(OnDisconnectError::Unknown)?;
                Ok(Self::StopAfter(delay.trim().parse()?))
            }
        }
    }
}

impl fmt::Display for OnDisconnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keep => f.pad("keep"),
            Self::StopAfter(delay) => f.pad(&format!("stop-after {delay}")),
            Self::Fence => f.pad("fence"),
        }
    }
}

serde_as_text!(OnDisconnect);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disconnect_policy_round_trips() {
        for text in ["keep", "fence", "stop-after 10m", "stop-after 90s"] {
            assert_eq!(text.parse::<OnDisconnect>().unwrap().to_string(), text);
        }
        for text in ["", "stop", "stop-after", "stop-after soon", "fence 10m"] {
            assert!(text.parse::<OnDisconnect>().is_err(), "{text}");
        }
    }
}
