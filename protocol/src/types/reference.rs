//! The id and name of a host or VM, as other objects refer to it.

use serde::{Deserialize, Serialize};

use crate::{HostId, Name, VmId};

/// Reference to a host by id and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct HostRef {
    pub id: HostId,
    pub name: Name,
}

/// Reference to a VM by id and name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct VmRef {
    pub id: VmId,
    pub name: Name,
}
