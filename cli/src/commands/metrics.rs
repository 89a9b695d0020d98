//! Commands that read the metrics history.

pub(crate) mod alert;
pub(super) mod chart;
pub(super) mod query;
#[cfg(test)]
mod tests;
pub(super) mod top;
mod usage;
