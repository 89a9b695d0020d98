//! Verifies the simulator's checks: injects each known bug and counts the seeds needed to detect
//! it. An optional argument names a single bug.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use novacron_protocol::planted::{self, InjectedBug};
use novacron_simulator::case::{CaseLimits, Scenario};
use novacron_simulator::checks::Invariant;
use novacron_simulator::runner::batch::run_seeds;

/// The simulator must detect each injected bug within this many runs, each with its own seed.
const SEEDS_MAX: u64 = 200;
/// The same for the site scenario, whose runs take a tenth of the time. The agent hides most grants
/// of a revoked lease, so only about one run in 200 shows that bug.
const SITE_SEEDS_MAX: u64 = 2_000;
/// Number of simulations to run in parallel before checking whether one detected the injected bug.
const BATCH: u64 = 4;
/// Simulated duration of the run for each seed.
const LENGTH: Duration = Duration::from_secs(600);

fn main() -> ExitCode {
    let first = u64::from(rand::random::<u32>());
    let named = std::env::args().nth(1);
    let is_wanted =
        |bug: &InjectedBug| named.as_ref().is_none_or(|name| *name == format!("{bug:?}"));
    let bugs: Vec<InjectedBug> = InjectedBug::ALL.into_iter().filter(is_wanted).collect();
    if bugs.is_empty() {
        eprintln!("no such bug; there are {:?}", InjectedBug::ALL);
        return ExitCode::FAILURE;
    }
    let missed = bugs.iter().filter(|bug| !is_found(**bug, first)).count();
    println!("bugs={} missed={missed}", bugs.len());
    if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn is_found(bug: InjectedBug, first: u64) -> bool {
    planted::inject(bug);
    let (started, name) = (Instant::now(), format!("{bug:?}"));
    let scenario = match bug {
        InjectedBug::DenyHandover | InjectedBug::IgnoreAbort => Scenario::Federation,
        InjectedBug::RecreateMissingDisk
        | InjectedBug::OvertakeBackup
        | InjectedBug::KeepFutureTime
        | InjectedBug::WriteBeforeRetraction
        | InjectedBug::TrustFirstHost => Scenario::Data,
        _ if InjectedBug::IN_LEASE_PROTOCOL.contains(&bug) => Scenario::Site,
        _ => Scenario::Cluster,
    };
    let limits = CaseLimits { length: LENGTH, scenario, clients: None, faults: None };
    let seeds_max = if scenario == Scenario::Site { SITE_SEEDS_MAX } else { SEEDS_MAX };
    // The search for a lease bug is long enough to meet an unrelated failure.
    let is_symptom = |invariant| {
        scenario != Scenario::Site
            || matches!(invariant, Invariant::LeasesDoNotOverlap | Invariant::VmsRunOnce)
    };
    for batch in (first..first + seeds_max).step_by(BATCH as usize) {
        let mut found = Vec::new();
        run_seeds(batch, BATCH, &limits, |(case, result)| {
            let failure = result.err().filter(|it| is_symptom(it.violation.invariant));
            found.extend(failure.map(|failure| (case.seed, failure.violation.to_string())));
        });
        if let Some((seed, violation)) = found.into_iter().min() {
            let (seeds, took) = (seed - first + 1, started.elapsed().as_secs_f64());
            let summary = violation.lines().next().unwrap_or_default();
            println!("{name:<22} seed {seeds:>3}, {took:>5.1} s  {summary}");
            return true;
        }
    }
    println!("{name:<22} not found by {seeds_max} seeds from {first} on");
    false
}
