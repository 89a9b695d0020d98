//! Commands that rotate the cluster CA.

use novacron_protocol::HostId;
use novacron_protocol::identity::pki::{CaCertificates, TrustEpoch};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::version::Version;
use serde::{Deserialize, Serialize};

/// A step of a CA rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PkiCommand {
    /// Starts a rotation from the root certificate `current` (DER) to the CA `next`, whose private
    /// key is `key`. If a rotation is in progress, only `strict` has an effect.
    Begin { current: Vec<u8>, next: CaCertificates, key: Sealed, strict: bool },
    /// Ends the phase `from`, which all nodes except the `absent` hosts have completed.
    Advance { from: TrustEpoch, absent: Vec<HostId> },
    /// Records that hosts which missed a rotation have caught up with `epoch`.
    Returned { epoch: TrustEpoch, hosts: Vec<HostId> },
}

impl PkiCommand {
    pub(super) fn version(&self) -> Version {
        match self {
            Self::Begin { .. } | Self::Advance { .. } | Self::Returned { .. } => Version::FIRST,
        }
    }
}
