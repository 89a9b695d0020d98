//! Types for work between peered clusters.

pub mod image;
pub mod mapping;
pub mod migration;
pub mod peer;
pub mod placement;
pub mod recovery;
pub mod summary;
pub mod token;
