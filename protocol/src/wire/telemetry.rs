//! The data model of metrics, and the messages that carry them.
//!
//! A *source* (a host or member) produces one *row* of integers per interval, with one value for
//! each series of its [`Layout`]. The source and the time identify a row.

mod batch;
pub mod call;
pub mod catalog;
mod coverage;
mod ownership;
mod series;
pub mod trace;

pub use batch::{BATCH_SAMPLES_MAX, Batch, BatchBuilder, HOURLY_SERIES_MAX, LAYOUT_SERIES_MAX};
pub use call::{TelemetryRequest, TelemetryResponse};
pub use coverage::{Coverage, Tier, TimeSpan};
pub use ownership::owners;
pub use series::{Layout, MISSING, Metric, MetricKind, STAT_LABEL, SampleError, SeriesKey};
pub use trace::TraceParent;
