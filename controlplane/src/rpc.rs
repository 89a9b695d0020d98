//! Serves the QUIC sessions of agents, other members and joining nodes.

pub mod admission;
pub mod authority;
pub mod bandwidth_profile;
mod forwarding;
pub mod repository_relay;
pub mod sessions;
pub mod site_links;
mod witness;
