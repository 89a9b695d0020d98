//! Generates the reference of event types from the documentation of `EventKind`.

use std::fmt::Write as _;

use novacron_protocol::limits::EVENTS_RETAINED;

const SOURCE: &str = include_str!("../../src/resources/event.rs");
const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/events.md");

#[test]
fn events_page_is_current() {
    let mut page = format!(
        "# Events\n\n\
         <!-- Generated from `EventKind`. Update with `UPDATE_DOCS=1 make test FILTER=reference`. -->\n\n\
         An event records one change to the cluster, with its time, object, actor and message.\n\
         Read events with `novacron event list` or `GET /api/v1/events`. The cluster retains the latest\n\
         {EVENTS_RETAINED} user actions and as many other events. The [audit log](../how-to/identity/audit.md) is kept for longer.\n\n\
         | Event | Meaning |\n|---|---|\n"
    );
    let mut description = String::new();
    for line in SOURCE.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("///") {
            description.push_str(text);
            continue;
        }
        if let Some(name) = line.strip_prefix("#[strum(to_string = \"") {
            let name = name.trim_end_matches("\")]").replace("{0}", "KIND");
            assert!(!description.is_empty(), "event {name} has no documentation");
            writeln!(page, "| `{name}` |{description} |").unwrap();
        }
        description.clear();
    }
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(PAGE, &page).unwrap();
    }
    assert_eq!(std::fs::read_to_string(PAGE).unwrap(), page, "rerun with UPDATE_DOCS=1");
}
