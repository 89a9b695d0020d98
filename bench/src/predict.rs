//! `predict`: compares NovaCron's bandwidth predictor with simple predictors, such as a moving
//! average. Each predictor is scored on its forecasts for 1 s and 5 s ahead.
//!
//! The inputs are trace files, each with several numbered recordings of a link's bandwidth.
//! Odd-numbered recordings are used for training, and even-numbered ones for scoring.
//!
//! The simple predictors are tuned separately for each trace file. NovaCron's predictor uses the
//! same built-in constants for all files. `--priors` recomputes those constants from the training
//! data.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::binaries::{target_dir, workspace};
use novacron_transport_core::pba::{EXPERTS, HORIZONS, Pba};
use serde_json::{Value, json};

use crate::harness::chart::BarGroup;
use crate::harness::report::Report;

mod baseline;
mod plot;
mod score;
pub(crate) mod trace;

use baseline::Family;
use score::Score;
use trace::Trace;

#[derive(Debug, clap::Args)]
pub(crate) struct PredictArguments {
    /// Read CSV bandwidth traces with columns `run,second,mbps` or `time,throughput,..` from this
    /// directory [default: the bundled synthetic trace]
    #[arg(long, env = "TRACES")]
    traces: Option<PathBuf>,
    /// Write results to this file [default: bench/predict.jsonl in the target directory]
    #[arg(long)]
    out: Option<PathBuf>,
    /// Print each forecasting model's error on the training data and exit; NovaCron's bandwidth
    /// predictor uses these values as its initial error estimates
    #[arg(long)]
    priors: bool,
}

pub(crate) fn run(arguments: PredictArguments) -> Result<()> {
    let dir = arguments.traces.unwrap_or_else(|| {
        eprintln!("predict: {}", trace::DOWNLOAD_HINT);
        workspace().join("bench/traces")
    });
    let traces = trace::read(&dir)?;
    ensure!(!traces.is_empty(), "{} has no .csv file; {}", dir.display(), trace::DOWNLOAD_HINT);
    if arguments.priors {
        print_priors(&traces);
        return Ok(());
    }
    let out = match arguments.out {
        Some(out) => out,
        None => target_dir()?.join("bench/predict.jsonl"),
    };
    let mut report = Report::default();
    let mut errors = Vec::new();
    for trace in &traces {
        for ahead in HORIZONS {
            errors.push(evaluate(&mut report, trace, ahead as usize));
        }
    }
    report.section("novacron", json!({ "name": "path" })).add(
        "memory",
        size_of::<Pba>() as f64,
        "bytes",
    );
    print!("{}", report.table());
    report.write(&out)?;
    write(&out.with_extension("svg"), &plot::errors(errors)?)?;
    for trace in &traces {
        if let Some(svg) = plot::forecast(trace)? {
            write(&out.with_extension(format!("{}.svg", trace.name)), &svg)?;
        }
    }
    println!("results (JSON Lines), with SVG plots in the same directory: {}", out.display());
    Ok(())
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::write(path, text).with_context(|| format!("write {}", path.display()))
}

/// Scores every predictor's forecasts for `ahead` seconds into the future on one bandwidth trace,
/// and returns the median errors.
fn evaluate(report: &mut Report, trace: &Trace, ahead: usize) -> BarGroup {
    let ours = Score::of_novacron(trace.test_runs(), ahead);
    let peers = Family::ALL.map(|family| {
        let tuned = family.tune(trace.training_runs(), ahead);
        let score = Score::of(trace.test_runs(), ahead, |run| tuned.forecasts(run, ahead));
        let hindsight = family.tune(trace.test_runs(), ahead);
        let hindsight = Score::of(trace.test_runs(), ahead, |run| hindsight.forecasts(run, ahead))
            .median_error();
        (family, tuned, score, hindsight)
    });
    let case = |more: Value| {
        let mut case = json!({
            "name": format!("{} {ahead} s", trace.name), "trace": trace.name, "ahead_s": ahead,
            "runs": trace.test_runs().len(), "predictions": ours.count(),
        });
        if let (Some(case), Value::Object(more)) = (case.as_object_mut(), more) {
            case.extend(more);
        }
        case
    };
    let best = peers.iter().map(|(.., score, _)| score.median_error()).fold(f64::MAX, f64::min);
    let mut section = report.section("novacron", case(json!({})));
    section.add_with_goal("median_absolute_error", ours.median_error(), "Mbit/s", best);
    section.add("mean_absolute_error", ours.mean_error(), "Mbit/s");
    section.add("band_coverage", ours.coverage_percent(), "%");
    let off = (ours.coverage_percent() - 80.0).abs();
    section.add_with_goal("band_coverage_off_80", off, "points", 5.0);
    section.add("band_width_mean", ours.band_width(), "Mbit/s");
    section.add("sample_and_predict", ours.cost_us(), "us");
    let mut bars = vec![("novacron".to_owned(), ours.median_error())];
    for (family, tuned, score, hindsight) in &peers {
        let mut section =
            report.section(family.as_str(), case(json!({ "parameters": tuned.to_string() })));
        section.add("median_absolute_error", score.median_error(), "Mbit/s");
        section.add("median_absolute_error_hindsight", *hindsight, "Mbit/s");
        section.add("mean_absolute_error", score.mean_error(), "Mbit/s");
        section.add("runs_where_novacron_is_better", ours.wins_percent(score), "%");
        bars.push((family.as_str().to_owned(), score.median_error()));
    }
    BarGroup { label: format!("{}, {ahead} s", trace.name), bars }
}

/// Prints the mean training error of each forecasting model in NovaCron's bandwidth predictor,
/// weighting all traces equally.
fn print_priors(traces: &[Trace]) {
    for (horizon, ahead) in HORIZONS.into_iter().enumerate() {
        let mut losses = [0.0; EXPERTS];
        for trace in traces {
            let runs = trace.training_runs();
            for run in runs {
                let path = score::trained_on(run);
                for (mean, loss) in losses.iter_mut().zip(path.losses()[horizon]) {
                    *mean += f64::from(loss) / (runs.len() * traces.len()) as f64;
                }
            }
        }
        let losses: Vec<String> = losses.iter().map(|loss| format!("{loss:.3}")).collect();
        println!("{ahead} s ahead: [{}]", losses.join(", "));
    }
}
