//! Rebuilds: a VM gets a new root disk from an image, and keeps its data disks and identity.
//!
//! The host first downloads [`DesiredVm::next_image`](crate::wire::desired::DesiredVm::next_image)
//! while the guest runs. Once it has the order, it needs the control plane for no further step.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use crate::storage::image::ImageBoot;
use crate::{ImageId, OperationId};

/// The order to rebuild a VM from its next image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DesiredRebuild {
    pub id: OperationId,
    /// The image to which the VM returns if the rebuild fails.
    pub previous: ImageBoot,
    /// The VM's [`rollbacks`](crate::wire::desired::DesiredVm::rollbacks) once the rebuild has begun.
    pub rollbacks: u32,
    /// Whether the VM must keep or get back its previous root disk, unless it has passed its check.
    pub is_cancelled: bool,
    /// Whether the VM was meant to run at the time of the order, and so must pass its health check.
    #[serde(default)]
    pub needs_check: bool,
    /// The control plane sends `Pending`. The agent sets the others in its copy, from its journal.
    pub phase: RebuildPhase,
}

/// The phases of a rebuild. The agent journals each before it acts on it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub enum RebuildPhase {
    /// Nothing has changed yet.
    Pending,
    /// The guest shuts down, and the new root disk takes the place of the previous one.
    Installing,
    /// The guest starts, and must pass its health check.
    Checking,
    /// The previous root disk moves to the trash.
    Committing,
    Done,
    /// The guest shuts down for the given reason, and gets its previous root disk back.
    RollingBack(String),
    RolledBack(String),
    /// The rebuild ended for the given reason before anything had changed.
    Withdrawn(String),
}

impl RebuildPhase {
    /// Whether the VM has, or is about to get, the next image.
    pub fn uses_next_image(&self) -> bool {
        matches!(self, Self::Installing | Self::Checking | Self::Committing | Self::Done)
    }

    /// Whether the VM's root disk may have been touched.
    pub fn has_begun(&self) -> bool {
        !matches!(self, Self::Pending | Self::Withdrawn(_))
    }

    pub fn has_ended(&self) -> bool {
        matches!(self, Self::Done | Self::RolledBack(_) | Self::Withdrawn(_))
    }

    /// Why the rebuild has failed, if it has.
    pub fn failure(&self) -> Option<&str> {
        match self {
            Self::RollingBack(reason) | Self::RolledBack(reason) | Self::Withdrawn(reason) => {
                Some(reason)
            }
            _ => None,
        }
    }
}

/// How far a host has come with one rebuild.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct RebuildProgress {
    pub id: OperationId,
    pub phase: RebuildPhase,
}

/// The end of the download of a VM's next image.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, Serialize, Deserialize)]
pub struct ImageDownload {
    pub image: ImageId,
    /// Why the host cannot store the image; `None` if it has it. At most `SHORT_REASON_LEN_MAX` bytes.
    pub error: Option<String>,
}
