//! Images, volumes and disk replicas.

pub mod image;
pub mod replica;
pub mod volume;
