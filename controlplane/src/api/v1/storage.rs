//! Handlers for storage pools and volumes.

pub(super) mod pool;
pub(super) mod volume;
