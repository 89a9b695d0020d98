//! Projects and their quotas.

use novacron_protocol::ObjectId;
use novacron_protocol::identity::project::{ProjectSpec, QuotaUsage};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// A project and its current usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct ProjectView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: ProjectSpec,
    pub usage: QuotaUsage,
}
