//! Storage: pools, VM files, volumes, the image cache and disk copies.

pub mod capacity;
pub mod cloud_init;
pub mod copy;
pub mod images;
pub mod layout;
pub(crate) mod monitor;
pub mod pools;
pub mod trash;
pub mod volumes;
