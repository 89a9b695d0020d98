//! Draws the charts of the bandwidth prediction benchmark. One shows predicted and measured
//! bandwidth over time. The other compares the errors of the predictors.

use anyhow::Result;
use novacron_protocol::Bitrate;

use super::score::predictions;
use super::trace::Trace;
use crate::harness::chart::{self, BarGroup, Curve};

/// Prediction horizon of the forecast chart.
const AHEAD_SECONDS: usize = 5;
/// Seconds omitted from the start of the forecast chart, because the predictor is still learning.
const WARM_UP_SECONDS: usize = 120;
const DRAWN_SECONDS: usize = 240;

/// Draws measured and predicted bandwidth, or returns `None` if no test recording in `trace` is
/// long enough.
pub(super) fn forecast(trace: &Trace) -> Result<Option<String>> {
    let end = WARM_UP_SECONDS + DRAWN_SECONDS;
    let Some(run) = trace.test_runs().iter().find(|run| run.len() >= end) else { return Ok(None) };
    let predictions = predictions(run, AHEAD_SECONDS);
    let predicted = |second: usize| predictions[second - AHEAD_SECONDS];
    let mbps = |rate: Bitrate| rate.0 as f64 / 1e6;
    let curve = |label: &str, value: &dyn Fn(usize) -> f64| Curve {
        label: label.to_owned(),
        points: (0..DRAWN_SECONDS).map(|at| (at as f64, value(WARM_UP_SECONDS + at))).collect(),
    };
    let curves = [
        curve("predicted", &|second| mbps(predicted(second).bandwidth)),
        curve("measured", &|second| run[second]),
        curve("80 % band, low", &|second| mbps(predicted(second).low)),
        curve("80 % band, high", &|second| mbps(predicted(second).high)),
    ];
    let title = format!("{}: bandwidth predicted {AHEAD_SECONDS} s ahead", trace.name);
    chart::time_series(&title, "Mbit/s", &curves).map(Some)
}

/// Draws each predictor's median error as a percentage of a reference error, so that fast and slow
/// links fit on one axis. The reference is the predictor that repeats the last sample.
pub(super) fn errors(mut groups: Vec<BarGroup>) -> Result<String> {
    for BarGroup { bars, .. } in &mut groups {
        let last = bars.iter().find(|(system, _)| system == "last");
        let reference = last.map_or(1.0, |(_, error)| error.max(1e-9));
        bars.iter_mut().for_each(|(_, error)| *error *= 100.0 / reference);
    }
    chart::bars("Median absolute error", "% of the last-sample predictor's error", &groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bundled_trace_has_a_forecast_chart() {
        let trace = Trace::parse("a<b", include_str!("../../traces/made-up.csv")).unwrap();
        let svg = forecast(&trace).unwrap().expect("a run is long enough");
        assert!(svg.contains("a&lt;b") && svg.contains("measured"), "{svg}");
    }
}
