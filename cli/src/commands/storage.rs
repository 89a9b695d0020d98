//! Commands for storage pools, volumes and the trash.

pub(crate) mod disk_move;
pub(super) mod pool;
pub(crate) mod trash;
pub(super) mod volume;
