//! `novacron audit`: searches, exports and verifies the audit log.

use std::fs::File;
use std::io::{BufRead, BufReader, Read as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};
use novacron_api::identity::audit::{AuditPage, AuditVerification};
use novacron_client::{ApiRequest, Client, JsonResponse, encode};
use novacron_protocol::identity::audit::{AuditRecord, ChainLink};
use novacron_protocol::limits::{PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use novacron_protocol::{Digest, Millis, RequestId, Timestamp, UtcTime};
use serde_json::json;

use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};

/// Time allowed for a member to hash its whole audit log.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum length of a line in an exported audit log.
const LINE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug, Subcommand)]
pub(crate) enum AuditCommand {
    /// List the newest matching audit records
    #[command(after_help = "Examples:
  novacron audit list --actor ann --since 24h
  novacron audit list --result denied -o json

Shows all records that you may read, unless a project is selected.")]
    List(ListArgs),
    /// Print the audit log of all projects as JSON lines, oldest first
    Export {
        /// Start after this sequence number
        #[arg(long, value_name = "SEQUENCE", default_value_t = 0)]
        after: u64,
    },
    /// Check each member's audit log for edited, removed or reordered records
    Verify {
        /// Check this exported file instead, without contacting the cluster
        #[arg(short, long)]
        file: Option<PathBuf>,
        /// Require the file to end with the record that has this hash
        #[arg(long, value_name = "HASH", requires = "file")]
        head: Option<Digest>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct ListArgs {
    /// Ignore the selected project
    #[arg(short = 'A', long)]
    all_projects: bool,
    /// Show only requests from this user or IP address
    #[arg(long)]
    actor: Option<String>,
    /// Show only requests on the object with this ID, or on objects of this kind
    #[arg(long)]
    object: Option<String>,
    /// Show only requests with this result
    #[arg(long, value_parser = ["success", "denied", "failed"])]
    result: Option<String>,
    /// Show only the request with this ID
    #[arg(long, value_name = "ID")]
    request: Option<RequestId>,
    /// Start at this time (2026-03-01T12:00:00Z) or age (24h)
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// End at this time or age
    #[arg(long, value_name = "TIME")]
    until: Option<String>,
    /// Show only records before this sequence number
    #[arg(long, value_name = "SEQUENCE")]
    before: Option<u64>,
    /// Show at most this many records
    #[arg(long, value_name = "COUNT", default_value_t = PAGE_LIMIT_DEFAULT)]
    limit: u32,
}

pub(crate) fn run(invocation: &Invocation, command: AuditCommand) -> CliResult {
    match command {
        AuditCommand::List(args) => list(invocation, args),
        AuditCommand::Export { after } => export(invocation, after),
        AuditCommand::Verify { file: Some(path), head } => verify_file(invocation, &path, head),
        AuditCommand::Verify { file: None, .. } => verify_members(invocation),
    }
}

fn list(invocation: &Invocation, args: ListArgs) -> CliResult {
    let time = |text: Option<String>| text.map(|it| parse_time(&it, invocation.now)).transpose();
    let all_projects = args.all_projects || invocation.project()?.is_none();
    let when_empty = match args.object {
        Some(_) => "no audit records; --object takes a kind or a full ID, not a name",
        None => "no audit records",
    };
    let filters = [
        ("all_projects", all_projects.then(|| "true".to_owned())),
        ("actor", args.actor),
        ("object", args.object),
        ("result", args.result),
        ("request", args.request.map(|id| id.to_string())),
        ("since", time(args.since)?.map(|at| at.to_string())),
        ("until", time(args.until)?.map(|at| at.to_string())),
    ];
    let query: String = filters
        .into_iter()
        .filter_map(|(name, value)| Some(format!("&{name}={}", encode(&value?))))
        .collect();
    let (mut records, mut next) = (Vec::new(), Some(args.before.unwrap_or(u64::MAX)));
    while let Some(before) = next
        && records.len() < args.limit as usize
    {
        let limit = (args.limit as usize - records.len()).min(PAGE_LIMIT_MAX as usize);
        let target = format!("/audit?before={before}&limit={limit}{query}");
        let page = invocation.client()?.get::<AuditPage>(&target)?.view;
        records.extend(page.items);
        next = page.next_before.filter(|next| *next < before);
    }
    records.reverse();
    invocation
        .output
        .show(&json!(records), || Ok(invocation.output.table_or(&table(&records), when_empty)))
}

fn table(records: &[AuditRecord]) -> Table {
    let mut table =
        Table::new(&[">SEQ", "TIME", "BY", "FROM", "PROJECT", "RESULT", "ACTION", "DETAIL"]);
    for record in records {
        table.row(vec![
            Cell::new(record.sequence),
            Cell::new(record.at),
            Cell::new(&record.actor),
            Cell::or_dash(record.address),
            Cell::or_dash(record.project.as_ref()),
            Cell::new(record.result),
            Cell::new(&record.action),
            Cell::new(&record.detail),
        ]);
    }
    table
}

fn parse_time(text: &str, now: Timestamp) -> CliResult<UtcTime> {
    let ago = |age: Millis| UtcTime(Timestamp(now.0.saturating_sub(age.0)));
    text.parse::<UtcTime>().or_else(|_| text.parse().map(ago)).map_err(|_| {
        CliError::new(format!("invalid time `{text}`"))
            .hint("give a UTC time such as 2026-03-01T12:00:00Z, or an age such as 24h")
    })
}

fn export(invocation: &Invocation, after: u64) -> CliResult {
    let client = invocation.client()?;
    // Read the end of the log first, because the export appends a record.
    let newest = client.get::<AuditPage>("/audit?all_projects=true&limit=1")?.view.items.pop();
    let request = ApiRequest::get(&format!("/audit/export?after={after}"));
    let mut reader = client.open(&request.accept("application/x-ndjson"))?.reader;
    if let Some(last) = newest.map(|record| record.sequence).filter(|last| *last < after) {
        let cause = format!("cannot export after record {after}: the audit log ends at {last}");
        return Err(CliError::new(cause)
            .hint("if the cluster was restored, export to a new file without --after"));
    }
    let mut buffer = vec![0; 64 << 10];
    loop {
        let len = reader.read(&mut buffer).map_err(|error| {
            CliError::new(format!("the export of the audit log is incomplete: {error}"))
                .hint("run `novacron audit verify`, and export from an intact member")
        })?;
        if len == 0 {
            return Ok(());
        }
        invocation.output.bytes(&buffer[..len])?;
    }
}

fn verify_members(invocation: &Invocation) -> CliResult {
    let client = invocation.client()?;
    let mut table = Table::new(&["ENDPOINT", "RESULT"]);
    let (mut values, mut is_intact) = (Vec::new(), true);
    for endpoint in client.endpoints() {
        let (mut value, result) = match verify_member(&client.only(&endpoint)) {
            Ok(JsonResponse { value, view, .. }) => {
                (value, view.problem.clone().unwrap_or_else(|| describe(&view)))
            }
            Err(error) => {
                (json!({ "problem": error.to_string() }), format!("not verified: {error}"))
            }
        };
        is_intact &= value["problem"].is_null();
        value["endpoint"] = json!(endpoint.to_string());
        values.push(value);
        table.row(vec![Cell::new(endpoint), Cell::new(result)]);
    }
    invocation.output.print(&json!(values), table.render(invocation.output.colour))?;
    if is_intact { Ok(()) } else { Err(CliError::silent()) }
}

fn verify_member(client: &Client) -> CliResult<JsonResponse<AuditVerification>> {
    Ok(client.execute(&ApiRequest::get("/audit/verify").extend_timeout(VERIFY_TIMEOUT))?.json()?)
}

fn verify_file(invocation: &Invocation, path: &Path, head: Option<Digest>) -> CliResult {
    let file = File::open(path).map_err(|error| CliError::unreadable(path, &error))?;
    let verified = verify_lines(BufReader::new(file), head)
        .map_err(|error| error.context(&format!("{} failed verification", path.display())))?;
    invocation.output.print(&json!(verified), describe(&verified) + "\n")
}

fn verify_lines(mut input: impl BufRead, expected: Option<Digest>) -> CliResult<AuditVerification> {
    let mut ends: Option<(ChainLink, ChainLink)> = None;
    for number in 1_u64.. {
        let failed =
            |error: &dyn std::fmt::Display| CliError::new(format!("line {number}: {error}"));
        let mut line = String::new();
        if (&mut input).take(LINE_BYTES_MAX).read_line(&mut line).map_err(|it| failed(&it))? == 0 {
            break;
        }
        let record: AuditRecord = serde_json::from_str(&line).map_err(|it| failed(&it))?;
        let (anchor, head) = ends.unwrap_or((record.previous_link(), record.previous_link()));
        ends = Some((anchor, head.follow(&record).map_err(|it| failed(&it))?));
    }
    let (anchor, head) = ends.ok_or_else(|| CliError::new("the file has no records"))?;
    if expected.is_some_and(|expected| expected != head.hash) {
        return Err(CliError::new("the last record does not have the hash given with --head"));
    }
    Ok(AuditVerification { anchor, head, problem: None })
}

fn describe(AuditVerification { anchor, head, .. }: &AuditVerification) -> String {
    match head.sequence {
        0 => "no records".to_owned(),
        last => format!("records {} to {last} are intact; head {}", anchor.sequence + 1, head.hash),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_edited_shortened_or_reordered_export_fails_verification() {
        let mut head = ChainLink::default();
        let lines = [1, 2, 3].map(|sequence| {
            let value = json!({
                "sequence": sequence, "at": "2026-03-01T12:00:00.000Z", "actor": "user ann",
                "request": uuid::Uuid::nil().to_string(), "action": "POST /", "result": "success",
                "detail": "", "previous": head.hash, "hash": head.hash,
            });
            let mut record: AuditRecord = serde_json::from_value(value).unwrap();
            record.hash = record.compute_hash();
            head = record.link();
            json!(record).to_string()
        });
        let [a, b, c] = lines.each_ref().map(String::as_str);
        let verify = |lines: &[&str]| verify_lines(lines.join("\n").as_bytes(), Some(head.hash));
        let error = |lines: &[&str]| verify(lines).unwrap_err().to_string();
        assert_eq!(verify(&[a, b, c]).unwrap().head, head);
        assert!(error(&[a, b.replace("ann", "bob").as_str(), c]).contains("was edited"));
        assert!(error(&[a, c]).contains("removed or reordered"));
        assert!(error(&[b, a, c]).contains("removed or reordered"));
        assert!(error(&[a, b]).contains("--head"));
    }
}
