//! Metric collection, history, export, alerts and traces.


mod history;
mod query;
mod traces;
