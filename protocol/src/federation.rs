//! Types for work between peered clusters.

pub mod image;
pub mod mapping;
pub mod migration;
pub mod peer;
pub mod placement;
pub mod recovery;
pub mod token;
pub mod view;
pub mod wire;
