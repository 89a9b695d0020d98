//! Retention, pruning, verification and copying of backups.

pub(crate) mod prune;
pub(crate) mod retention;
pub(crate) mod sync;
pub(crate) mod verify;
