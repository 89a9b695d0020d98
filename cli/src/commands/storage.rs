//! Commands for storage pools and volumes.

pub(crate) mod disk_move;
pub(super) mod pool;
pub(super) mod volume;
