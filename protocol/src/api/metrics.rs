//! Metric queries and alerts.

pub mod alert;
pub mod query;

pub use query::{
    Aggregation, InvalidQuery, LabelMatcher, MetricInfo, MetricNames, QueryRange, QueryResult,
    ResultSeries, SeriesLabels, SeriesQuery, WindowFunction,
};
