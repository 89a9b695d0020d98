//! Communication with the control plane: joining, sessions, RPCs and bandwidth caps.

pub(crate) mod bandwidth_caps;
pub mod claim;
pub(crate) mod diagnosis;
pub mod join;
pub mod members;
pub(crate) mod repository_link;
pub mod rpc;
pub(crate) mod site_peers;
mod trust;
pub(crate) mod unlock;
pub mod uplink;
