//! Randomised tests of HA leases, which allow a host to run its HA VMs for a limited time. The
//! tests run the real decision logic of the control plane and the agents.
//!
//! Injected faults include clock drift, late and lost messages, stale leaders, agent hangs and
//! crashes, slow libvirt calls and power cuts. An HA VM must never run on two hosts at once, and
//! must run again once the faults end.
//!
//! Set `LEASE_SEEDS=10000` to run more random seeds, or `LEASE_SEED=17` to run a single seed.

mod world;

use self::world::World;

fn variable(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|text| text.parse().expect("a number"))
}

fn run_histories(default_seeds: u64) {
    let seeds = match variable("LEASE_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..variable("LEASE_SEEDS").unwrap_or(default_seeds),
    };
    for seed in seeds {
        let mut world = World::new(seed);
        world.run_without_faults(20_000);
        world.run_with_faults(90_000);
        world.run_without_faults(90_000);
        world.check_all_run();
    }
}

fn run_failovers(seeds: u64) {
    for seed in 0..seeds {
        let mut world = World::new(seed);
        world.run_without_faults(20_000);
        let (took_ms, moved) = world.lose_a_host();
        assert!(moved > 0, "seed {seed}: the lost host had no VMs");
        assert!(took_ms <= 30_000, "seed {seed}: after {took_ms} ms");
    }
}

#[test]
fn protected_vm_never_runs_twice_and_runs_again_after_faults() {
    run_histories(6);
}

#[test]
fn failover_completes_within_ten_seconds_of_lease_expiry() {
    run_failovers(10);
}

mod long {
    #[test]
    fn protected_vm_never_runs_twice_and_runs_again_after_faults() {
        super::run_histories(150);
    }

    #[test]
    fn failover_completes_within_ten_seconds_of_lease_expiry() {
        super::run_failovers(100);
    }
}
