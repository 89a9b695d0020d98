//! `novacron host logs`: reads a host's journal through the control plane.

use std::thread;
use std::time::Duration;

use novacron_protocol::wire::journal::{JOURNAL_LINES_MAX, JournalEntry, JournalPage, PRIORITIES};
use serde_json::json;

use crate::commands::resource;
use crate::error::CliResult;
use crate::invocation::Invocation;
use crate::sanitize;

const FOLLOW_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, clap::Args)]
pub(crate) struct LogsArgs {
    /// Show only this systemd unit, or `kernel`
    #[arg(short, long)]
    unit: Option<String>,
    /// Show only entries that are at least this severe
    #[arg(short, long, value_parser = PRIORITIES)]
    priority: Option<String>,
    /// Show only the boot that is so many boots ago; 0 is the current one
    #[arg(short, long, value_name = "AGO")]
    boot: Option<u16>,
    /// Show this many of the latest entries, at most 500
    #[arg(short = 'n', long, default_value_t = 100)]
    lines: u32,
    /// Keep printing new entries
    #[arg(short, long)]
    follow: bool,
}

pub(super) fn run(invocation: &Invocation, path: &str, args: &LogsArgs) -> CliResult {
    let (boot, mut after, mut lines) = (args.boot.map(|ago| ago.to_string()), None, args.lines);
    loop {
        let count = Some(lines.to_string());
        let filters = [
            ("unit", &args.unit),
            ("priority", &args.priority),
            ("boot", &boot),
            ("after", &after),
            ("lines", &count),
        ];
        let query = resource::query(
            filters.into_iter().filter_map(|(name, value)| Some((name, value.as_deref()?))),
        );
        let JournalPage { items, cursor } =
            invocation.client()?.get(&format!("{path}{query}"))?.view;
        for entry @ JournalEntry { at, source, message, .. } in &items {
            invocation.output.item(&json!(entry), || {
                sanitize::one_line(&format!("{at} {source}: {message}")) + "\n"
            })?;
        }
        if !args.follow {
            return Ok(());
        }
        if items.len() < JOURNAL_LINES_MAX as usize {
            thread::sleep(FOLLOW_INTERVAL);
        }
        (after, lines) = (cursor.or(after), JOURNAL_LINES_MAX);
    }
}
