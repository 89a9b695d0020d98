//! Storage and queries for metric history.
//!
//! Calls block on file I/O. The crate starts no threads and reads no clock.

pub mod query;
pub mod store;

pub use store::{HourSummary, SeriesData, Store, StoreError, StoreOptions, StoreStats};
