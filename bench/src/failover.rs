//! `failover`: measures how fast a shop of two hosts restarts a VM, and that nothing else moves one.
//!
//! The shop is behind NAT, and its control plane is 300 ms away.

use std::path::PathBuf;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_emulator::{Emulator, Setup};
use novacron_link::{LinkConfig, Loss, Rate};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::namespace::NetNamespace;
use novacron_tests::lab::shop::{self, Shop};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use serde_json::json;

use crate::harness::report::Report;
use crate::harness::{machine, progress};

const RTT: Duration = Duration::from_millis(300);
const ROUNDS: usize = 3;
const LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Time in which a fleet that has just changed becomes ready for the next fault.
const SETTLING: Duration = Duration::from_secs(10);
/// Lengths of the outages in seconds. With the pauses, a long run repeats them for an hour.
const OUTAGES_S: [u64; 8] = [1, 3, 10, 30, 60, 120, 300, 600];

#[derive(Debug, clap::Args)]
pub(crate) struct FailoverArguments {
    /// Also measure the programs in this directory, as the baseline
    #[arg(long, value_name = "DIR")]
    baseline: Option<PathBuf>,
    /// Replay an hour of outages, and run ten minutes beside busy guests
    #[arg(long)]
    long: bool,
}

/// A running shop with the HA VM `till`.
struct ShopFleet {
    lab: Lab,
    link: Emulator,
    vm: String,
}

pub(crate) fn run(arguments: &FailoverArguments) -> Result<()> {
    progress(&machine::description());
    let (own, mut report) = (Binaries::obtain()?, Report::default());
    let case = || json!({ "name": "host loss", "rtt_ms": RTT.as_millis() as u64 });
    let mut fleet = ShopFleet::start(own.clone())?;
    let failover_s = fleet.median_failover_s()?;
    report.section("novacron", case()).add("failover_s", failover_s, "s");

    let outages = match arguments.long {
        true => OUTAGES_S.repeat(3),
        false => OUTAGES_S[..4].to_vec(),
    };
    let mut downtime = Duration::ZERO;
    for outage in outages.iter().copied().map(Duration::from_secs) {
        progress(&format!("uplink down for {outage:?}"));
        fleet.link.black_out(outage);
        downtime += fleet.downtime_during(outage + SETTLING)?;
    }
    let outages = json!({ "name": "uplink outages", "count": outages.len(), "longest_s": outages.iter().max() });
    report.section("novacron", outages).add_with_goal(
        "vm_downtime_s",
        downtime.as_secs_f64(),
        "s",
        0.0,
    );

    let busy = Duration::from_secs(if arguments.long { 600 } else { 60 });
    let downtime = fleet.downtime_beside_busy_guests(busy)?;
    let busy = json!({ "name": "busy guests and an agent restart", "seconds": busy.as_secs() });
    report.section("novacron", busy).add_with_goal(
        "vm_downtime_s",
        downtime.as_secs_f64(),
        "s",
        0.0,
    );
    fleet.lab.take_down()?;

    if let Some(dir) = &arguments.baseline {
        let mut fleet = ShopFleet::start(Binaries::in_dir(dir)?)?;
        let baseline_s = fleet.median_failover_s()?;
        fleet.lab.take_down()?;
        report.section("baseline", case()).add("failover_s", baseline_s, "s");
        report.section("novacron", case()).add_with_goal(
            "ratio_to_baseline",
            failover_s / baseline_s,
            "x",
            1.0 / 3.0,
        );
    }
    let out = own.target.join("bench/failover.jsonl");
    report.write(&out)?;
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

impl ShopFleet {
    fn start(binaries: Binaries) -> Result<Self> {
        let plan =
            Plan { name: "benchfail".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_with(plan, binaries)?;
        let link =
            Setup::symmetric(LinkConfig::path(Rate::mbps(20.0), RTT, Loss::percent(0.0), 2.0), 1)
                .create()?;
        let namespace = |end: &str| {
            NetNamespace::existing(|name| name == end)?.pop().context("the link has no namespace")
        };
        let (near, far) = (namespace(link.a().name())?, namespace(link.b().name())?);
        lab.network.attach(&far, shop::ROUTER)?;
        shop::masquerade(&far)?;
        near.ip(&[
            "route",
            "add",
            &lab.network.subnet.to_string(),
            "via",
            &link.b().address().to_string(),
        ])?;
        Shop::behind(&lab, near, &[1, 2])?;
        lab.hosts.iter().try_for_each(|host| host.set_site(shop::SITE))?;
        lab.start()?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        lab.cli().run_line("vm create till --image sector --memory 64MiB --ha=recreate")?;
        let vm = lab.fleet().vm("till")?.meta.id.to_string();
        Ok(Self { lab, link, vm })
    }

    /// The index of the host on which the VM runs.
    fn host(&self) -> Result<usize> {
        let vm = self.lab.fleet().wait_state("till", VmStatus::Running, LIMIT)?;
        let name = vm.host.context("the VM has no host")?.name;
        self.lab.hosts.iter().position(|host| host.name() == name.as_str()).context("find the host")
    }

    /// Measures the time from a host's power cut until the other host's libvirt runs the VM.
    fn median_failover_s(&mut self) -> Result<f64> {
        let mut times = Vec::new();
        for _ in 0..ROUNDS {
            thread::sleep(SETTLING);
            let (lost, began) = (self.host()?, Instant::now());
            self.lab.hosts[lost].power_off()?;
            let other = &self.lab.hosts[1 - lost].space;
            // Asking libvirt all the time would slow the start down.
            while hypervisor::qemu_pids(other)?.is_empty()
                || !hypervisor::virsh(other, &["domstate", &self.vm])?.contains("running")
            {
                anyhow::ensure!(began.elapsed() < LIMIT, "the VM did not fail over");
                thread::sleep(POLL_INTERVAL);
            }
            times.push(began.elapsed());
            progress(&format!("failed over after {:.2?}", began.elapsed()));
            self.lab.hosts[lost].power_on()?;
            wait::for_true("the old copy to be gone", LIMIT, || {
                Ok(self.lab.hosts[lost].domains()?.is_empty())
            })?;
        }
        Ok(times.select_nth_unstable(ROUNDS / 2).1.as_secs_f64())
    }

    /// Returns for how long within the next `time` the VM has no QEMU process.
    fn downtime_during(&self, time: Duration) -> Result<Duration> {
        let (end, mut downtime) = (Instant::now() + time, Duration::ZERO);
        while Instant::now() < end {
            let began = Instant::now();
            let is_down = hypervisor::copies(&self.vm)? == 0;
            thread::sleep(POLL_INTERVAL * 5);
            downtime += began.elapsed() * u32::from(is_down);
        }
        Ok(downtime)
    }

    /// Keeps all CPUs and the disk busy for `time`, and restarts the VM's agent halfway.
    fn downtime_beside_busy_guests(&mut self, time: Duration) -> Result<Duration> {
        progress("starting busy guests");
        let fleet = self.lab.fleet();
        fleet.import_worker("worker", &self.lab.guest)?;
        for number in 0..=thread::available_parallelism()?.get() {
            fleet.create(&format!("busy{number}"), "worker")?;
        }
        let (before, host) = (self.downtime_during(time / 2)?, self.host()?);
        self.lab.hosts[host].agent.stop(LIMIT)?;
        self.lab.hosts[host].agent.start()?;
        let downtime = before + self.downtime_during(time / 2)?;
        anyhow::ensure!(self.host()? == host, "the VM has failed over");
        Ok(downtime)
    }
}
