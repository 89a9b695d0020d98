//! Raft traffic between members: the mesh of sessions and snapshot transfer.

pub mod mesh;
pub mod snapshot_transfer;
