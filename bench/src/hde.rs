//! `hde`: compares NovaCron's adaptive compression with each codec used on its own. Also measures
//! delta transfer and the overhead on incompressible data.
//!
//! Transfer times over rate-limited links are computed from the link rate and the measured CPU
//! times (see [`pipeline`]). Transfers over loopback use real TCP. The baseline for each case is
//! the single codec that was fastest in the same benchmark run.

use std::path::PathBuf;

use anyhow::{Context, Result};
use bytes::Bytes;
use novacron_hde::{Codec, EncoderOptions};
use novacron_tests::lab::binaries::workspace as tree;
use serde_json::json;

use crate::harness::machine;
use crate::harness::progress;
use crate::harness::report::Report;
use crate::harness::workspace::Workspace;

mod corpus;
mod fixed;
mod image;
mod loopback;
mod pipeline;
mod qemu;
mod samples;

use corpus::Corpus;
use fixed::FixedCodec;
use pipeline::{BlockCost, TransferCost};

#[derive(Debug, clap::Args)]
pub(crate) struct HdeArguments {
    /// Use smaller inputs and fewer compression levels
    #[arg(long)]
    quick: bool,
    /// Measure only the input data sets whose name contains the given text
    #[arg(long, default_value = "")]
    only: String,
    /// Write results to this file [default: bench/hde.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
}

/// Input sizes, zstd levels and repetitions of the compression benchmark.
#[derive(Debug, Clone, Copy)]
struct HdeScale {
    content_bytes_max: usize,
    levels: &'static [i32],
    rounds: usize,
    image_bytes: usize,
}

const FULL: HdeScale = HdeScale {
    content_bytes_max: 32 << 20,
    levels: &[
        -7, -6, -5, -4, -3, -2, -1, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18,
        19,
    ],
    rounds: 3,
    image_bytes: 1 << 30,
};
const QUICK: HdeScale = HdeScale {
    content_bytes_max: 8 << 20,
    levels: &[-7, -3, -1, 1, 2, 3, 4, 6, 9, 12, 15, 19],
    rounds: 3,
    image_bytes: 1 << 30,
};
/// Simulated link rates in Mbit/s.
const LINKS: [u32; 3] = [5, 50, 500];
/// CPU time in seconds above which a compression measurement is not repeated.
const REPEATED_SECONDS_MAX: f64 = 1.5;
/// To reduce noise, a short compression measurement is repeated until it has used about this many
/// CPU seconds in total.
const REPEATED_SECONDS_MIN: f64 = 0.3;
const ROUNDS_MAX: usize = 30;
/// How many of the fastest codecs are measured again, for a more precise comparison with adaptive
/// compression.
const FINALISTS: usize = 2;
const FINAL_SECONDS: f64 = 3.0;
/// How many times each transfer over loopback TCP is timed.
const LOOPBACK_TURNS: usize = 12;
/// Target maximum for the transfer time with adaptive compression, relative to the best fixed
/// codec.
const GOAL: f64 = 1.05;

pub(crate) fn run(arguments: HdeArguments) -> Result<()> {
    let target =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| tree().join("target"), PathBuf::from);
    let out = arguments.out.unwrap_or_else(|| target.join("bench/hde.jsonl"));
    let workspace = Workspace::create(&target)?;
    let scale = if arguments.quick { QUICK } else { FULL };
    let mut report = Report::default();
    image::pass_through(&mut report, 512 << 20).context("send noise")?;
    image::delta(&mut report, scale.image_bytes).context("send a delta")?;
    report.write(&out)?;
    let cache = target.join("lab/guest");
    let corpora = corpus::make(&cache, workspace.dir(), scale.content_bytes_max)?;
    for corpus in corpora.iter().filter(|corpus| corpus.name.contains(&arguments.only)) {
        progress(&format!("sending {}", corpus.name));
        over_links(&mut report, corpus, scale).with_context(|| format!("send {}", corpus.name))?;
        over_loopback(&mut report, corpus, scale)?;
        report.write(&out)?;
    }
    println!("\n{}\n{}", machine::description(), report.table());
    println!("results (JSON Lines): {}", out.display());
    Ok(())
}

fn over_links(report: &mut Report, corpus: &Corpus, scale: HdeScale) -> Result<()> {
    let mut measured: Vec<(FixedCodec, Vec<Vec<BlockCost>>)> = Vec::new();
    for fixed in FixedCodec::all(scale.levels) {
        let rounds = rounds(&corpus.content, fixed, scale.rounds)
            .with_context(|| format!("code with {}", fixed.name()))?;
        measured.push((fixed, rounds));
    }
    for mbit in LINKS {
        let bytes_per_s = f64::from(mbit) * 1e6 / 8.0;
        let replay = |blocks: &Vec<BlockCost>| pipeline::replay(blocks, bytes_per_s);
        let mut outcomes: Vec<(FixedCodec, TransferCost)> = measured
            .iter()
            .filter_map(|(fixed, rounds)| {
                Some((*fixed, rounds.iter().map(replay).reduce(quicker)?))
            })
            .collect();
        outcomes.sort_by(|(_, one), (_, other)| one.seconds.total_cmp(&other.seconds));
        let ours = compare_finalists(&corpus.content, bytes_per_s, &mut outcomes[..FINALISTS])?;
        let named: Vec<_> = outcomes.iter().map(|(fixed, it)| (fixed.name(), *it)).collect();
        compare(report, corpus, &format!("{mbit} Mbit/s"), &named, ours);
    }
    Ok(())
}

/// Compares adaptive compression with the fastest fixed codecs, `finalists`. Their differences are
/// smaller than the measurement noise, so each is measured repeatedly and its fastest result
/// counts. Updates `finalists` in place and returns the result of adaptive compression.
fn compare_finalists(
    content: &Bytes,
    bytes_per_s: f64,
    finalists: &mut [(FixedCodec, TransferCost)],
) -> Result<TransferCost> {
    let mut ours = pipeline::adaptive(content, bytes_per_s)?;
    let turns = ((FINAL_SECONDS / ours.cpu_seconds) as usize).min(ROUNDS_MAX);
    for _ in 0..turns {
        for (fixed, best) in &mut *finalists {
            *best = quicker(*best, pipeline::replay(&fixed.measure(content)?, bytes_per_s));
        }
        ours = quicker(ours, pipeline::adaptive(content, bytes_per_s)?);
    }
    Ok(ours)
}

fn quicker(one: TransferCost, other: TransferCost) -> TransferCost {
    if other.seconds < one.seconds { other } else { one }
}

/// Compresses `content` several times with the given codec. For each repetition, returns every
/// block's compressed size and CPU time.
fn rounds(content: &Bytes, fixed: FixedCodec, at_least: usize) -> Result<Vec<Vec<BlockCost>>> {
    let mut rounds = vec![fixed.measure(content)?];
    let seconds = rounds[0].iter().map(|block| block.compress_seconds + block.decompress_seconds);
    for _ in 1..rounds_of(seconds.sum(), at_least) {
        rounds.push(fixed.measure(content)?);
    }
    Ok(rounds)
}

fn over_loopback(report: &mut Report, corpus: &Corpus, scale: HdeScale) -> Result<()> {
    // Skip zstd levels above 3. Loopback TCP is over ten times faster than those levels can
    // compress, so they cannot give the fastest transfer.
    let choices = Codec::all().filter(|choice| !matches!(choice, Codec::Zstd(4..)));
    let run = |fixed, bytes_per_s| {
        let options = EncoderOptions { fixed, ..EncoderOptions::default() };
        least(scale.rounds, || loopback::run(&corpus.content, options, bytes_per_s))
    };
    let of = |choice: Codec| Ok((choice, run(Some(choice), f64::INFINITY)?));
    let mut outcomes = choices.map(of).collect::<Result<Vec<_>>>()?;
    let (_, none) = *outcomes.first().context("measure uncompressed transfer")?;
    let mut bytes_per_s = none.wire_bytes as f64 / none.seconds;
    outcomes.sort_by(|(_, one), (_, other)| one.seconds.total_cmp(&other.seconds));
    let mut ours = run(None, bytes_per_s)?;
    // Alternate between fixed and adaptive compression, so that transient machine load affects both
    // equally.
    for _ in 0..LOOPBACK_TURNS {
        for (choice, best) in &mut outcomes[..FINALISTS] {
            *best = quicker(*best, run(Some(*choice), f64::INFINITY)?);
            if *choice == Codec::Raw {
                bytes_per_s = best.wire_bytes as f64 / best.seconds;
            }
        }
        ours = quicker(ours, run(None, bytes_per_s)?);
    }
    let named: Vec<_> = outcomes.iter().map(|(choice, it)| (choice.to_string(), *it)).collect();
    compare(report, corpus, "loopback", &named, ours);
    Ok(())
}

/// Returns how many times to run a measurement, given that one run takes `seconds` of CPU time.
fn rounds_of(seconds: f64, rounds: usize) -> usize {
    if seconds > REPEATED_SECONDS_MAX {
        return 1;
    }
    rounds.max(((REPEATED_SECONDS_MIN / seconds) as usize).min(ROUNDS_MAX))
}

/// Repeats `run` and returns its fastest result.
fn least(rounds: usize, run: impl Fn() -> Result<TransferCost>) -> Result<TransferCost> {
    let mut best = run()?;
    for _ in 1..rounds_of(best.cpu_seconds, rounds) {
        best = quicker(best, run()?);
    }
    Ok(best)
}

fn compare(
    report: &mut Report,
    corpus: &Corpus,
    link: &str,
    fixed: &[(String, TransferCost)],
    ours: TransferCost,
) {
    let case = |best: Option<&str>| json!({ "name": corpus.name, "via": link, "bytes": corpus.content.len(), "best": best });
    let mut add = |system: &str, best: Option<&str>, outcome: TransferCost| {
        let mut section = report.section(system, case(best));
        section.add("time", outcome.seconds * 1e3, "ms");
        section.add("wire", outcome.wire_bytes as f64, "bytes");
        section.add("cpu", outcome.cpu_seconds * 1e3, "ms");
    };
    let mut best: Option<&(String, TransferCost)> = None;
    for entry in fixed {
        add(&entry.0, None, entry.1);
        if best.is_none_or(|(_, outcome)| entry.1.seconds < outcome.seconds) {
            best = Some(entry);
        }
    }
    let Some((name, best)) = best else { return };
    add("novacron", Some(name), ours);
    let mut section = report.section("novacron", case(Some(name)));
    section.add_with_goal("time_over_best_fixed", ours.seconds / best.seconds, "x", GOAL);
}
