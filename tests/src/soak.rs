//! The soak test: a fleet with real guests uses its features under random faults for a given time.
//!
//! Each round sends requests while one fault is active, waits until the fleet has converged, checks
//! the invariants and samples the daemons' resource use. The first and last rounds have no fault,
//! so all their requests must succeed.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use rand::SeedableRng;
use rand::rngs::StdRng;

mod checks;
mod faults;
mod guests;
mod resources;
mod workload;

use faults::Fault;
use guests::GuestMonitor;
use resources::ResourceHistory;
use workload::Workload;

use crate::lab::hypervisor::Driver;
use crate::lab::{Lab, Plan};
use crate::wait;

/// Injects faults for `duration`, and prints each round and a table of resource use. `seed`
/// determines the requests and faults, but not the timing of the daemons.
///
/// # Errors
/// If an invariant is violated, or resource use keeps growing in a run of at least 15 minutes. The
/// fleet's logs are then saved.
pub fn run(duration: Duration, seed: u64) -> Result<()> {
    println!("soak: {} minutes, seed {seed}", duration.as_secs() / 60);
    let plan = Plan { name: "soak".to_owned(), members: 3, hosts: 3, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    for member in &lab.members {
        // Slow ticks avoid spurious elections, and frequent snapshots compact the log in the run.
        member.append_config("[raft]\ntick_ms = 60\nsnapshot_every = 200\n")?;
    }
    lab.start()?;
    workload::set_up(&mut lab).context("set up the workload")?;
    let monitor = GuestMonitor::start(&lab)?;
    let rng = StdRng::seed_from_u64(seed);
    let mut soak = Soak { lab, rng, workload: Workload::new(), monitor };
    let mut history = ResourceHistory::default();
    let outcome = soak.run_rounds(duration, &mut history);
    let growing = history.print();
    outcome.with_context(|| format!("seed {seed}"))?;
    if duration < LEVEL_AFTER {
        println!("soak: growth is not an error in a run of under {LEVEL_AFTER:?}");
    } else {
        ensure!(history.samples() >= SAMPLES_MIN, "too few rounds to compare resource use");
        ensure!(growing.is_empty(), "resource use does not level off: {}", growing.join(", "));
    }
    println!("soak: passed; {}", soak.workload);
    drop(soak.monitor);
    soak.lab.take_down()
}

struct Soak {
    monitor: GuestMonitor,
    lab: Lab,
    rng: StdRng,
    workload: Workload,
}

impl Soak {
    fn run_rounds(&mut self, duration: Duration, history: &mut ResourceHistory) -> Result<()> {
        self.run_round("first round", None)?;
        workload::start_schedules(&self.lab)?;
        let started = Instant::now();
        while started.elapsed() < duration {
            let fault = Fault::draw(&mut self.rng, &self.lab.plan);
            let (number, at_s) = (history.samples() + 1, started.elapsed().as_secs());
            self.run_round(&format!("round {number} at {at_s} s: {fault}"), Some(fault))?;
            history.sample(&self.lab)?;
        }
        workload::stop_schedules(&self.lab)?;
        self.run_round("last round", None)?;
        checks::final_state(&self.lab).context("check the final state")
    }

    fn run_round(&mut self, title: &str, fault: Option<Fault>) -> Result<()> {
        println!("{title}");
        let Self { lab, rng, workload, monitor } = self;
        let (cli, batches) = (lab.cli(), workload.draw(rng, fault.is_none()));
        let outcomes = thread::scope(|scope| {
            let clients =
                Vec::from_iter(batches.iter().map(|batch| scope.spawn(|| batch.send(&cli))));
            fault.map_or(Ok(()), |fault| fault.inject(lab))?;
            let joined = clients.into_iter().map(|it| it.join().expect("clients do not panic"));
            anyhow::Ok(Vec::from_iter(joined.flatten()))
        })?;
        let failures = workload.record(&outcomes);
        ensure!(fault.is_some() || failures == 0, "{title}: requests failed without a fault");
        let settled = wait::until("the fleet to converge", CONVERGE_LIMIT, || {
            // Waiting cannot repair these violations.
            if let Err(error) = monitor.check().and_then(|()| checks::daemons_run(lab)) {
                return Ok(Some(Err(error)));
            }
            checks::converged(lab)?;
            workload.compare(&cli)?;
            Ok(Some(Ok(())))
        });
        settled.flatten().and_then(|()| monitor.await_writes()).context(title.to_owned())?;
        // The trash would look like a leak of disk space.
        lab.cli().run_line("trash purge --all").map(drop)
    }
}

/// Timeout for recovery from a fault. Covers a failover and a boot on a loaded machine.
const CONVERGE_LIMIT: Duration = Duration::from_secs(240);
/// Shortest run whose resource use must level off. In shorter runs, caches are still filling.
const LEVEL_AFTER: Duration = Duration::from_secs(15 * 60);
const SAMPLES_MIN: usize = 9;
