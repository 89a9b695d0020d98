//! `novacron event`: lists and follows cluster events.

use std::time::Duration;

use clap::Subcommand;
use novacron_api::event::{EventPage, EventView};
use novacron_client::events::{EventCursor, follow};
use novacron_client::{Client, JsonResponse, RETRY_TIMEOUT};
use novacron_protocol::LogIndex;
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::limits::{PAGE_LIMIT_DEFAULT, PAGE_LIMIT_MAX};
use serde_json::Value;

use crate::commands::resource::ProjectScope;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Table};
use crate::sanitize::one_line;

#[derive(Debug, Subcommand)]
pub(crate) enum EventCommand {
    /// List recent events, oldest first
    #[command(after_help = "Examples:
  novacron event list
  novacron event list --follow
  novacron event list --audit --limit 1000
  novacron event list --after 1042 -o json

User actions are retained separately from system events, so --audit reaches further back.
With --follow, -o json prints one event per line. If a member fails, the stream resumes on another
member without gaps or duplicates.")]
    List {
        /// Keep printing new events as they happen
        #[arg(short, long)]
        follow: bool,
        /// Show only user actions; `novacron audit list` has the full history
        #[arg(long)]
        audit: bool,
        #[command(flatten)]
        scope: ProjectScope,
        /// Show all events after this Raft log index
        #[arg(long, value_name = "INDEX")]
        after: Option<LogIndex>,
        /// Show this many recent events
        #[arg(long, value_name = "COUNT", default_value_t = PAGE_LIMIT_DEFAULT, conflicts_with = "after",
              value_parser = clap::value_parser!(u32).range(1..=i64::from(PAGE_LIMIT_MAX)))]
        limit: u32,
    },
}

/// Retry timeout for `--follow`, long enough to restart all members.
const FOLLOW_RETRY_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) fn run(invocation: &Invocation, command: EventCommand) -> CliResult {
    let EventCommand::List { follow: stay, audit, scope, after, limit } = command;
    let audit = if audit { "&audit=true" } else { "" };
    let filter = &format!("{audit}{}", if scope.all_projects { "&all_projects=true" } else { "" });
    let retry_timeout = if stay { FOLLOW_RETRY_TIMEOUT } else { RETRY_TIMEOUT };
    let client = invocation.new_client()?.with_retry_timeout(retry_timeout);
    let first = match after {
        Some(index) => all_after(&client, filter, index)?,
        None => newest(&client, filter, limit)?,
    };
    if !stay {
        let items = first.value["items"].clone();
        return invocation.output.show(&items, || Ok(table(invocation, &first.view.items)));
    }
    for (value, view) in items(&first) {
        invocation.output.item(value, || line(view))?;
    }
    let cursor = EventCursor::after(first.view.resume_after);
    follow(&client, filter, cursor, |value, view| invocation.output.item(value, || line(view)))
}

/// Fetches the newest `count` events. The API may return more, because it never splits the events
/// of one Raft log entry, so the oldest extra events are dropped.
fn newest(client: &Client, filter: &str, count: u32) -> CliResult<JsonResponse<EventPage>> {
    let mut page = client.get::<EventPage>(&format!("/events?limit={count}{filter}"))?;
    let more = page.view.items.len().saturating_sub(count as usize);
    page.view.items.drain(..more);
    if let Value::Array(items) = &mut page.value["items"] {
        items.drain(..more);
    }
    Ok(page)
}

/// Fetches all events that are newer than the Raft log index `index` and that the cluster still
/// stores.
fn all_after(client: &Client, filter: &str, index: LogIndex) -> CliResult<JsonResponse<EventPage>> {
    let page = |after: LogIndex| {
        let path = format!("/events?after={after}&limit={PAGE_LIMIT_MAX}{filter}");
        client.get::<EventPage>(&path)
    };
    let mut all = page(index)?;
    while all.view.more {
        let mut next = page(all.view.resume_after)?;
        if next.view.resume_after <= all.view.resume_after {
            return Err(CliError::new(
                "cannot list events: the member's page cursor did not advance",
            ));
        }
        if let (Value::Array(items), Value::Array(more)) =
            (&mut all.value["items"], next.value["items"].take())
        {
            items.extend(more);
        }
        all.view.items.append(&mut next.view.items);
        (all.view.resume_after, all.view.more) = (next.view.resume_after, next.view.more);
    }
    Ok(all)
}

fn items(page: &JsonResponse<EventPage>) -> impl Iterator<Item = (&Value, &EventView)> {
    page.value["items"].as_array().into_iter().flatten().zip(&page.view.items)
}

/// Formats an event's subject, such as `vm 0192ab00`.
fn object(event: &EventView) -> String {
    match &event.object.id {
        Some(id) => format!("{} {}", event.object.kind, id.chars().take(18).collect::<String>()),
        None => event.object.kind.clone(),
    }
}

/// Returns an event's message, after its project unless that is the default one.
fn with_project(event: &EventView) -> String {
    match event.project.as_ref().and_then(unless_default) {
        Some(project) => format!("[{project}] {}", event.message),
        None => event.message.clone(),
    }
}

fn table(invocation: &Invocation, events: &[EventView]) -> String {
    let mut table = Table::new(&[">INDEX", ">AGE", "EVENT", "BY", "MESSAGE"]);
    for event in events {
        table.row(vec![
            Cell::new(event.index),
            Cell::new(age::since(event.at, invocation.now)),
            Cell::new(&event.kind),
            Cell::new(&event.actor),
            Cell::new(with_project(event)),
        ]);
    }
    invocation.output.table_or(&table, "no events")
}

/// Formats a streamed event as one line with fixed column widths.
fn line(event: &EventView) -> String {
    let message = match event.message.as_str() {
        "" => object(event),
        _ => with_project(event),
    };
    format!(
        "{}  {:>8}  {:<20}  {}  ({})\n",
        age::time_of_day(event.at),
        event.index.0,
        one_line(&event.kind),
        one_line(&message),
        one_line(&event.actor),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn streamed_event_is_one_sanitized_line() {
        let event: EventView = serde_json::from_value(json!({
            "index": 42, "ordinal": 0, "at": "2026-11-21T08:40:01.000Z", "kind": "vm.observed",
            "object": { "kind": "vm", "id": "0192ab00-0000-7000-8000-000000000001" },
            "actor": "host h1", "message": "web1 failed: \u{1b}[2J\nno space",
        }))
        .unwrap();
        assert_eq!(
            line(&event),
            "08:40:01        42  vm.observed           web1 failed: \\x1b[2J no space  (host h1)\n"
        );
        let silent = EventView { message: String::new(), ..event };
        assert!(line(&silent).contains("vm 0192ab00-0000-7000"));
    }
}
