//! Peer clusters, and the objects that this cluster keeps for work with them.

pub mod peer;
pub mod recovery;
pub mod reservation;
