//! Retention, pruning, verification and copying of backups.

mod compaction;
pub(crate) mod prune;
pub(crate) mod retention;
pub(crate) mod sync;
pub(crate) mod verify;
