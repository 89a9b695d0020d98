//! Reads the host's systemd journal with `journalctl`.

use std::io;
use std::process::Command;
use std::time::Duration;

use novacron_protocol::Timestamp;
use novacron_protocol::limits::TEXT_LEN_MAX;
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_protocol::wire::journal::{
    JOURNAL_LINES_MAX, JournalEntry, JournalPage, JournalQuery,
};
use serde_json::Value;

use crate::blocking;

const TIMEOUT: Duration = Duration::from_secs(8);
const SOURCE_LEN_MAX: usize = 64;
/// The priority of an entry that has none: `info`.
const DEFAULT_PRIORITY: u8 = 6;

pub(super) async fn handle(query: &JournalQuery) -> CallResponse {
    let query = query.clone();
    let rejected = |cause: String| {
        CallResponse::Rejected(CallRejection::Rejected(format!("cannot read the journal: {cause}")))
    };
    match blocking::run_long(move || read(&query)).await {
        Ok(Ok(page)) => CallResponse::Journal(Box::new(page)),
        Ok(Err(error)) => rejected(error.to_string()),
        Err(error) => rejected(error.to_string()),
    }
}

fn read(query: &JournalQuery) -> io::Result<JournalPage> {
    let mut command = Command::new("journalctl");
    command.args([
        "--quiet",
        "--all",
        "--output=json",
        "--output-fields=MESSAGE,PRIORITY,SYSLOG_IDENTIFIER,_COMM",
    ]);
    command.arg(format!("--lines={}", query.lines.min(JOURNAL_LINES_MAX)));
    // A filter on the priority would hide the entries that have none.
    command.args(
        (query.priority < DEFAULT_PRIORITY).then(|| format!("--priority={}", query.priority)),
    );
    command.args(query.boot.map(|ago| format!("--boot={}", -i32::from(ago))));
    command.args(query.after.as_ref().map(|cursor| format!("--after-cursor={cursor}")));
    command.args(query.unit.as_ref().map(|unit| match unit.as_str() {
        "kernel" => "_TRANSPORT=kernel".to_owned(),
        _ => format!("--unit={unit}"),
    }));
    let mut page =
        parse(&novacron_process::stdout(novacron_process::run(&mut command, &[], TIMEOUT)?)?);
    page.items.retain(|entry| entry.priority <= query.priority);
    Ok(page)
}

/// Parses the [Journal JSON Format](https://systemd.io/JOURNAL_EXPORT_FORMATS/#journal-json-format).
fn parse(output: &str) -> JournalPage {
    let mut page = JournalPage::default();
    for fields in output.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let field = |name: &str, len_max: usize| {
            let mut text = text_of(&fields[name])?;
            text.truncate(text.floor_char_boundary(len_max));
            Some(text)
        };
        let at_us = field("__REALTIME_TIMESTAMP", 20).and_then(|it| it.parse::<u64>().ok());
        page.cursor = field("__CURSOR", TEXT_LEN_MAX);
        page.items.push(JournalEntry {
            at: Timestamp(at_us.unwrap_or(0) / 1_000).into(),
            priority: field("PRIORITY", 1)
                .and_then(|it| it.parse().ok())
                .map_or(DEFAULT_PRIORITY, |it: u8| it.min(7)),
            source: ["SYSLOG_IDENTIFIER", "_COMM"]
                .into_iter()
                .find_map(|name| field(name, SOURCE_LEN_MAX))
                .unwrap_or_default(),
            message: field("MESSAGE", TEXT_LEN_MAX).unwrap_or_default(),
        });
    }
    page
}

/// A value that is not printable is an array of bytes, and a repeated field an array of values.
fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Array(items) => match serde_json::from_value::<Vec<u8>>(value.clone()) {
            Ok(bytes) => Some(String::from_utf8_lossy(&bytes).into_owned()),
            Err(_) => text_of(items.first()?),
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_and_repeated_fields_become_text() {
        let line = r#"{"__CURSOR":"c","__REALTIME_TIMESTAMP":"5000","_COMM":["a","b"],"MESSAGE":[104,255]}"#;
        let entry = JournalEntry {
            at: Timestamp(5).into(),
            priority: 6,
            source: "a".to_owned(),
            message: "h\u{fffd}".to_owned(),
        };
        assert_eq!(parse(line), JournalPage { items: vec![entry], cursor: Some("c".to_owned()) });
    }
}
