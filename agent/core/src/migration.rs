//! Decisions on the source side of a migration.

pub mod mirror;
pub mod source;
