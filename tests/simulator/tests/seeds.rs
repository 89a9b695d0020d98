//! Runs the simulator with random seeds, and checks its determinism and leader stability.

use std::time::Duration;

use novacron_simulator::case::{CaseLimits, TestCase};
use novacron_simulator::faults::{Fault, FaultKind, FaultTarget};
use novacron_simulator::runner::batch::run_seeds;
use novacron_simulator::runner::run::run;
use novacron_simulator::trace::TraceLog;

/// Default number of random seeds. `NOVACRON_SEEDS` overrides it.
const SEEDS: u64 = 200;
/// Simulated duration of each seed.
const LENGTH: Duration = Duration::from_secs(120);

fn limits(length: Duration) -> CaseLimits {
    CaseLimits { length, clients: None, faults: None }
}

#[test]
fn random_seeds_keep_all_invariants() {
    let seeds = std::env::var("NOVACRON_SEEDS").ok().and_then(|text| text.parse().ok());
    let first = u64::from(rand::random::<u32>());
    let mut failed = Vec::new();
    run_seeds(first, seeds.unwrap_or(SEEDS), &limits(LENGTH), |(case, result)| {
        failed.extend(result.err().map(|failure| format!("{case}\n  {}", failure.violation)));
    });
    assert!(failed.is_empty(), "seeds from {first}:\n{}", failed.join("\n"));
}

#[test]
fn runs_are_deterministic() {
    let case = TestCase::new(11, &limits(LENGTH));
    let first = run(&case, TraceLog::default());
    assert_eq!(first, run(&case, TraceLog::default()));
    assert!(first.is_ok_and(|summary| summary.requests > 10));
}

#[test]
fn packet_loss_and_disk_stalls_cause_no_election() {
    let length = Duration::from_secs(640);
    for seed in 0..4 {
        let calm = CaseLimits { length, clients: None, faults: Some(Vec::new()) };
        let calm = TestCase { members: 3, ..TestCase::new(seed, &calm) };
        let last = calm.quiet_at();
        let begins = (5..).step_by(7).map(Duration::from_secs).take_while(|at| *at < last);
        let stalls = begins.enumerate().map(|(number, at)| {
            let target = FaultTarget::Member(number % 3);
            let until = at + Duration::from_secs(2);
            Fault { number, at, until, kind: FaultKind::SlowDisk { target, ms: 500 } }
        });
        let loss = Fault {
            number: 1_000,
            at: Duration::from_secs(4),
            until: last,
            kind: FaultKind::Lossy { permille: 10 },
        };
        let rough = TestCase { faults: stalls.chain([loss]).collect(), ..calm.clone() };
        let terms = [calm, rough].map(|case| run(&case, TraceLog::default()).unwrap().term);
        assert_eq!(terms[0], terms[1], "seed {seed}: there was a needless election");
    }
}
