//! Migration between clusters while a leader, an agent or the link fails.
//! `NOVACRON_KILLS` sets the number of faults, and `NOVACRON_FIRST_KILL` skips to a later one.

mod long {
    use std::time::{Duration, Instant};
    use std::{env, fs, thread};

    use anyhow::{Context, Result, ensure};
    use novacron_protocol::vm::VmStatus;
    use novacron_tests::lab::Lab;
    use novacron_tests::lab::counter::CounterVm;
    use novacron_tests::lab::federation::{Federation, FederationPlan, with_federation};
    use novacron_tests::lab::hypervisor::{Driver, copies, qemu_pids, virsh};
    use novacron_tests::lab::process::Daemon;
    use novacron_tests::lab::testing::CpuLoad;
    use novacron_tests::wait;

    use super::super::migration::{LIMIT, sole_copy};

    /// The component that fails.
    #[derive(Debug, Clone, Copy)]
    enum Victim {
        SourceLeader,
        DestinationAgent,
        Link,
        SourceAgent,
        DestinationLeader,
    }

    /// The point of the migration at which the fault starts.
    #[derive(Debug, Clone, Copy)]
    enum FaultPoint {
        /// The source's QEMU has exited, so the handover is in flight.
        Handover,
        /// QEMU is copying the guest's memory.
        Transfer,
        /// The source has accepted the request, and the clusters prepare.
        Preparation,
    }

    // The lengths are coprime, so the first 15 rounds differ.
    const VICTIMS: [Victim; 5] = [
        Victim::SourceLeader,
        Victim::DestinationAgent,
        Victim::Link,
        Victim::SourceAgent,
        Victim::DestinationLeader,
    ];
    const POINTS: [FaultPoint; 3] =
        [FaultPoint::Transfer, FaultPoint::Preparation, FaultPoint::Handover];
    /// Time until a killed process is restarted, enough for an election.
    const DOWNTIME: Duration = Duration::from_secs(3);
    /// Duration of a partition, longer than the idle timeout of a session.
    const CUT: Duration = Duration::from_secs(12);
    const CHECK_INTERVAL: Duration = Duration::from_millis(200);

    #[test]
    fn exactly_one_cluster_owns_the_vm_after_each_fault() -> Result<()> {
        let kills: usize = env::var("NOVACRON_KILLS").map_or(Ok(10), |text| text.parse())?;
        let first: usize = env::var("NOVACRON_FIRST_KILL").map_or(Ok(0), |text| text.parse())?;
        let plan = FederationPlan::new("fedkill", Driver::Qemu);
        let plan = FederationPlan { members: 3, rtt: Duration::from_millis(100), ..plan };
        with_federation(plan, CpuLoad::High, |clusters| {
            let db = CounterVm::create(&clusters.east, "")?;
            let mut owner = 0;
            for round in first..first + kills {
                let (victim, point) =
                    (VICTIMS[round % VICTIMS.len()], POINTS[round % POINTS.len()]);
                let (began, from) = (Instant::now(), clusters.labs()[owner].cluster_name);
                print!("from {from}, {victim:?} fails at {point:?}: ");
                owner = migrate_under_fault(clusters, &db, owner, victim, point)?;
                let now = clusters.labs()[owner].cluster_name;
                println!("runs in {now} after {:.1?}", began.elapsed());
            }
            // No fault may block later migrations, and the disk must outlive the running QEMU.
            let (source, destination) = sides(clusters, owner);
            let to = destination.cluster_name;
            source.cli().run_line(&format!("vm migrate db --to-cluster {to}"))?;
            wait::until("one copy", LIMIT, || sole_copy(destination, source).map(Some))?;
            db.await_write(destination, 0)?;
            destination.cli().run_line("vm stop db --force")?;
            let acknowledged = db.acknowledged(destination, 0)?;
            destination.cli().run_line("vm start db")?;
            db.expect_boot(destination, 0, acknowledged)
        })
    }

    /// Runs one migration from the cluster with index `from`, and returns the index of the owner.
    fn migrate_under_fault(
        clusters: &mut Federation,
        db: &CounterVm,
        from: usize,
        victim: Victim,
        point: FaultPoint,
    ) -> Result<usize> {
        let (source, destination) = sides(clusters, from);
        for lab in [source, destination] {
            lab.fleet().wait_complete(lab.plan.members, 1, LIMIT)?;
        }
        let leaders = [source.fleet().leader()?, destination.fleet().leader()?];
        let (boots, acknowledged) = (db.values(source, 0, "FOUND")?, db.acknowledged(source, 0)?);
        start_migration(source, destination, db, point)?;
        match victim {
            Victim::Link => {
                clusters.cut()?;
                watch(clusters, from, CUT)?;
                clusters.heal()?;
            }
            Victim::SourceLeader => kill(clusters, from, from, Some(&leaders[0]))?,
            Victim::DestinationLeader => kill(clusters, from, 1 - from, Some(&leaders[1]))?,
            Victim::SourceAgent => kill(clusters, from, from, None)?,
            Victim::DestinationAgent => kill(clusters, from, 1 - from, None)?,
        }
        let owner = settle(clusters, db, from)?;

        // A guest restarts if its QEMU was lost. It must then find every write that it had synced.
        let lab = clusters.labs()[owner];
        db.await_write(lab, 0)?;
        let (found, synced) = (db.values(lab, 0, "FOUND")?, db.values(lab, 0, "SYNCED")?);
        if found != boots && !found.is_empty() {
            print!("restarted, ");
            ensure!(found.last() >= Some(&acknowledged), "{acknowledged} is lost: {found:?}");
        }
        ensure!(synced.is_sorted_by(|a, b| a < b), "the counter went back: {synced:?}");
        ensure!(synced.last() > Some(&acknowledged), "{acknowledged} is lost: {synced:?}");
        Ok(owner)
    }

    /// Starts a migration, and returns when it has reached `point`.
    fn start_migration(
        source: &Lab,
        destination: &Lab,
        db: &CounterVm,
        point: FaultPoint,
    ) -> Result<()> {
        let qemu = qemu_pids(&source.hosts[0].space)?.pop().context("the guest does not run")?;
        let is_alive = || fs::read_link(format!("/proc/{qemu}/exe")).is_ok();
        let to = destination.cluster_name;
        source.cli().run_line(&format!("vm migrate db --to-cluster {to} --detach"))?;
        match point {
            FaultPoint::Preparation => {
                thread::sleep(Duration::from_millis(300).mul_f64(rand::random()));
            }
            FaultPoint::Transfer => {
                wait::for_true("the copy of the memory", LIMIT, || {
                    let job = || virsh(&source.hosts[0].space, &["domjobinfo", &db.id]);
                    Ok(!is_alive() || job()?.contains("Memory processed"))
                })?;
            }
            FaultPoint::Handover => {
                // The handover takes half a round trip, so the usual polling interval is too long.
                let began = Instant::now();
                while is_alive() {
                    ensure!(began.elapsed() < LIMIT, "the source's QEMU does not exit");
                    thread::sleep(Duration::from_millis(5));
                }
                thread::sleep(Duration::from_millis(150).mul_f64(rand::random()));
            }
        }
        Ok(())
    }

    /// Kills `member`, or else the agent, of the cluster with index `at`, and restarts it later.
    fn kill(clusters: &mut Federation, from: usize, at: usize, member: Option<&str>) -> Result<()> {
        daemon(clusters, at, member)?.kill()?;
        watch(clusters, from, DOWNTIME)?;
        daemon(clusters, at, member)?.start()
    }

    fn daemon<'a>(
        clusters: &'a mut Federation,
        at: usize,
        member: Option<&str>,
    ) -> Result<&'a mut Daemon> {
        let lab = if at == 0 { &mut clusters.east } else { &mut clusters.west };
        match member {
            Some(name) => Ok(&mut lab.member_mut(name)?.daemon),
            None => Ok(&mut lab.hosts[0].agent),
        }
    }

    /// Waits until one cluster runs the VM and the other has released it. Returns the first's index.
    fn settle(clusters: &Federation, db: &CounterVm, from: usize) -> Result<usize> {
        let began = Instant::now();
        loop {
            watch(clusters, from, CHECK_INTERVAL)?;
            let owner = usize::from(clusters.east.fleet().vms().is_ok_and(|vms| vms.is_empty()));
            let (lab, other) = sides(clusters, owner);
            let settled = sole_copy(lab, other).and_then(|vm| {
                ensure!(vm.state == VmStatus::Running && runs(lab)?, "{vm:?}");
                ensure!(copies(&db.id)? == 1, "a second QEMU remains");
                Ok(owner)
            });
            if settled.is_ok() || began.elapsed() > LIMIT {
                return settled;
            }
        }
    }

    /// Checks repeatedly, for `duration`, that the VM never has two owners or none.
    fn watch(clusters: &Federation, from: usize, duration: Duration) -> Result<()> {
        let ((source, destination), began) = (sides(clusters, from), Instant::now());
        while began.elapsed() < duration {
            // The guest can move between two queries, so the source is asked again.
            ensure!(!(runs(source)? && runs(destination)? && runs(source)?), "two copies run");
            // Once the source has forgotten the VM or the migration, it stays so. Reading it first
            // therefore makes the two reads consistent. A cluster without a leader gives no answer.
            if let (Ok(old), Ok(new)) = (source.fleet().vms(), destination.fleet().vms()) {
                ensure!(!old.is_empty() || !new.is_empty(), "neither cluster has the VM");
                let owners = old.iter().chain(&new).filter(|vm| vm.cluster_migration.is_none());
                ensure!(owners.count() <= 1, "both clusters own the VM: {old:?} and {new:?}");
            }
            thread::sleep(CHECK_INTERVAL);
        }
        Ok(())
    }

    /// Whether libvirt reports an executing guest on the cluster's host.
    fn runs(lab: &Lab) -> Result<bool> {
        let list = virsh(&lab.hosts[0].space, &["list", "--state-running", "--uuid"])?;
        Ok(!list.trim().is_empty())
    }

    /// Returns the cluster with index `first`, and the other.
    fn sides(clusters: &Federation, first: usize) -> (&Lab, &Lab) {
        (clusters.labs()[first], clusters.labs()[1 - first])
    }
}
