//! Loads bandwidth traces and splits their recordings into training and test sets.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use novacron_link::trace;

/// Tells the user where to download bandwidth measurements of real networks.
pub(crate) const DOWNLOAD_HINT: &str = "for meaningful results, download the UDP downlink measurements (3-Thrpt-Comp/UDP/Downlink) \
 of \"LEO Satellite vs. Cellular Networks\" (CoNEXT '23) from the repository \
 Starlink-Project/Satellite-vs-Cellular and run `make bench NAME=predict TRACES=DIR`";

/// Minimum length of a bandwidth recording. Shorter ones are ignored, because the predictor's
/// warm-up would dominate the error.
const RUN_SECONDS_MIN: usize = 60;

/// One bandwidth trace file: continuous recordings with one sample per second, in Mbit/s.
#[derive(Debug)]
pub(crate) struct Trace {
    pub(crate) name: String,
    training_runs: Vec<Vec<f64>>,
    test_runs: Vec<Vec<f64>>,
}

/// Loads all `.csv` traces in `dir`, sorted by name.
pub(crate) fn read(dir: &Path) -> Result<Vec<Trace>> {
    let entries =
        fs::read_dir(dir).with_context(|| format!("list {}; {DOWNLOAD_HINT}", dir.display()))?;
    let mut paths: Vec<_> = entries.filter_map(|entry| Some(entry.ok()?.path())).collect();
    paths.retain(|path| path.extension().is_some_and(|extension| extension == "csv"));
    paths.sort();
    paths
        .iter()
        .map(|path| {
            let text =
                fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
            let name = path.file_stem().unwrap_or_default().to_string_lossy();
            Trace::parse(&name, &text).with_context(|| format!("read {}", path.display()))
        })
        .collect()
}

impl Trace {
    /// Parses a CSV bandwidth trace. Odd-numbered recordings become the training set and
    /// even-numbered ones the test set.
    pub(crate) fn parse(name: &str, text: &str) -> Result<Self> {
        let runs: Vec<(u32, Vec<f64>)> = match text.lines().next() {
            Some(header) if header.starts_with("time,throughput") => parse_timestamped(text)?,
            _ => trace::parse(text)?.into_iter().map(|run| (run.id, run.mbps)).collect(),
        };
        let (mut training_runs, mut test_runs) = (Vec::new(), Vec::new());
        for (id, mbps) in runs.into_iter().filter(|(_, mbps)| mbps.len() >= RUN_SECONDS_MIN) {
            if id % 2 == 1 { training_runs.push(mbps) } else { test_runs.push(mbps) }
        }
        anyhow::ensure!(
            !training_runs.is_empty() && !test_runs.is_empty(),
            "trace needs an odd- and an even-numbered recording of at least {RUN_SECONDS_MIN} s"
        );
        Ok(Self { name: name.to_owned(), training_runs, test_runs })
    }

    pub(crate) fn training_runs(&self) -> &[Vec<f64>] {
        &self.training_runs
    }

    pub(crate) fn test_runs(&self) -> &[Vec<f64>] {
        &self.test_runs
    }
}

/// Parses the public Starlink dataset, whose lines look like `2023-04-04 10:07:13 CDT,81.4,..`.
/// Splits the samples into continuous recordings wherever a second or a rate is missing. Discards
/// short recordings and numbers the rest.
fn parse_timestamped(text: &str) -> Result<Vec<(u32, Vec<f64>)>> {
    let mut runs: Vec<Vec<f64>> = Vec::new();
    let mut last = None;
    for (line, row) in text.lines().enumerate().skip(1) {
        let Some((time, rest)) = row.split_once(',') else { continue };
        let mbps = rest.split(',').next().unwrap_or_default().trim().parse::<f64>();
        let Ok(mbps) = mbps.map(|mbps| mbps.clamp(0.0, 1e6)) else { continue };
        let second = second_of(time).with_context(|| format!("line {} has no time", line + 1))?;
        match runs.last_mut() {
            Some(run) if last == second.checked_sub(1) => run.push(mbps),
            _ => runs.push(vec![mbps]),
        }
        last = Some(second);
    }
    runs.retain(|run| run.len() >= RUN_SECONDS_MIN);
    Ok((0..).zip(runs).collect())
}

/// Converts a timestamp to a count of seconds for detecting gaps in a trace. This is not Unix time:
/// every month counts as 31 days.
fn second_of(time: &str) -> Option<u64> {
    let numbers: Option<Vec<u64>> =
        time.get(..19)?.split(['-', ' ', ':']).map(|part| part.parse().ok()).collect();
    let [year, month, day, hour, minute, second] = numbers?[..] else { return None };
    Some((((year * 12 + month) * 31 + day) * 24 + hour) * 3600 + minute * 60 + second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_of_the_dataset_end_at_gaps() {
        let mut text = String::from("time,throughput,speed\n");
        for (minute, rate) in [(7, 10.0), (8, 11.0), (30, 12.0)] {
            for second in 0..60 {
                text.push_str(&format!("2023-04-04 10:{minute:02}:{second:02} CDT,{rate},1.0\n"));
            }
        }
        let trace = Trace::parse("drive", &text).unwrap();
        assert_eq!(trace.test_runs()[0].len(), 120);
        assert_eq!(trace.training_runs(), [vec![12.0; 60]]);
    }

    #[test]
    fn the_projects_own_trace_has_both_halves() {
        let text = include_str!("../../traces/made-up.csv");
        let trace = Trace::parse("made-up", text).unwrap();
        assert_eq!((trace.training_runs().len(), trace.test_runs().len()), (2, 2));
    }

    #[test]
    fn a_trace_that_cannot_be_halved_is_refused() {
        assert!(Trace::parse("short", "run,second,mbps\n0,0,1\n1,0,2\n").is_err());
        assert!(Trace::parse("odd", "nonsense").is_err());
    }
}
