//! Leases, both sides of them: the leader's loops and the agents' cores over random histories.
//!
//! Clocks run at different speeds. Messages are late or lost, leaders change and old ones go on for a
//! while, agents freeze, die and start anew, libvirt is slow, machines lose their power. Whatever
//! comes: no VM that needs a lease runs on two machines, and when calm returns each runs on one.
//! `LEASE_SEEDS=10000` plays more histories, `LEASE_SEED=17` that one.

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
        world.calm(20_000);
        world.adversity(90_000);
        world.calm(90_000);
        world.check_all_run();
    }
}

#[test]
fn the_vms_of_a_host_that_is_lost_for_good_run_elsewhere_within_its_lease_and_ten_seconds() {
    for seed in 0..100 {
        let mut world = World::new(seed);
        world.calm(20_000);
        let (took_ms, moved) = world.lose_a_host();
        assert!(moved > 0, "seed {seed}: nothing ran there");
        assert!(took_ms <= 30_000, "seed {seed}: after {took_ms} ms");
    }
}
