//! Generates the reference pages of event types, admission and references.

use std::fmt::Write as _;

use novacron_controlplane_core::State;
use novacron_controlplane_core::conditions::{CONDITIONS, ConditionType};
use novacron_controlplane_core::resources::vm::admission::{
    Admission, VmActivity, VmRequest, admit,
};
use novacron_controlplane_core::state::references::{OnDelete, REFERENCES};
use novacron_protocol::limits::EVENTS_RETAINED;
use strum::{EnumMessage as _, IntoEnumIterator as _};

const SOURCE: &str = include_str!("../../src/resources/event.rs");
const PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference");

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
    check_page("events.md", &page);
}

#[test]
fn admission_page_is_current() {
    let mut page = "# What a busy VM allows\n\n\
        <!-- Generated from `admit`. Update with `UPDATE_DOCS=1 make test FILTER=reference`. -->\n\n\
        A VM's `activities` in the API list the work in progress, and its `allowed_actions` the requests that it accepts now.\n\
        Each activity answers a request in one of five ways. If a VM has several, the last of these applies:\n\n\
        - **allow:** the request proceeds, if the VM's power state allows it too.\n\
        - **cancel:** the request aborts the activity.\n\
        - **no-op:** the request succeeds at once, and the activity goes on.\n\
        - **queue:** the request [waits for the activity](../how-to/operations.md#order-of-requests).\n\
        - **refuse:** the request fails with the reason.\n\n\
        `keep-power-state` is a start, stop or pause of a VM that is in that state already. It and the requests listed after it\n\
        are special cases of other actions, or come from the control plane itself.\n"
        .to_owned();
    for activity in VmActivity::iter() {
        writeln!(page, "\n## {activity}\n\n{}\n", activity.get_documentation().unwrap()).unwrap();
        for answer in [
            Admission::Allow,
            Admission::Cancel,
            Admission::NoOp,
            Admission::Queue,
            Admission::Refuse,
        ] {
            let requests = VmRequest::iter().filter(|request| admit(activity, *request) == answer);
            let names = Vec::from_iter(requests.map(|request| request.to_string()));
            if !names.is_empty() {
                writeln!(page, "- **{answer}:** {}", names.join(", ")).unwrap();
            }
        }
    }
    check_page("busy-vms.md", &page);
}

#[test]
fn conditions_page_is_current() {
    let mut page = "# Conditions\n\n\
        <!-- Generated from `CONDITIONS`. Update with `UPDATE_DOCS=1 make test FILTER=reference`. -->\n\n\
        A condition is a way in which a resource differs from its desired state. `novacron doctor` and the dashboard's overview\n\
        show it at once, and its [alert rule](../how-to/monitor/alerts.md) fires if it lasts. A failure makes `doctor` exit with\n\
        status 1. An alert of the rule `not-as-desired` has the condition in its label `condition`.\n\n\
        | Condition | Urgency | Alert rule | What to do |\n|---|---|---|---|\n"
        .to_owned();
    let rules = State::default().alert_rules();
    for ConditionType { name, urgency, rule, hint, .. } in CONDITIONS {
        assert!(
            rule.is_none_or(|rule| rules.iter().any(|it| it.meta.name.as_str() == rule)),
            "{name}"
        );
        let rule = rule.map_or("None".to_owned(), |rule| format!("`{rule}`"));
        writeln!(page, "| `{name}` | {urgency:?} | {rule} | {hint} |").unwrap();
    }
    check_page("conditions.md", &page);
}

#[test]
fn references_page_is_current() {
    let mut page = "# References between resources\n\n\
        <!-- Generated from `REFERENCES`. Update with `UPDATE_DOCS=1 make test FILTER=reference`. -->\n\n\
        `novacron get KIND NAME --used-by` lists the resources that refer to an image, network, pool, repository, secret or\n\
        scheduling policy. `novacron apply` creates a resource after those that it needs.\n\n\
        A network's port forwards and address reservations name a VM. They follow its rename. After its deletion, they apply to the\n\
        next VM of that name, so that a VM can be replaced. Paused schedules do not protect a repository.\n\n\
        | Resource | Refers to | When that is deleted |\n|---|---|---|\n"
        .to_owned();
    for reference in REFERENCES {
        let effect = match reference.on_delete {
            OnDelete::Refuse => "The deletion is refused",
            OnDelete::Cascade => "The resource leaves the cluster's state too",
            OnDelete::Keep => "The reference stays",
        };
        writeln!(page, "| {} | {} | {effect} |", reference.from, reference.to).unwrap();
    }
    check_page("references.md", &page);
}

fn check_page(name: &str, page: &str) {
    let path = format!("{PAGES}/{name}");
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(&path, page).unwrap();
    }
    assert_eq!(std::fs::read_to_string(path).unwrap(), page, "rerun with UPDATE_DOCS=1");
}
