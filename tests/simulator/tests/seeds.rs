//! Runs the simulator on a range of seeds, and checks its determinism and leader stability.

use std::time::Duration;

use novacron_simulator::case::{CaseLimits, Scenario, TestCase};
use novacron_simulator::env::disk::SurvivingWrites;
use novacron_simulator::env::faults::site::SiteFault;
use novacron_simulator::env::faults::{Fault, FaultKind, FaultTarget};
use novacron_simulator::env::trace::TraceLog;
use novacron_simulator::runner::batch::run_seeds;
use novacron_simulator::runner::run::{Failure, run};

/// Simulated duration of each run.
const LENGTH: Duration = Duration::from_secs(120);

fn limits(length: Duration) -> CaseLimits {
    CaseLimits { length, scenario: Scenario::Cluster, clients: None, faults: None }
}

/// `make test SUITE=sim` runs the same checks on many random seeds.
#[test]
fn fixed_seeds_keep_all_invariants() {
    let (mut failed, mut migrations, mut instances) = (Vec::new(), 0, 0);
    run_seeds(0, 14, &limits(LENGTH), |(case, result)| {
        migrations += result.as_ref().map_or(0, |summary| summary.migrations);
        instances += result.as_ref().map_or(0, |summary| summary.instances);
        failed.extend(result.err().map(|failure| format!("{case}\n  {}", failure.violation)));
    });
    assert!(failed.is_empty(), "{}", failed.join("\n"));
    assert!(migrations > 0 && instances > 0, "{migrations} migrations, {instances} instances");
}

#[test]
fn an_ha_vm_never_runs_twice_and_runs_again_after_faults() {
    check_sites(12);
}

fn check_sites(seeds: u64) {
    let (limits, mut failovers) =
        (CaseLimits { scenario: Scenario::Site, ..limits(Duration::from_secs(240)) }, 0);
    run_seeds(0, seeds, &limits, |(case, result)| {
        failovers +=
            result.unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation)).failovers;
    });
    assert!(failovers > 0);
}

/// Runs a site through `faults`, each with its start and end in seconds. Returns the number of
/// failovers.
fn run_site(seed: u64, hosts: usize, faults: &[(u64, u64, FaultKind)]) -> u64 {
    let fault = |(number, &(at, until, kind))| Fault {
        number,
        at: Duration::from_secs(at),
        until: Duration::from_secs(until),
        kind,
    };
    let limits = CaseLimits { scenario: Scenario::Site, ..limits(Duration::from_secs(140)) };
    let case = TestCase {
        hosts,
        faults: faults.iter().enumerate().map(fault).collect(),
        ..TestCase::new(seed, &limits)
    };
    let failure =
        |it: Failure| panic!("seed {seed}: {}\n{}", it.violation, it.trace_log.join("\n"));
    run(&case, TraceLog::enabled()).unwrap_or_else(failure).failovers
}

const NO_UPLINK: FaultKind = FaultKind::Site(SiteFault::UplinkCut { host: None });

#[test]
fn failover_completes_within_ten_seconds_of_lease_expiry() {
    check_failovers(4);
}

/// The scenario itself checks the time.
fn check_failovers(seeds: u64) {
    let lost = (60, 100, FaultKind::HostPowerCut { host: 0 });
    for seed in 0..seeds {
        assert!(
            run_site(seed, 2, &[lost, (60, 60, FaultKind::Site(SiteFault::LeaderChanges))]) > 0
        );
        assert!(run_site(seed, 2, &[lost]) > 0);
        // Of three hosts, the first may get only the VM without HA.
        let lost = (60, 100, FaultKind::HostPowerCut { host: 1 });
        assert!(run_site(seed, 3, &[(45, 100, NO_UPLINK), lost]) > 0);
    }
}

#[test]
fn two_hosts_without_an_uplink_fail_over_only_by_hand() {
    let faults = [(45, 100, NO_UPLINK), (60, 90, FaultKind::HostPowerCut { host: 0 })];
    let by_hand = (70, 70, FaultKind::Site(SiteFault::TakenOverByHand { host: 1, peer: 0 }));
    assert_eq!(run_site(0, 2, &faults), 0);
    assert!(run_site(0, 2, &[faults[0], faults[1], by_hand]) > 0);
}

/// In the first run, the control plane confirms the takeover just after the host has rejoined. In
/// the second, only a third host knows of it, because the new host is off. In the third, only the new
/// host knows, and its agent is stopped.
#[test]
fn reinstalled_host_learns_of_takeovers_from_its_earlier_installation() {
    [1_097_071_462, 1_097_072_236, 32_955_319].into_iter().for_each(replay_site);
}

/// A third host returns with a claim among two hosts that have both been reinstalled since.
#[test]
fn record_of_an_earlier_installation_moves_no_vm() {
    replay_site(4_079_283_637);
}

/// The agent restarts after its peer has answered, and before that is in its journal.
#[test]
fn reinstalled_host_gets_its_lease_after_a_restart_of_its_agent() {
    replay_site(4_079_283_710);
}

/// The control plane is restored after a failover, before the new host has made the VM's disks.
#[test]
fn restored_control_plane_keeps_a_failover_that_is_still_preparing() {
    [2_055_521_407, 2_055_522_396].into_iter().for_each(replay_site);
}

/// A VM fails over twice after the backup that the control plane is restored from.
#[test]
fn restored_control_plane_follows_only_the_last_of_two_takeovers() {
    replay_site_for(213_135_922, Duration::from_secs(400));
}

/// The standby host answers a reinstalled host while its claim on the old record is being decided.
#[test]
fn reinstalled_host_waits_until_its_standby_host_has_its_new_record() {
    replay_site_for(4_082_721_960, Duration::from_secs(320));
}

/// A host returns when only its standby host has accepted its revocation.
#[test]
fn host_that_returns_during_its_revocation_gets_a_new_lease() {
    for seed in [4_082_722_936, 244_230_150] {
        replay_site_for(seed, Duration::from_secs(600));
    }
}

/// A standby host that was replaced while it had no uplink takes the VMs over.
#[test]
fn reinstalled_host_waits_for_a_former_standby_host() {
    replay_site_for(1_547_040_487, Duration::from_secs(540));
}

/// Two of three voters lose their votes while the agent restarts.
#[test]
fn host_replaces_lost_voters_before_its_lease_ends() {
    replay_site(1_547_040_720);
}

#[test]
fn migration_ends_after_its_source_is_reinstalled_and_the_control_plane_restored() {
    replay_site_for(1_547_039_874, Duration::from_secs(600));
}

/// The control plane hears of two takeovers one by one, after it has chosen another standby host.
#[test]
fn host_does_not_get_back_a_vm_that_it_has_lost() {
    replay_site_for(1_021_902_343, Duration::from_secs(560));
}

/// The host that took the VM over is reinstalled, and the former host's agent restarts.
#[test]
fn host_with_an_outdated_set_stays_fenced() {
    replay_site_for(70_666_596, Duration::from_secs(396));
}

/// The source of a migration is reinstalled after the handover, and the destination has no uplink.
#[test]
fn reinstalled_source_does_not_start_a_vm_that_it_has_handed_over() {
    replay_site_for(3_711_301_197, Duration::from_secs(600));
}

/// A restore lowers a VM's epoch, and a peer still has the record of the host's earlier installation.
#[test]
fn reinstalled_host_does_not_take_a_vm_that_it_once_offered() {
    replay_site_for(2_671_337_337, Duration::from_secs(600));
}

/// The restored state still tells the host to remove the VMs that it has since taken back.
#[test]
fn vm_that_its_former_host_has_taken_back_is_known_after_a_restore() {
    replay_site_for(2_703_612_110, Duration::from_secs(600));
}

fn replay_site(seed: u64) {
    replay_site_for(seed, Duration::from_secs(240));
}

fn replay_site_for(seed: u64, length: Duration) {
    let limits = CaseLimits { scenario: Scenario::Site, ..limits(length) };
    run_seeds(seed, 1, &limits, |(case, result)| {
        result.unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation));
    });
}

/// A seed whose site has BMCs and a UPS.
const WITH_BMCS: u64 = 1;

#[test]
fn two_hosts_without_an_uplink_fail_over_if_the_bmc_says_off() {
    let off = |until| (58, until, FaultKind::HostPowerCut { host: 0 });
    assert!(run_site(WITH_BMCS, 2, &[(45, 100, NO_UPLINK), off(100)]) > 0);
    // The host boots about when its BMC answers, and meets its peer only much later.
    let cut = |from, to| (59, 100, FaultKind::Site(SiteFault::LinkCut { from, to }));
    for until in [65, 68, 75] {
        run_site(WITH_BMCS, 2, &[(45, 100, NO_UPLINK), off(until), cut(0, 1), cut(1, 0)]);
    }
}

#[test]
fn shutdown_on_battery_moves_no_vm() {
    let outage = (45, 100, FaultKind::Site(SiteFault::OnBattery));
    for hosts in [2, 3] {
        assert_eq!(run_site(WITH_BMCS, hosts, &[outage]), 0);
    }
}

#[test]
fn restarting_an_agent_moves_no_vm() {
    for hosts in [2, 3] {
        assert_eq!(
            run_site(0, hosts, &[(45, 100, FaultKind::Site(SiteFault::AgentRestarts { host: 0 }))]),
            0
        );
    }
}

#[test]
fn fixed_seeds_lose_no_data() {
    let limits = CaseLimits { scenario: Scenario::Data, ..limits(Duration::from_secs(600)) };
    let (mut backups, mut recoveries) = (0, 0);
    run_seeds(0, 12, &limits, |(case, result)| {
        let summary = result.unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation));
        (backups, recoveries) = (backups + summary.backups, recoveries + summary.recoveries);
    });
    assert!(backups > 0 && recoveries > 0, "{backups} backups, {recoveries} recoveries");
}

#[test]
fn seeds_that_once_lost_data_lose_none() {
    let limits = CaseLimits { scenario: Scenario::Data, ..limits(Duration::from_secs(600)) };
    let seeds = [
        1_246_140_652, // A deleted VM returns after a restore.
        1_246_140_710, // A pending VM gets blank disks.
        3_271_709_408, // A deletion meets a switchover.
        3_271_709_187, // A restore forgets that a replica was passed over.
        353_489_699,   // A reinstalled source denies its handover.
        2_626_772_604, // A host that missed a failover overwrites the newer replica.
        2_807_240_392, // A restore interrupts a deletion after a failover.
        3_145_221_785, // A reinstalled host hides a VM that had left it.
        1_051_742_181, // A former host brings a deleted VM back.
        733_837_507,   // The number of an action is used again after a restore.
        733_838_182,   // Disks from another host's trash overwrite the last replica.
        3_907_340_091, // A late report lists a backup that was purged.
        3_422_852_355, // A restore forgets a guest that has arrived from a reinstalled source.
        19_577_361,    // After a restore, only a migration's source knows of a deletion.
        3_394_333_060, // A deletion reaches the destination between the handover and its record.
    ];
    for seed in seeds {
        let case = TestCase::new(seed, &limits);
        run(&case, TraceLog::default())
            .unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation));
    }
}

/// The VM's host is lost just before a migration to its standby host is requested.
#[test]
fn takeover_that_races_a_migration_starts_from_the_replica() {
    let limits = CaseLimits {
        length: Duration::from_secs(300),
        scenario: Scenario::Data,
        clients: Some(1),
        faults: Some(vec![0, 1]),
    };
    let case = TestCase::new(3_633_937_323, &limits);
    run(&case, TraceLog::default())
        .unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation));
}

#[test]
fn each_vm_has_one_owner_in_two_clusters() {
    // Clusters can peer only after their upgrade, which may take the whole run.
    let is_upgraded = |case: &TestCase| {
        !case.faults.iter().any(|fault| matches!(fault.kind, FaultKind::OlderRelease(_)))
    };
    let limits = CaseLimits { scenario: Scenario::Federation, ..limits(LENGTH) };
    let cases = (0..).map(|seed| TestCase::new(seed, &limits));
    for case in cases.filter(|it| is_upgraded(it) && it.peer().iter().all(is_upgraded)).take(2) {
        let summary = run(&case, TraceLog::default())
            .unwrap_or_else(|failure| panic!("{case}\n  {}", failure.violation));
        assert!(summary.cluster_migrations > 0, "{case}");
    }
}

#[test]
fn rolling_upgrade_keeps_all_invariants() {
    let upgrade = |member: usize| Fault {
        number: member,
        at: Duration::ZERO,
        until: Duration::from_secs(50 + 10 * member as u64),
        kind: FaultKind::OlderRelease(FaultTarget::Member(member)),
    };
    let faults = (0..3).map(upgrade).collect();
    let case = TestCase { members: 3, faults, ..TestCase::new(1, &limits(LENGTH)) };
    assert_eq!(run(&case, TraceLog::default()).err(), None);
}

#[test]
fn shared_pool_fences_a_frozen_host_and_outlasts_the_members() {
    let fault = |number, at_s, until_s, kind| {
        let [at, until] = [at_s, until_s].map(Duration::from_secs);
        Fault { number, at, until, kind }
    };
    let faults = vec![
        fault(0, 20, 80, FaultKind::Blackout(SurvivingWrites::Everything)),
        fault(1, 90, 125, FaultKind::HostFrozen { host: 0 }),
        fault(2, 90, 125, FaultKind::HostFrozen { host: 1 }),
    ];
    // In some runs, the frozen hosts have no running HA VM.
    let fences_a_guest = (0..40).step_by(2).any(|seed| {
        let case = TestCase {
            members: 3,
            hosts: 4,
            has_shared_pool: true,
            faults: faults.clone(),
            ..TestCase::new(seed, &limits(Duration::from_secs(165)))
        };
        run(&case, TraceLog::default()).expect("no violation").fenced_guests > 0
    });
    assert!(fences_a_guest);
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
    check_leader_stability(1, LENGTH);
}

fn check_leader_stability(seeds: u64, length: Duration) {
    for seed in 0..seeds {
        let healthy = CaseLimits {
            length,
            scenario: Scenario::Cluster,
            clients: None,
            faults: Some(Vec::new()),
        };
        let healthy = TestCase { members: 3, ..TestCase::new(seed, &healthy) };
        let last = healthy.quiet_at();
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
        let faulty = TestCase { faults: stalls.chain([loss]).collect(), ..healthy.clone() };
        let terms = [healthy, faulty]
            .map(|case| run(&case, TraceLog::default()).expect("no violation").term);
        assert_eq!(terms[0], terms[1], "seed {seed}: there was a needless election");
    }
}

mod long {
    #[test]
    fn an_ha_vm_never_runs_twice_and_runs_again_after_faults() {
        super::check_sites(150);
    }

    #[test]
    fn failover_completes_within_ten_seconds_of_lease_expiry() {
        super::check_failovers(40);
    }

    #[test]
    fn packet_loss_and_disk_stalls_cause_no_election() {
        super::check_leader_stability(4, std::time::Duration::from_secs(640));
    }
}
