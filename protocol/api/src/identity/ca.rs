//! The cluster's certificate authority.

use novacron_protocol::Name;
use novacron_protocol::identity::pki::CaPhase;
use serde::{Deserialize, Serialize};

use crate::operation::OperationRef;

/// Request body of `POST /cluster/rotate-ca`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RotateCa {
    /// Require a rejoin token from hosts that miss the rotation. Use this if the CA key was stolen.
    #[serde(default)]
    pub strict: bool,
}

/// The cluster CA and the progress of its rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct CaView {
    /// Number of the newest CA, counting from 1.
    pub generation: u32,
    pub phase: CaPhase,
    /// The trusted root certificates as PEM, newest first.
    pub ca_pem: String,
    /// Nodes that have not completed the phase, such as `member m2`, as seen by the responding
    /// member. Empty without permission to read keys.
    pub waiting_for: Vec<String>,
    /// Hosts that missed a rotation and may re-enrol with their old certificate. Empty without
    /// permission to read keys.
    pub absent_hosts: Vec<Name>,
    /// The running or latest rotation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub operation: Option<OperationRef>,
}
