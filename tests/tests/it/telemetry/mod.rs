//! Metric collection, history, export, alerts and traces.


mod alerts;
mod guest_load;
mod history;
mod export;
mod query;
mod traces;
