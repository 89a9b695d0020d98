//! RPCs between members of peered clusters.
//!
//! They are encoded as CBOR, so variant and field names are part of the format.

use serde::{Deserialize, Serialize};

use crate::federation::image::{ImageRequest, ImageResponse};
use crate::federation::migration::{MoveRequest, MoveResponse};
use crate::federation::peer::PeerContact;
use crate::federation::recovery::PlanReport;
use crate::federation::summary::{SummaryRequest, SummaryResponse};
use crate::identity::access::PermissionRule;
use crate::{Digest, Name, UserId};

/// A request to a member of a peer cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum FederationRequest {
    /// Checks the link. The response is [`FederationResponse::Pong`].
    Ping,
    /// Replaces the callee's copy of the caller's CAs and addresses.
    Announce(PeerContact),
    /// Runs an API request for a user of the caller. Its body follows on the stream.
    Api(ForwardedRequest),
    /// Reads what the caller may see of the callee, for the combined view.
    Summary(SummaryRequest),
    /// Copies an image to the callee.
    Image(ImageRequest),
    /// Tells the callee the caller's side of a recovery plan.
    Recovery(Box<PlanReport>),
    /// Advances the migration of a VM between the two clusters.
    Move(MoveRequest),
}

/// The response to a [`FederationRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum FederationResponse {
    /// The request succeeded and has no result.
    Done,
    /// `known` is the [digest](PeerContact::digest) of what the callee has stored about the caller.
    Pong {
        known: Digest,
    },
    /// The head of an HTTP response. Its body follows on the stream.
    Api {
        status: u16,
        headers: Vec<(String, String)>,
    },
    Summary(SummaryResponse),
    Image(ImageResponse),
    /// The report is committed. `has_plan` tells whether the callee has the plan now.
    Recovery {
        has_plan: bool,
    },
    Move(MoveResponse),
}

crate::impl_tagged!(FederationRequest, FederationResponse);

/// The head of an HTTP request that a cluster forwards to a peer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedRequest {
    pub user: ForwardedUser,
    pub method: String,
    /// The path and query. The project is that of `user`.
    pub uri: String,
    pub headers: Vec<(String, String)>,
}

/// A user as their own cluster describes them. The peer limits `permissions` to what it has granted
/// to that cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardedUser {
    pub id: UserId,
    pub name: Name,
    pub project: Name,
    /// The user's permissions in `project` in their own cluster.
    pub permissions: Vec<PermissionRule>,
}
