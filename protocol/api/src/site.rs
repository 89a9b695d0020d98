//! Sites.

use novacron_protocol::ObjectId;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::site::status::SiteStatus;
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A group of hosts that share a fast network, and fail over among themselves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SiteSpec,
    pub status: SiteStatus,
}
