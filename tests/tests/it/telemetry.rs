//! Metric collection, history, export, alerts and traces.

mod alerts;
mod export;
mod fixture;
mod guest_load;
mod history;
mod query;
mod traces;
