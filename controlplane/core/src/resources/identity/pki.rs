//! The replicated state of CA rotation.

use std::sync::Arc;

use imbl::OrdMap;
use novacron_protocol::HostId;
use novacron_protocol::identity::pki::TrustBundle;
use novacron_protocol::identity::secret::Sealed;
use serde::{Deserialize, Serialize};

/// The cluster's CAs, and the hosts that missed a rotation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PkiState {
    /// `None` until the first rotation. The first CA exists only in the nodes' files.
    pub trust: Option<Arc<TrustBundle>>,
    /// Private key of the new CA (PKCS #8 DER), during a rotation.
    pub key: Option<Sealed>,
    /// Whether hosts that miss the current rotation need a rejoin token.
    pub strict: bool,
    /// Hosts that missed a rotation, with the oldest CA generation that they may re-enrol from.
    pub absent: OrdMap<HostId, u32>,
}
