//! How a VM is treated when the machines around it fail, or somebody meddles with it.

use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::Millis;
use crate::limits::STOP_AFTER_MIN;
use crate::unit::SpanError;

/// What a host does with a running VM while its agent hears no member. Written `keep`,
/// `stop-after 10m` or `fence`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum OnDisconnect {
    /// It runs on.
    #[default]
    Keep,
    /// It is stopped once nobody was heard for so long.
    StopAfter(Millis),
    /// It is forced off before another host may start it.
    Fence,
}

/// What becomes of a VM whose host is lost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum HaPolicy {
    /// It waits for its host.
    #[default]
    None,
    /// It is started on another host, once the lost one cannot run it any more: from the last copy of its
    /// disks if it has `replicate`, and else with a disk made anew from its image, for VMs that keep what
    /// matters elsewhere. It runs only while its host hears the members.
    Restart,
}

/// What becomes of a VM that was started, stopped, paused or resumed on its host, as with `virsh`, or whose guest has
/// powered itself off.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub enum OnDrift {
    /// It is made again what it should be.
    #[default]
    Reconcile,
    /// That is what it should be from then on. A crash is nobody's wish.
    Adopt,
}

/// Text that is no such policy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OnDisconnectError {
    #[error("must be `keep`, `fence` or `stop-after` with a span, as in `stop-after 10m`")]
    Unknown,
    #[error(transparent)]
    Span(#[from] SpanError),
}

impl OnDisconnect {
    /// What is wrong with its span.
    pub(super) fn error(self) -> Option<String> {
        match self {
            Self::StopAfter(span) if span < STOP_AFTER_MIN => {
                Some(format!("a VM can be stopped after {STOP_AFTER_MIN} at the earliest"))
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
                let span = other.strip_prefix("stop-after").ok_or(OnDisconnectError::Unknown)?;
                Ok(Self::StopAfter(span.trim().parse()?))
            }
        }
    }
}

impl fmt::Display for OnDisconnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Keep => f.pad("keep"),
            Self::StopAfter(span) => f.pad(&format!("stop-after {span}")),
            Self::Fence => f.pad("fence"),
        }
    }
}

impl TryFrom<String> for OnDisconnect {
    type Error = OnDisconnectError;

    fn try_from(text: String) -> Result<Self, OnDisconnectError> {
        text.parse()
    }
}

impl From<OnDisconnect> for String {
    fn from(policy: OnDisconnect) -> Self {
        policy.to_string()
    }
}

impl HaPolicy {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Restart => "restart",
        }
    }
}

impl fmt::Display for HaPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_happens_when_nobody_is_heard_reads_back_as_it_is_written() {
        for text in ["keep", "fence", "stop-after 10m", "stop-after 90s"] {
            assert_eq!(text.parse::<OnDisconnect>().unwrap().to_string(), text);
        }
        for text in ["", "stop", "stop-after", "stop-after soon", "fence 10m"] {
            assert!(text.parse::<OnDisconnect>().is_err(), "{text}");
        }
    }
}
