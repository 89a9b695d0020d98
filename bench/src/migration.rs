//! `migration`: a running guest that goes to another host, by NovaCron and by libvirt alone.
//!
//! Both send the same guest (the same kernel and devices, as much noise in its memory and on its disk) over the
//! same link in the same run, between the same two libvirtds. By NovaCron it then goes back to the host that it
//! left. libvirt uses TCP, in each of the ways of [`Peer`].

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use anyhow::{Context, Result};
use novacron_tests::lab::binaries::Binaries;
use serde_json::json;

use crate::fleet::say;
use crate::machine;
use crate::report::Report;
use crate::samples::median;

mod load;
mod peer;
mod site;

use load::Load;
use peer::Peer;
use site::{Sent, Site, Wire};

#[derive(Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Fewer runs, and no working guest on the slow link
    #[arg(long)]
    quick: bool,
    /// This link alone
    #[arg(long, value_enum)]
    only: Option<Wire>,
    /// This guest alone
    #[arg(long, value_enum)]
    guest: Option<Load>,
    /// Without this way of libvirt's; may be repeated
    #[arg(long, value_enum, value_name = "PEER")]
    without: Vec<Peer>,
    /// So many runs of each
    #[arg(long)]
    runs: Option<NonZeroUsize>,
    /// Where the figures go [default: bench/migration.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// What is measured, how often, and how often with `--quick`: where it takes seconds, often enough for medians that stay.
/// The slow link is first: where only the processors count, they have had time to recover from a build.
const CASES: [(Wire, Load, usize, usize); 4] = [
    (Wire::Slow, Load::Resting, 3, 1),
    (Wire::Slow, Load::Working, 3, 0),
    (Wire::Clean, Load::Resting, 15, 3),
    (Wire::Clean, Load::Working, 9, 3),
];
/// How much longer than NovaCron libvirt may take before it is given up: by CUBIC a guest takes ten minutes on
/// the slow link.
const PATIENCE: u32 = 6;
const NOVACRON: &str = "novacron";
const NOVACRON_BACK: &str = "novacron, back";
/// What a guest may send that comes back to the host which it left, of what it sent when it left.
const BACK_PERCENT_MAX: f64 = 20.0;

pub(crate) fn run(arguments: Arguments) -> Result<()> {
    let binaries = Binaries::obtain()?;
    let out = arguments.out.unwrap_or_else(|| binaries.target.join("bench/migration.jsonl"));
    let mut report = Report::default();
    say(&machine::description());
    let _allowed = Allowed::widen().context("let network namespaces choose how TCP is paced")?;
    for (wire, load, runs, quick_runs) in CASES {
        let runs =
            arguments.runs.map_or(if arguments.quick { quick_runs } else { runs }, usize::from);
        let is_wanted = arguments.only.is_none_or(|only| only == wire)
            && arguments.guest.is_none_or(|only| only == load);
        if runs == 0 || !is_wanted {
            continue;
        }
        say(&format!("{}, {} guest: hosts and their hypervisors", wire.name(), load.name()));
        let mut site = Site::create(wire, load, &binaries)?;
        let mut peers = wire.peers().to_vec();
        peers.retain(|peer| !arguments.without.contains(peer));
        let mut sent = BTreeMap::<_, Vec<Sent>>::new();
        let mut note = |system: &str, run: Sent| {
            say(&format!("{system}: {run}"));
            sent.entry(system.to_owned()).or_default().push(run);
        };
        // Turn by turn: what else the machine does, all of them feel.
        for run in 1..=runs {
            say(&format!("{}: run {run} of {runs}", wire.name()));
            let there = site.send().context("migrate by NovaCron")?;
            note(NOVACRON, there);
            note(NOVACRON_BACK, site.send_back().context("migrate back by NovaCron")?);
            // Each run begins with another peer, so that no single one always follows NovaCron.
            for &peer in peers.iter().cycle().skip(run - 1).take(peers.len()) {
                let theirs = site.send_by_libvirt(peer, there.took * PATIENCE);
                note(peer.name(), theirs.with_context(|| format!("migrate by {}", peer.name()))?);
            }
        }
        add(&mut report, wire, load, &sent);
        site.take_down()?;
        report.write(&out)?;
    }
    print!("{}", report.table());
    say(&format!("the figures are in {}", out.display()));
    Ok(())
}

/// Lets network namespaces pace TCP as each [`Peer`] does, for as long as this lives: they may only choose
/// among what the machine allows to everybody.
struct Allowed {
    before: String,
}

impl Allowed {
    const FILE: &str = "/proc/sys/net/ipv4/tcp_allowed_congestion_control";

    fn widen() -> Result<Self> {
        let before = fs::read_to_string(Self::FILE)?;
        let wanted = [Peer::Cubic, Peer::Bbr].map(Peer::congestion);
        fs::write(Self::FILE, format!("{} {}", before.trim(), wanted.join(" ")))?;
        Ok(Self { before })
    }
}

impl Drop for Allowed {
    fn drop(&mut self) {
        if let Err(error) = fs::write(Self::FILE, &self.before) {
            say(&format!("{} stays wider than it was: {error}", Self::FILE));
        }
    }
}

/// Adds the medians of what each system sent, and what NovaCron took of libvirt's time.
fn add(report: &mut Report, wire: Wire, load: Load, sent: &BTreeMap<String, Vec<Sent>>) {
    let mut case = wire.case();
    case["guest"] = json!(load.name());
    let median = |system: &str, of: &dyn Fn(&Sent) -> f64| {
        median(&sent[system].iter().map(of).collect::<Vec<_>>())
    };
    let took = |system: &str| median(system, &|run| run.took.as_secs_f64());
    let bytes = |system: &str| median(system, &|run| run.bytes as f64);
    for (system, runs) in sent {
        let mut case = case.clone();
        case["runs"] = json!(runs.len());
        let mut section = report.section(system, case);
        section.add("time_p50", took(system), "s");
        let given_up = runs.iter().filter(|run| !run.is_whole).count();
        if given_up > 0 {
            section.add("given up", given_up as f64, "runs");
        }
        section.add("sent_p50", bytes(system) / 1e6, "MB");
        if runs.iter().all(|run| run.downtime.is_some()) {
            let downtime = |run: &Sent| run.downtime.unwrap_or_default().as_secs_f64() * 1e3;
            section.add("downtime_p50", median(system, &downtime), "ms");
        }
        if let Some(rate_mbps) = wire.rate_mbps() {
            let used = |run: &Sent| run.bytes as f64 * 8e-6 / run.took.as_secs_f64() / rate_mbps;
            section.add("of the link used", median(system, &used) * 100.0, "%");
        }
    }
    let share = bytes(NOVACRON_BACK) / bytes(NOVACRON) * 100.0;
    let mut back = report.section(NOVACRON_BACK, case.clone());
    back.add_with_aim("sent, of what it took there", share, "%", BACK_PERCENT_MAX);
    let new_bytes = median(NOVACRON_BACK, &|run| run.new_bytes.unwrap_or_default() as f64);
    back.add("new on its disk, of the same", new_bytes / bytes(NOVACRON) * 100.0, "%");
    let mut section = report.section(NOVACRON, case);
    for &peer in wire.peers().iter().filter(|peer| sent.contains_key(peer.name())) {
        let ratio = took(NOVACRON) / took(peer.name());
        let metric = format!("time_p50, of {}", peer.name());
        section.add_with_aim(&metric, ratio, "x", wire.ratio_max(peer));
    }
}
