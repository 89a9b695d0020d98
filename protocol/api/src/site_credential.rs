//! Site credentials.

use novacron_protocol::{Name, ObjectId};
use serde::{Deserialize, Serialize};

use crate::resource::ResourceMeta;

/// The settings of a site credential. They cannot be changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct SiteCredentialInput {
    /// The site whose hosts accept the credential.
    pub site: Name,
}

/// A credential for the page that the hosts of a site serve, without its secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct SiteCredentialView {
    #[serde(flatten)]
    pub meta: ResourceMeta<ObjectId>,
    pub spec: SiteCredentialInput,
}
