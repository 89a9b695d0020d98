//! Images, volumes and disk replicas.

pub mod export;
pub mod image;
pub mod replica;
pub mod volume;
