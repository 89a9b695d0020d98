//! Tests of the congestion controller on a simulated network. Pass `--nocapture` to see the
//! measurements.

mod cubic;
mod duplex;
mod fairness;
mod flow;
mod goodput;
mod hostile;
mod scenarios;
mod sim;
