//! Runs simulation seeds and prints how to reproduce each failure.

use std::io::Write as _;
use std::num::ParseIntError;
use std::process::ExitCode;
use std::str::FromStr;
use std::time::{Duration, Instant};

use clap::Parser;
use novacron_simulator::case::{CaseLimits, Scenario, TestCase};
use novacron_simulator::env::trace::TraceLog;
use novacron_simulator::runner::batch::run_seeds;
use novacron_simulator::runner::run::{Failure, run};
use novacron_simulator::runner::shrink::shrink;
use novacron_simulator::world::RunSummary;

/// Simulate the control plane under faults and check its invariants
#[derive(Debug, Parser)]
struct Options {
    /// Set the number of simulation runs, each with its own random seed
    #[arg(long, default_value_t = 200)]
    seeds: u64,
    /// Start the runs at this seed instead of a random one
    #[arg(long)]
    first_seed: Option<u64>,
    /// Run a single simulation with the given random seed
    #[arg(long)]
    seed: Option<u64>,
    /// Set the simulated duration of each run, in seconds
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Select the scenario
    #[arg(long, value_enum, default_value = "cluster")]
    scenario: Scenario,
    /// Limit the search for a smaller failing case, in seconds
    #[arg(long, default_value_t = 60)]
    shrink_seconds: u64,
    /// Override the number of clients
    #[arg(long)]
    clients: Option<usize>,
    /// Select which of the generated faults to inject: all, none, or fault numbers such as 3,7
    #[arg(long, default_value = "all")]
    faults: FaultSelection,
}

/// The parsed `--faults` option: indexes into the list of faults generated from the seed. `None`
/// selects all faults.
#[derive(Debug, Clone)]
struct FaultSelection(Option<Vec<usize>>);

impl FromStr for FaultSelection {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        match text {
            "all" => Ok(Self(None)),
            "none" => Ok(Self(Some(Vec::new()))),
            numbers => {
                numbers.split(',').map(str::parse).collect::<Result<_, _>>().map(Some).map(Self)
            }
        }
    }
}

fn main() -> ExitCode {
    let options = Options::parse();
    let limits = CaseLimits {
        length: Duration::from_secs(options.seconds),
        scenario: options.scenario,
        clients: options.clients,
        faults: options.faults.0,
    };
    let (first, seeds) = match options.seed {
        Some(seed) => (seed, 1),
        // A 32-bit seed is short enough to type.
        None => (options.first_seed.unwrap_or(rand::random::<u32>().into()), options.seeds),
    };
    let started = Instant::now();
    let (total, failed) =
        run_and_report(first, seeds, &limits, Duration::from_secs(options.shrink_seconds));
    let took = started.elapsed().as_secs_f64();
    let RunSummary { events, entries, requests, partitions, failovers, .. } = total;
    println!("seeds {first} to {}, {} s each, in {took:.1} s", first + seeds - 1, options.seconds);
    println!("{events} events, {entries} entries, {requests} requests");
    println!("{partitions} partitions, {failovers} failovers");
    println!("{} migrations, {} group instances", total.migrations, total.instances);
    if options.scenario == Scenario::Data {
        println!("{} backups, {} restores and recoveries", total.backups, total.recoveries);
    }
    if options.scenario == Scenario::Federation {
        println!("{} handovers between the clusters", total.cluster_migrations);
    }
    println!("seeds={seeds} failed={failed}");
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs a simulation for each seed and reports failures. The first failing test case is minimized
/// and printed with its event trace.
fn run_and_report(
    first: u64,
    seeds: u64,
    limits: &CaseLimits,
    shrinking: Duration,
) -> (RunSummary, u64) {
    let (mut total, mut failed) = (RunSummary::default(), 0);
    run_seeds(first, seeds, limits, |(case, result)| match result {
        Ok(summary) => {
            total.events += summary.events;
            total.entries += summary.entries;
            total.requests += summary.requests;
            total.partitions += summary.partitions;
            total.failovers += summary.failovers;
            total.migrations += summary.migrations;
            total.cluster_migrations += summary.cluster_migrations;
            total.instances += summary.instances;
            total.backups += summary.backups;
            total.recoveries += summary.recoveries;
        }
        Err(failure) => {
            failed += 1;
            report_failure(&case, &failure, (failed == 1).then_some(shrinking));
        }
    });
    (total, failed)
}

fn report_failure(case: &TestCase, failure: &Failure, shrinking: Option<Duration>) {
    let at = failure.at.as_secs_f64();
    println!("\nseed {} violated an invariant after {at:.6} s\n  {}", case.seed, failure.violation);
    println!("  reproduce: {case}");
    let Some(budget) = shrinking else { return };
    let _ = std::io::stdout().flush();
    let smaller = shrink(case, failure, budget);
    let shown = match run(&smaller, TraceLog::enabled()) {
        Err(failure) => failure,
        // If the bug is nondeterministic, the minimized test case may pass this time. Report the
        // original failure instead.
        Ok(_) => failure.clone(),
    };
    println!("  smaller: {smaller}");
    for fault in &smaller.faults {
        println!("    fault {fault}");
    }
    println!("  last events:");
    for line in &shown.trace_log {
        println!("  {line}");
    }
    println!("  {}", shown.violation);
}
