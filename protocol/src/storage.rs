//! Images, pools, volumes and disk replicas.

pub mod copy;
pub mod disk_move;
pub mod drive;
pub mod encryption;
pub mod export;
pub mod image;
pub mod missing;
pub mod pool;
pub mod replica;
pub mod trash;
pub mod volume;
