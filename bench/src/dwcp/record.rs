//! Parses the lines of the benchmark results file, and formats their link parameters (such as rate
//! and RTT) as labels.

use serde::Deserialize;
use serde_json::{Map, Value};

/// One line of the results file.
#[derive(Debug, Clone, Deserialize)]
pub(super) struct ResultRecord {
    pub(super) case: Map<String, Value>,
    pub(super) system: String,
    pub(super) metric: String,
    pub(super) value: f64,
}

impl ResultRecord {
    pub(super) fn is(&self, case: &str, metric: &str) -> bool {
        self.metric == metric && self.case.get("name").and_then(Value::as_str) == Some(case)
    }
}

/// Formats a benchmark case's parameters, for example as `100 Mbit/s, 150 ms, loss 1 %, buffer 1
/// BDP`.
pub(super) fn label(case: &Map<String, Value>) -> String {
    let mut parts = Vec::new();
    let known = [
        ("rate_mbps", "", " Mbit/s"),
        ("rtt_ms", "", " ms"),
        ("loss_percent", "loss ", " %"),
        ("buffer_bdp", "buffer ", " BDP"),
        ("streams", "", " streams"),
        ("class", "", ""),
        ("against", "beside ", ""),
        ("flows", "", " flows"),
        ("trace", "", ""),
        ("trace_run", "run ", ""),
    ];
    for (key, before, after) in known {
        if let Some(value) = case.get(key) {
            parts.push(format!("{before}{}{after}", format_value(value)));
        }
    }
    parts.join(", ")
}

pub(super) fn format_value(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Number(number) if number.as_f64().is_some_and(|number| number.fract() == 0.0) => {
            format!("{:.0}", number.as_f64().unwrap_or_default())
        }
        other => other.to_string(),
    }
}
