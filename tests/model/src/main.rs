//! Checks the lease protocol for sites of two and three hosts. Then injects known bugs one at a
//! time, and checks that each is found.

use std::process::ExitCode;
use std::time::Instant;

use novacron_model::{Budget, SiteModel};
use novacron_protocol::planted::{self, InjectedBug};

/// Each model trades one kind of step for another, because the number of states grows with all.
const MODELS: [SiteModel; 4] = [
    model(2, Budget { changes: 2, revocations: 2, clock_steps: 2, faults: 0 }),
    model(2, Budget { changes: 2, revocations: 1, clock_steps: 2, faults: 1 }),
    model(3, Budget { changes: 2, revocations: 1, clock_steps: 1, faults: 0 }),
    model(3, Budget { changes: 1, revocations: 1, clock_steps: 1, faults: 1 }),
];

const fn model(hosts: usize, budget: Budget) -> SiteModel {
    SiteModel { hosts, budget }
}

fn main() -> ExitCode {
    // The models run first, because an injected bug stays.
    let mut results = Vec::from(MODELS.map(holds));
    results.extend(InjectedBug::IN_LEASE_PROTOCOL.map(is_found));
    let failed = results.iter().filter(|has_passed| !**has_passed).count();
    println!("{} passed, {failed} failed", results.len() - failed);
    if failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

fn holds(model: SiteModel) -> bool {
    let (began, result) = (Instant::now(), model.check());
    println!("{model:?}: {result:?} in {:.0?}", began.elapsed());
    result.is_ok()
}

fn is_found(bug: InjectedBug) -> bool {
    planted::inject(bug);
    let (began, mut errors) = (Instant::now(), MODELS.iter().filter_map(|it| it.check().err()));
    let violation = errors.find(|error| error.contains("is violated"));
    let summary =
        violation.as_deref().map_or("not found", |text| text.lines().next().unwrap_or(text));
    println!("{bug:?}: {summary} ({:.0?})", began.elapsed());
    violation.is_some()
}
