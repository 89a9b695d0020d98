//! The text output for repositories.

use novacron_api::repository::RepositoryView;
use novacron_protocol::Name;
use novacron_protocol::backup::repository::RetentionPolicy;

use crate::invocation::Invocation;
use crate::output::age;
use crate::output::table::{Cell, Fields, Table};

pub(super) fn list(invocation: &Invocation, repositories: &[RepositoryView]) -> String {
    let mut table = Table::new(&["NAME", "STATUS", "DEFAULT", ">BACKUPS", "KEEPS", "LOCATION"]);
    for repository in repositories {
        table.row(vec![
            Cell::new(&repository.meta.name),
            Cell::new(status(repository)),
            Cell::or_dash(repository.spec.default.then_some("yes")),
            Cell::new(repository.backups),
            Cell::new(retention(repository.spec.retention)),
            Cell::new(&repository.spec.location),
        ]);
    }
    invocation.output.table_or(&table, "no repositories")
}

pub(super) fn show(invocation: &Invocation, repository: &RepositoryView) -> String {
    let spec = &repository.spec;
    let projects = spec.projects.iter().map(Name::as_str).collect::<Vec<_>>().join(", ");
    let lock = Some(spec.location.lock_days()).filter(|days| *days > 0);
    let key = if repository.key_exported { "exported" } else { "not exported" };
    let mut fields = Fields::default();
    fields
        .push("name", Cell::new(&repository.meta.name))
        .push("id", Cell::new(repository.meta.id))
        .push("status", Cell::new(status(repository)))
        .push("location", Cell::new(&spec.location))
        .push("default", Cell::new(if spec.default { "yes" } else { "no" }))
        .push("projects", Cell::new(if projects.is_empty() { "all" } else { &projects }))
        .push("keeps", Cell::new(retention(spec.retention)))
        .push("minimum age", Cell::new(format!("{} hour(s)", spec.min_age().0 / 3_600_000)))
        .push(
            "host access",
            Cell::new(if spec.is_direct() { "direct" } else { "append-only, through a member" }),
        )
        .push(
            "verified",
            Cell::or_dash(spec.verify_interval_days().map(|days| format!("every {days} day(s)"))),
        )
        .push("object lock", Cell::or_dash(lock.map(|days| format!("{days} day(s)"))))
        .push("site", Cell::or_dash(spec.site.as_ref()))
        .push("host", Cell::or_dash(spec.host.as_ref()))
        .push("key", Cell::new(key))
        .push("control-plane key", Cell::or_dash(spec.control_plane_key.as_ref()))
        .push("backups", Cell::new(repository.backups))
        .push("stored", Cell::or_dash(repository.stored));
    let mut table = Table::new(&["TASK", "RESULT", ">AGE", "MESSAGE"]);
    for result in &repository.maintenance {
        table.row(vec![
            Cell::new(&result.task),
            Cell::new(if result.failed { "failed" } else { "done" }),
            Cell::new(age::since(result.finished_at, invocation.now)),
            Cell::new(&result.message),
        ]);
    }
    let output = &invocation.output;
    format!("{}\n{}", output.fields(&fields), output.table_or(&table, "no maintenance has run"))
}

fn status(repository: &RepositoryView) -> String {
    match (repository.operations.first(), repository.maintenance.iter().find(|it| it.failed)) {
        (Some(running), _) => running.kind.clone(),
        (None, Some(failed)) => format!("{} failed", failed.task),
        (None, None) => if repository.ready { "ready" } else { "not checked" }.to_owned(),
    }
}

fn retention(policy: RetentionPolicy) -> String {
    let counts = [policy.last, policy.daily, policy.weekly, policy.monthly, policy.yearly];
    let rules = counts.into_iter().zip(["last", "daily", "weekly", "monthly", "yearly"]);
    let rules: Vec<_> =
        rules.filter(|(count, _)| *count > 0).map(|(count, it)| format!("{count} {it}")).collect();
    if rules.is_empty() { "all".to_owned() } else { rules.join(", ") }
}
