//! `migration`: compares NovaCron's live migration with libvirt's native migration.
//!
//! Both migrate identical guests over the same link between the same two libvirt daemons. For
//! NovaCron, the migration back to the source host is measured too. libvirt is measured separately
//! for each [`LibvirtTransport`].

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context, Result};
use novacron_tests::lab::binaries::Binaries;
use serde_json::json;

use crate::harness::machine;
use crate::harness::progress;
use crate::harness::report::Report;
use crate::harness::samples::median;

mod load;
mod peer;
mod shared;
mod testbed;

use load::GuestWorkload;
use peer::LibvirtTransport;
use testbed::{LinkProfile, MigrationResult, Testbed};

#[derive(Debug, clap::Args)]
pub(crate) struct MigrationArguments {
    /// Run fewer migrations, and skip migrating the busy guest over the emulated WAN
    #[arg(long)]
    quick: bool,
    /// Measure only the migration of a guest whose disk is in a shared pool
    #[arg(long, conflicts_with_all = ["only", "guest"])]
    shared: bool,
    /// Measure migrations only over the given kind of network link
    #[arg(long, value_enum)]
    only: Option<LinkProfile>,
    /// Measure migrations only with the given guest workload
    #[arg(long, value_enum)]
    guest: Option<GuestWorkload>,
    /// Skip libvirt's native migration over the given transport (repeatable)
    #[arg(long, value_enum, value_name = "PEER")]
    without: Vec<LibvirtTransport>,
    /// Set the number of migrations for each combination of link and guest workload
    #[arg(long)]
    runs: Option<NonZeroUsize>,
    /// Write results to this file [default: bench/migration.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Migration scenarios as (link, guest workload, repetitions, repetitions with `--quick`). Short
/// migrations are repeated more often for stable medians. CPU-bound scenarios come last, so that
/// load from compiling the benchmark has subsided.
const CASES: [(LinkProfile, GuestWorkload, usize, usize); 4] = [
    (LinkProfile::Slow, GuestWorkload::Resting, 3, 1),
    (LinkProfile::Slow, GuestWorkload::Working, 3, 0),
    (LinkProfile::Clean, GuestWorkload::Resting, 15, 3),
    (LinkProfile::Clean, GuestWorkload::Working, 9, 3),
];
/// Timeout for libvirt's migration, as a multiple of the time that NovaCron's migration took.
/// Without a timeout, libvirt would take ten minutes with CUBIC on the lossy WAN link.
const TIMEOUT_FACTOR: u32 = 6;
const NOVACRON: &str = "novacron";
const NOVACRON_BACK: &str = "novacron, back";
/// Performance target: migrating a VM back to its previous host should send at most this percentage
/// of the bytes that the outbound migration sent.
const BACK_PERCENT_MAX: f64 = 20.0;

pub(crate) fn run(arguments: MigrationArguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = arguments.out.unwrap_or_else(|| binaries.target.join("bench/migration.jsonl"));
    let mut report = Report::default();
    progress(&machine::description());
    if arguments.only.is_none() && arguments.guest.is_none() {
        let runs = arguments.runs.map_or(if arguments.quick { 3 } else { 7 }, usize::from);
        shared::run(&mut report, runs).context("measure migration on a shared pool")?;
        report.write(&out)?;
    }
    if arguments.shared {
        print!("{}", report.table());
        return Ok(());
    }
    let _allowed =
        CongestionAllowlist::widen().context("allow CUBIC and BBR in network namespaces")?;
    for (wire, load, runs, quick_runs) in CASES {
        let runs =
            arguments.runs.map_or(if arguments.quick { quick_runs } else { runs }, usize::from);
        let is_wanted = arguments.only.is_none_or(|only| only == wire)
            && arguments.guest.is_none_or(|only| only == load);
        if runs == 0 || !is_wanted {
            continue;
        }
        progress(&format!("{}, {} guest: starting hosts", wire.name(), load.name()));
        let mut site = Testbed::create(wire, load, &binaries)?;
        let mut peers = wire.peers().to_vec();
        peers.retain(|peer| !arguments.without.contains(peer));
        let mut sent = BTreeMap::<_, Vec<MigrationResult>>::new();
        let mut note = |system: &str, run: MigrationResult| {
            progress(&format!("{system}: {run}"));
            sent.entry(system.to_owned()).or_default().push(run);
        };
        // Alternate NovaCron and libvirt migrations, so that background load affects both equally.
        for run in 1..=runs {
            progress(&format!("{}: run {run} of {runs}", wire.name()));
            let there = site.send().context("migrate by NovaCron")?;
            note(NOVACRON, there);
            note(NOVACRON_BACK, site.send_back().context("migrate back by NovaCron")?);
            // Rotate the order of the libvirt transports, so that the same one does not always run
            // right after NovaCron.
            for &peer in peers.iter().cycle().skip(run - 1).take(peers.len()) {
                let theirs = site.send_by_libvirt(peer, there.took * TIMEOUT_FACTOR);
                note(peer.name(), theirs.with_context(|| format!("migrate by {}", peer.name()))?);
            }
        }
        add(&mut report, wire, load, &sent);
        site.take_down()?;
        report.write(&out)?;
    }
    print!("{}", report.table());
    progress(&format!("results (JSON Lines): {}", out.display()));
    Ok(())
}

/// Adds CUBIC and BBR to `tcp_allowed_congestion_control` until dropped. Network namespaces can
/// only select algorithms from that list.
struct CongestionAllowlist {
    before: String,
}

impl CongestionAllowlist {
    const FILE: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

    fn widen() -> Result<Self> {
        let before = fs::read_to_string(Self::FILE)?;
        let wanted =
            [LibvirtTransport::Cubic, LibvirtTransport::Bbr].map(LibvirtTransport::congestion);
        fs::write(Self::FILE, format!("{} {}", before.trim(), wanted.join(" ")))?;
        Ok(Self { before })
    }
}

impl Drop for CongestionAllowlist {
    fn drop(&mut self) {
        if let Err(error) = fs::write(Self::FILE, &self.before) {
            progress(&format!("cannot restore {}: {error}", Self::FILE));
        }
    }
}

/// Reports the median migration results of NovaCron and each libvirt transport, and the ratios of
/// their migration times.
fn add(
    report: &mut Report,
    wire: LinkProfile,
    load: GuestWorkload,
    sent: &BTreeMap<String, Vec<MigrationResult>>,
) {
    let mut case = wire.case();
    case["guest"] = json!(load.name());
    let median = |system: &str, of: &dyn Fn(&MigrationResult) -> f64| {
        median(&sent[system].iter().map(of).collect::<Vec<_>>())
    };
    let took = |system: &str| median(system, &|run| run.took.as_secs_f64());
    let bytes = |system: &str| median(system, &|run| run.bytes as f64);
    for (system, runs) in sent {
        let mut case = case.clone();
        case["runs"] = json!(runs.len());
        let mut section = report.section(system, case);
        section.add("time_p50", took(system), "s");
        let given_up = runs.iter().filter(|run| !run.is_complete).count();
        if given_up > 0 {
            section.add("timed out", given_up as f64, "runs");
        }
        section.add("sent_p50", bytes(system) / 1e6, "MB");
        if runs.iter().all(|run| run.downtime.is_some()) {
            let downtime =
                |run: &MigrationResult| run.downtime.unwrap_or_default().as_secs_f64() * 1e3;
            section.add("downtime_p50", median(system, &downtime), "ms");
        }
        if let Some(rate_mbps) = wire.rate_mbps() {
            let used = |run: &MigrationResult| {
                run.bytes as f64 * 8e-6 / run.took.as_secs_f64() / rate_mbps
            };
            section.add("link utilization", median(system, &used) * 100.0, "%");
        }
    }
    let share = bytes(NOVACRON_BACK) / bytes(NOVACRON) * 100.0;
    let mut back = report.section(NOVACRON_BACK, case.clone());
    back.add_with_goal("bytes sent, return / first migration", share, "%", BACK_PERCENT_MAX);
    let new_bytes = median(NOVACRON_BACK, &|run| run.new_bytes.unwrap_or_default() as f64);
    back.add(
        "disk bytes written between migrations / bytes sent by first migration",
        new_bytes / bytes(NOVACRON) * 100.0,
        "%",
    );
    let mut section = report.section(NOVACRON, case);
    for &peer in wire.peers().iter().filter(|peer| sent.contains_key(peer.name())) {
        let ratio = took(NOVACRON) / took(peer.name());
        let metric = format!("time_p50, of {}", peer.name());
        section.add_with_goal(&metric, ratio, "x", wire.ratio_max(peer));
    }
}
