//! Metric history and its replication, queries, export, alerts and traces.

pub mod alert;
pub mod export;
pub mod labels;
pub mod notify;
pub mod query;
pub mod spans;
mod sync;
pub(crate) mod usage;

pub use sync::{IngestError, Telemetry};
