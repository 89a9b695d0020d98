//! Tests of the congestion controller on a simulated network. Pass `--nocapture` to see the
//! measurements.

mod cubic;
mod duplex;
mod fairness;
mod figures;
mod flow;
mod hostile;
mod random;
mod sim;
mod story;
