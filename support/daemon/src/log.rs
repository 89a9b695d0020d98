//! Logging to standard error, where systemd or a terminal picks it up.

use std::io::IsTerminal as _;

use tracing::Subscriber;
use tracing_subscriber::fmt::{self, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _};

use crate::trace::{self, SpanQueue};

/// Initializes logging and tracing.
///
/// `NOVACRON_LOG` sets the filter: `info` (the default), `debug`, or per module as in
/// `info,novacron_transport=debug`. `NOVACRON_LOG_FORMAT` is `text` (the default) or `json`.
pub fn start() {
    let filter = EnvFilter::try_from_env("NOVACRON_LOG").unwrap_or_else(|_| EnvFilter::new("info"));
    let log_format = std::env::var("NOVACRON_LOG_FORMAT").unwrap_or_default();
    subscriber(filter, log_format == "json", std::io::stderr, SpanQueue::global()).init();
    if !["", "text", "json"].contains(&log_format.as_str()) {
        tracing::warn!(log_format, "NOVACRON_LOG_FORMAT must be text or json; using text");
    }
}

fn subscriber(
    filter: EnvFilter,
    is_json: bool,
    writer: impl for<'a> MakeWriter<'a> + Send + Sync + 'static,
    spans: SpanQueue,
) -> impl Subscriber + Send + Sync + 'static {
    let is_terminal = std::io::stderr().is_terminal();
    let lines = fmt::layer().with_writer(writer).with_ansi(is_terminal).with_target(false);
    let lines = if is_json {
        lines.json().flatten_event(true).with_span_list(false).boxed()
    } else if std::env::var_os("JOURNAL_STREAM").is_some() {
        // journald adds its own timestamps.
        lines.without_time().boxed()
    } else {
        lines.boxed()
    };
    // Log lines get their trace id from the span, so no filter may hide spans.
    let show_spans = format!("{}=error", trace::TARGET);
    let filter = filter.add_directive(show_spans.parse().expect("the directive is valid"));
    tracing_subscriber::registry().with(lines.with_filter(filter)).with(trace::layer(spans))
}

#[cfg(test)]
mod tests {
    use novacron_protocol::wire::telemetry::trace::TraceParent;
    use serde_json::Value;

    use super::*;

    #[test]
    fn json_lines_carry_the_trace_id_under_any_filter() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let filter = EnvFilter::new("novacron_daemon=warn");
        let subscriber = subscriber(filter, true, file.reopen().unwrap(), SpanQueue::new().0);
        tracing::subscriber::with_default(subscriber, || {
            let parent = TraceParent { trace_id: [0xab; 16], span_id: [1; 8] };
            trace::resume("task", Some(parent)).in_scope(|| {
                tracing::info!("filtered out");
                tracing::warn!(vm = "db-1", "task failed");
            });
            tracing::warn!("not traced");
        });
        let text = std::fs::read_to_string(file.path()).unwrap();
        let lines: Vec<Value> = text.lines().map(|line| line.parse().unwrap()).collect();
        assert_eq!(lines.len(), 2, "{text}");
        assert_eq!(lines[0]["message"], "task failed");
        assert_eq!(lines[0]["vm"], "db-1");
        assert_eq!(lines[0]["span"]["trace_id"], "ab".repeat(16));
        assert_eq!(lines[1].get("span"), None);
    }
}
