//! Peers, recovery plans, and the combined view of several clusters.

pub mod peer;
pub mod placement;
pub mod recovery;
pub mod view;
