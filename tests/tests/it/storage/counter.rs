//! Helpers for tests with a [`CounterVm`].

use anyhow::Result;
use novacron_tests::lab::Lab;
pub(super) use novacron_tests::lab::counter::{CounterVm, LIMIT};

/// Runs a `novacron` command.
pub(super) fn run(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run_line(line)
}
