//! `hde`: how long content takes over links, beside every fixed choice; deltas, telemetry, noise.
//!
//! Links of a given rate are virtual time made of measured processor times (see [`pipeline`]), the
//! last column is a real TCP connection over loopback. The best fixed choice of each cell is found in
//! hindsight, in the same run.

use std::path::PathBuf;

use anyhow::{Context, Result};
use bytes::Bytes;
use novacron_hde::{Choice, Options};
use novacron_tests::lab::binaries::workspace as tree;
use serde_json::json;

use crate::fleet::say;
use crate::machine;
use crate::report::Report;
use crate::workspace::Workspace;

mod corpus;
mod fixed;
mod image;
mod loopback;
mod pipeline;
mod qemu;
mod samples;

use corpus::Corpus;
use fixed::Fixed;
use pipeline::{Block, Outcome};

#[derive(Debug, clap::Args)]
pub(crate) struct HdeArguments {
    /// Smaller contents and fewer levels
    #[arg(long)]
    quick: bool,
    /// Only contents whose name has this in it
    #[arg(long, default_value = "")]
    only: String,
    /// Where the figures go [default: bench/hde.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// How much to look at.
#[derive(Debug, Clone, Copy)]
struct Scale {
    content_bytes_max: usize,
    levels: &'static [i32],
    rounds: usize,
    image_bytes: usize,
}

const FULL: Scale = Scale {
    content_bytes_max: 32 << 20,
    levels: &[
        -7, -6, -5, -4, -3, -2, -1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18,
        19,
    ],
    rounds: 3,
    image_bytes: 1 << 30,
};
const QUICK: Scale = Scale {
    content_bytes_max: 8 << 20,
    levels: &[-7, -3, -1, 1, 2, 3, 4, 6, 9, 12, 15, 19],
    rounds: 3,
    image_bytes: 1 << 30,
};
/// Links of the acceptance, in Mbit/s.
const LINKS: [u32; 3] = [5, 50, 500];
/// A content that takes longer than this to code is not coded again for a better measurement.
const REPEATED_SECONDS_MAX: f64 = 1.5;
/// Short ones are coded more often, until that took so long: a millisecond is soon disturbed.
const REPEATED_SECONDS_MIN: f64 = 0.3;
const ROUNDS_MAX: usize = 30;
/// So many fixed choices are measured again beside ours, until that has had the processor for so long.
const FINALISTS: usize = 2;
const FINAL_SECONDS: f64 = 3.0;
/// Over loopback, where real time counts, so often.
const LOOPBACK_TURNS: usize = 12;
/// The aim: time of ours over that of the best fixed choice.
const AIM: f64 = 1.05;

pub(crate) fn run(arguments: HdeArguments) -> Result<()> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| tree().join("target"), PathBuf::from);
    let out = arguments.out.unwrap_or_else(|| target.join("bench/hde.jsonl"));
    let workspace = Workspace::create(&target)?;
    let scale = if arguments.quick { QUICK } else { FULL };
    let mut report = Report::default();
    image::pass_through(&mut report, 512 << 20).context("send noise")?;
    image::delta(&mut report, scale.image_bytes).context("send a delta")?;
    samples::run(&mut report, samples::COUNT).context("send telemetry")?;
    report.write(&out)?;
    let cache = target.join("lab/guest");
    let corpora = corpus::make(&cache, workspace.dir(), scale.content_bytes_max)?;
    for corpus in corpora.iter().filter(|corpus| corpus.name.contains(&arguments.only)) {
        say(&format!("sends {}", corpus.name));
        over_links(&mut report, corpus, scale).with_context(|| format!("send {}", corpus.name))?;
        over_loopback(&mut report, corpus, scale)?;
        report.write(&out)?;
    }
    println!("\n{}\n{}", machine::description(), report.table());
    println!("one JSON line per figure: {}", out.display());
    Ok(())
}

fn over_links(report: &mut Report, corpus: &Corpus, scale: Scale) -> Result<()> {
    let mut measured: Vec<(Fixed, Vec<Vec<Block>>)> = Vec::new();
    for fixed in Fixed::all(scale.levels) {
        let rounds = rounds(&corpus.content, fixed, scale.rounds)
            .with_context(|| format!("code with {}", fixed.name()))?;
        measured.push((fixed, rounds));
    }
    for mbit in LINKS {
        let bytes_per_s = f64::from(mbit) * 1e6 / 8.0;
        let replay = |blocks: &Vec<Block>| pipeline::replay(blocks, bytes_per_s);
        let mut outcomes: Vec<(Fixed, Outcome)> = measured
            .iter()
            .filter_map(|(fixed, rounds)| {
                Some((*fixed, rounds.iter().map(replay).reduce(quicker)?))
            })
            .collect();
        outcomes.sort_by(|(_, one), (_, other)| one.seconds.total_cmp(&other.seconds));
        let ours = hold_final(&corpus.content, bytes_per_s, &mut outcomes[..FINALISTS])?;
        let named: Vec<_> = outcomes.iter().map(|(fixed, it)| (fixed.name(), *it)).collect();
        compare(report, corpus, &format!("{mbit} Mbit/s"), &named, ours);
    }
    Ok(())
}

/// Measures ours, in turns with the best fixed choices: the machine changes its speed by more than they differ. Of each the
/// quickest round counts.
fn hold_final(
    content: &Bytes,
    bytes_per_s: f64,
    finalists: &mut [(Fixed, Outcome)],
) -> Result<Outcome> {
    let mut ours = pipeline::ours(content, bytes_per_s)?;
    let turns = ((FINAL_SECONDS / ours.processor_seconds) as usize).min(ROUNDS_MAX);
    for _ in 0..turns {
        for (fixed, best) in &mut *finalists {
            *best = quicker(*best, pipeline::replay(&fixed.measure(content)?, bytes_per_s));
        }
        ours = quicker(ours, pipeline::ours(content, bytes_per_s)?);
    }
    Ok(ours)
}

fn quicker(one: Outcome, other: Outcome) -> Outcome {
    if other.seconds < one.seconds { other } else { one }
}

/// What each block took, in a few rounds. Of these the quickest counts, as of ours.
fn rounds(content: &Bytes, fixed: Fixed, at_least: usize) -> Result<Vec<Vec<Block>>> {
    let mut rounds = vec![fixed.measure(content)?];
    let seconds = rounds[0].iter().map(|block| block.coding_seconds + block.expanding_seconds);
    for _ in 1..rounds_of(seconds.sum(), at_least) {
        rounds.push(fixed.measure(content)?);
    }
    Ok(rounds)
}

fn over_loopback(report: &mut Report, corpus: &Corpus, scale: Scale) -> Result<()> {
    // Slower levels code below a tenth of what loopback carries.
    let choices = Choice::all().filter(|choice| !matches!(choice, Choice::Zstd(4..)));
    let run = |fixed, bytes_per_s| {
        let options = Options { fixed, ..Options::default() };
        least(scale.rounds, || loopback::run(&corpus.content, options, bytes_per_s))
    };
    let of = |choice: Choice| Ok((choice, run(Some(choice), f64::INFINITY)?));
    let mut outcomes = choices.map(of).collect::<Result<Vec<_>>>()?;
    let (_, none) = *outcomes.first().context("measure sending as it is")?;
    let mut bytes_per_s = none.wire_bytes as f64 / none.seconds;
    outcomes.sort_by(|(_, one), (_, other)| one.seconds.total_cmp(&other.seconds));
    let mut ours = run(None, bytes_per_s)?;
    // What disturbs the machine for a moment is to hit all alike.
    for _ in 0..LOOPBACK_TURNS {
        for (choice, best) in &mut outcomes[..FINALISTS] {
            *best = quicker(*best, run(Some(*choice), f64::INFINITY)?);
            if *choice == Choice::Raw {
                bytes_per_s = best.wire_bytes as f64 / best.seconds;
            }
        }
        ours = quicker(ours, run(None, bytes_per_s)?);
    }
    let named: Vec<_> = outcomes.iter().map(|(choice, it)| (choice.to_string(), *it)).collect();
    compare(report, corpus, "loopback", &named, ours);
    Ok(())
}

/// How often to code what took so many seconds of the processor, at least `rounds` times unless that is long.
fn rounds_of(seconds: f64, rounds: usize) -> usize {
    if seconds > REPEATED_SECONDS_MAX {
        return 1;
    }
    rounds.max(((REPEATED_SECONDS_MIN / seconds) as usize).min(ROUNDS_MAX))
}

/// The quickest of a few rounds.
fn least(rounds: usize, run: impl Fn() -> Result<Outcome>) -> Result<Outcome> {
    let mut best = run()?;
    for _ in 1..rounds_of(best.processor_seconds, rounds) {
        best = quicker(best, run()?);
    }
    Ok(best)
}

fn compare(
    report: &mut Report,
    corpus: &Corpus,
    link: &str,
    fixed: &[(String, Outcome)],
    ours: Outcome,
) {
    let case = |best: Option<&str>| json!({ "name": corpus.name, "via": link, "bytes": corpus.content.len(), "best": best });
    let mut add = |system: &str, best: Option<&str>, outcome: Outcome| {
        let mut section = report.section(system, case(best));
        section.add("time", outcome.seconds * 1e3, "ms");
        section.add("wire", outcome.wire_bytes as f64, "bytes");
        section.add("processor", outcome.processor_seconds * 1e3, "ms");
    };
    let mut best: Option<&(String, Outcome)> = None;
    for entry in fixed {
        add(&entry.0, None, entry.1);
        if best.is_none_or(|(_, outcome)| entry.1.seconds < outcome.seconds) {
            best = Some(entry);
        }
    }
    let Some((name, best)) = best else { return };
    add("novacron", Some(name), ours);
    let mut section = report.section("novacron", case(Some(name)));
    section.add_with_aim("time_over_best_fixed", ours.seconds / best.seconds, "x", AIM);
}
