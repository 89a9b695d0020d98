//! Integration tests of backup repositories.
#![allow(clippy::unwrap_used)]

mod backups;
mod compaction;
mod faults;
mod retention;
mod scopes;
mod stores;
mod support;
