//! `federation`: compares operations across clusters with the same operations within one cluster.

use std::path::PathBuf;

use anyhow::{Context, Result};
use novacron_tests::lab::binaries::Binaries;

use crate::harness::report::Report;
use crate::harness::{machine, progress};

mod migration;
mod view;

#[derive(Debug, clap::Args)]
pub(crate) struct FederationArguments {
    /// Repeat each measurement less often
    #[arg(long)]
    quick: bool,
    /// Measure only the given case
    #[arg(long, value_enum)]
    only: Option<FederationCase>,
    /// Write results to this file [default: bench/federation.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum FederationCase {
    /// Migrate a running guest to another cluster
    Migration,
    /// List the VMs of 20 peers, one of which is dead
    View,
}

pub(crate) fn run(arguments: FederationArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = arguments.out.unwrap_or_else(|| binaries.target.join("bench/federation.jsonl"));
    let is_wanted = |case| arguments.only.is_none_or(|only| only == case);
    let mut report = Report::default();
    progress(&machine::description());
    if is_wanted(FederationCase::Migration) {
        let runs = if arguments.quick { 1 } else { 3 };
        migration::run(&mut report, runs).context("measure migration between clusters")?;
    }
    if is_wanted(FederationCase::View) {
        let rounds = if arguments.quick { 20 } else { 200 };
        view::run(&mut report, binaries, rounds).context("measure the combined VM list")?;
    }
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}
