//! Storage pools and their backends.

mod ceph;
mod conformance;
pub(crate) mod copies;
mod counter;
mod disk_full;
mod encryption;
mod failover;
mod guest;
mod moves;
mod pools;
mod replication;
pub(crate) mod trash;
