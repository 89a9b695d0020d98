//! Randomised tests of leases, with the real fleet controller and agent core.
//!
//! Faults include clock drift, late and lost messages, stale leaders, agent hangs and crashes, slow
//! libvirt calls and power cuts. A VM that needs a lease must never run twice, and must run again
//! once the faults end. Set `LEASE_SEEDS=10000` for more histories, or `LEASE_SEED=17` for one.

use crate::lease::World;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

#[test]
fn no_protected_vm_ever_runs_twice_and_each_runs_again() {
    let seeds = match variable("LEASE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..variable("LEASE_SEEDS").unwrap_or(150),
    };
    for seed in seeds {
        let mut world = World::new(seed);
        world.run_without_faults(20_000);
        world.run_with_faults(90_000);
        world.run_without_faults(90_000);
        world.check_all_run();
    }
}

#[test]
fn failover_completes_within_ten_seconds_of_lease_expiry() {
    for seed in 0..100 {
        let mut world = World::new(seed);
        world.run_without_faults(20_000);
        let (took_ms, moved) = world.lose_a_host();
        assert!(moved > 0, "seed {seed}: the lost host had no VMs");
        assert!(took_ms <= 30_000, "seed {seed}: after {took_ms} ms");
    }
}
