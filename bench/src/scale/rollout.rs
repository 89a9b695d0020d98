//! `rollout`: changes the image of many simulated sites, and of one real site behind a metered router.

mod uplink;

use std::fs;
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use novacron_api::blueprint::{BlueprintView, DeploymentState};
use novacron_api::vm::VmView;
use novacron_client::Client;
use novacron_protocol::blueprint::RolloutPhase;
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::process;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};

use super::phases::{ScaleRun, wait};
use super::records::{self, host_id};
use crate::consensus::quic::Dialer;
use crate::fleet::ClusterBench;
use crate::fleet::cluster::MEMBERS;
use crate::harness::report::Section;
use crate::harness::{machine, progress};

/// The size of the small fleet. So many sites also change in each round of the leader's measurement.
const FEW_SITES: u32 = 10;
const ROUNDS: u32 = 8;
const IMAGES: [&str; 2] = ["till-1", "till-2"];
const TEMPLATE: &str = "{kind: vm, name: {{ site.name }}-till, spec: {image: {{ vars.image }} }}";

#[derive(Debug, clap::Args)]
pub(crate) struct RolloutArguments {
    /// Set the number of simulated sites, which have one host each
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(20..=5_000))]
    sites: u32,
}

pub(crate) fn run(arguments: &RolloutArguments) -> Result<()> {
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files })?;
    let binaries = Binaries::obtain()?;
    let out = binaries.target.join("bench/rollout.jsonl");
    let mut bench = ClusterBench::begin(binaries, Vec::new())?;
    let result = measure(&mut bench, arguments.sites).and_then(|()| uplink::measure(&mut bench));
    println!("\n{}\n{}", machine::description(), bench.table());
    bench.write(&out)?;
    println!("results (JSON Lines): {}", out.display());
    result
}

fn measure(bench: &mut ClusterBench, sites: u32) -> Result<()> {
    let case = |name: &str, sites: u32| json!({ "name": name, "sites": sites });
    let few = SiteFleet::start(bench, FEW_SITES)?.leader_ms_per_change()?;
    bench.section("novacron", case("one site", FEW_SITES)).add("leader_cpu_per_change", few, "ms");
    let mut fleet = SiteFleet::start(bench, sites)?;
    let many = fleet.leader_ms_per_change()?;
    let mut section = bench.section("novacron", case("one site", sites));
    section.add("leader_cpu_per_change", many, "ms");
    section.add_with_goal("leader_cpu_ratio", many / few, "x", 2.0);
    fleet.roll_out(&mut bench.section("novacron", case("all sites", sites)))
}

/// A cluster whose sites all run the first image.
struct SiteFleet {
    run: ScaleRun,
    sites: u32,
    /// Requests go to a follower, so that only their effects count for the leader.
    follower: usize,
}

impl SiteFleet {
    fn start(bench: &ClusterBench, sites: u32) -> Result<Self> {
        let run = ScaleRun::start(bench, &format!("rollout-{sites}"), sites, false)?;
        let (leader, data) = (run.cluster.leader()?, &run.cluster.sites[0].data);
        let address = run.cluster.sites[leader].quic;
        run.clients.block_on(async {
            records::make_sites(&Dialer::new(data, host_id(1))?, address, sites).await
        })?;
        for image in IMAGES {
            let kernel = data.with_file_name(image);
            fs::write(&kernel, image)?;
            let mut import = Command::new(&bench.binaries.cli);
            import
                .arg("--config")
                .arg(data.join("admin.toml"))
                .args(["image", "import", image, "--kernel"]);
            process::output(import.arg(kernel))?;
        }
        let fleet = Self { run, sites, follower: (leader + 1) % MEMBERS };
        fleet.client().post::<Value>("/blueprints", &blueprint(IMAGES[0]))?;
        fleet.await_all()?;
        progress(&format!("rollout: {sites} sites run their VMs"));
        Ok(fleet)
    }

    fn client(&self) -> &Client {
        self.run.cluster.api.member(self.follower)
    }

    fn view(&self) -> Result<BlueprintView> {
        let view: BlueprintView = self.client().get("/blueprints/shop?consistency=stale")?.view;
        ensure!(view.rollout.reason.is_none(), "the rollout has halted: {:?}", view.rollout.reason);
        Ok(view)
    }

    fn await_all(&self) -> Result<()> {
        wait("all sites to be current", || {
            sleep(Duration::from_millis(400));
            let view = self.view()?;
            Ok(view.rollout.phase == RolloutPhase::Done
                && view.sites.get(&DeploymentState::Current) == Some(&self.sites))
        })
    }

    fn count_running(&self, image: &str) -> Result<usize> {
        let vms = self.client().list::<VmView>("/vms")?.view;
        Ok(vms
            .iter()
            .filter(|vm| vm.image_name.as_ref().is_some_and(|it| it.as_str() == image))
            .count())
    }

    /// The leader's CPU time for a change of one site's image, without what it takes when idle.
    fn leader_ms_per_change(&self) -> Result<f64> {
        let leader = &self.run.cluster.members[self.run.cluster.leader()?];
        // Let the comparisons that follow the first rollout end.
        sleep(Duration::from_secs(5));
        let mut seconds = 0.0;
        for round in 1..=ROUNDS {
            let (before, began) = (leader.cpu()?, Instant::now());
            // The last round removes the variable again.
            let variables = if round % 2 == 1 { json!({ "image": IMAGES[1] }) } else { json!({}) };
            for site in (1..=FEW_SITES).map(|number| format!("s{number}")) {
                self.client().put::<Value>(
                    &format!("/sites/{site}"),
                    &json!({ "name": site, "spec": { "variables": variables } }),
                )?;
            }
            self.await_all()?;
            sleep(Duration::from_secs(1));
            let (between, lasted) = (leader.cpu()?, began.elapsed());
            sleep(lasted);
            seconds += between.seconds_since(before) - leader.cpu()?.seconds_since(between);
        }
        Ok(seconds * 1e3 / f64::from(ROUNDS * FEW_SITES))
    }

    /// Changes all sites while a tenth are offline, and kills the leader in the third wave.
    fn roll_out(&mut self, section: &mut Section<'_>) -> Result<()> {
        self.run.fleet.has_outages.store(true, Relaxed);
        let api = &self.run.cluster.api;
        wait("the outages", || {
            Ok(api.cluster(self.follower)?.counts.hosts_connected <= self.sites - self.sites / 10)
        })?;
        let (began, leader) = (Instant::now(), self.run.cluster.leader()?);
        self.client().put::<Value>("/blueprints/shop", &blueprint(IMAGES[1]))?;
        wait("the third wave", || Ok(self.view()?.rollout.wave >= 3))?;
        self.run.cluster.members[leader].kill()?;
        section.add(
            "sites_changed_at_leader_kill",
            self.view()?.sites[&DeploymentState::Current].into(),
            "sites",
        );
        self.await_all()?;
        section.add("seconds", began.elapsed().as_secs_f64(), "s");
        let left = f64::from(self.sites) - self.count_running(IMAGES[1])? as f64;
        section.add_with_goal("sites_not_converged", left, "sites", 0.0);
        Ok(())
    }
}

fn blueprint(image: &str) -> Value {
    let spec = json!({ "files": { "till.yaml.j2": TEMPLATE }, "variables": { "image": image }, "rollout": { "observe_s": 0 } });
    json!({ "name": "shop", "spec": spec })
}
