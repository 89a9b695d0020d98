//! Generic storage of resources.

pub(crate) mod queue;
pub(crate) mod table;
