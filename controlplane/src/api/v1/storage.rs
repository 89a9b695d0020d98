//! Handlers for storage pools, volumes and the trash.

pub(super) mod pool;
pub(super) mod trash;
pub(super) mod volume;
