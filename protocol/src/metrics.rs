//! Metric queries and alerts.

pub mod alert;
pub mod query;

pub use self::query::{
    Aggregation, InvalidQuery, LabelMatcher, QueryRange, QueryResult, ResultSeries, SeriesLabels,
    SeriesQuery, WindowFunction,
};
