//! `novacron doctor`: read-only diagnosis of the configuration, connectivity and cluster health.
//!
//! Checks continue after a failure where possible, so that one run reports all problems.

mod checks;

use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use checks::DoctorReport;
use novacron_api::ProblemCode;
use novacron_api::cluster::ClusterView;
use novacron_api::cluster::doctor::{self, CheckGrade, DoctorView, Finding};
use novacron_api::identity::login::WhoAmI;
use novacron_api::member::MemberView;
use novacron_client::{ApiRequest, Client, ClientError, Endpoint};
use novacron_protocol::Timestamp;

use crate::context::Context;
use crate::error::{CliError, CliResult};
use crate::invocation::Invocation;
use crate::{client, clock};

pub(crate) const AFTER_HELP: &str = "Checks the context file, each endpoint (TLS, clock and release), your token and role, \
 the\nleader, the state of every resource that you may read, versions and alerts.\nExits with status 1 if a check fails.";

/// Short retry timeout, so that diagnosing an unhealthy cluster stays fast.
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Result of probing one endpoint.
#[derive(Debug)]
enum ProbeResult {
    /// The member returned its view of the cluster.
    Healthy(Box<ClusterView>),
    /// The member is reachable but rejected the request.
    Rejected,
    Unreachable,
}

pub(crate) fn run(invocation: &Invocation) -> CliResult {
    let mut report = DoctorReport::default();
    examine(invocation, &mut report);
    invocation.output.show(&report.to_value(), || Ok(report.render(invocation.output.colour)))?;
    if report.has_failed() { Err(CliError::silent()) } else { Ok(()) }
}

/// Runs all checks, and returns their findings as JSON.
pub(super) fn findings(invocation: &Invocation) -> serde_json::Value {
    let mut report = DoctorReport::default();
    examine(invocation, &mut report);
    report.to_value()
}

fn examine(invocation: &Invocation, report: &mut DoctorReport) {
    let Some(context) = examine_context(invocation, report) else { return };
    let client = client::connect(&context).with_retry_timeout(RETRY_TIMEOUT);
    let mut seen = Vec::new();
    let mut is_reached = false;
    for endpoint in &context.endpoints {
        let contact = examine_endpoint(&client, endpoint, report);
        is_reached |= !matches!(contact, ProbeResult::Unreachable);
        if let ProbeResult::Healthy(cluster) = contact {
            seen.push(*cluster);
        }
    }
    if !is_reached || !examine_token(&client, report) || seen.is_empty() {
        return;
    }
    let seen: Vec<&ClusterView> = seen.iter().collect();
    report.push(doctor::leader(&seen));
    report.extend(doctor::leader_tasks(&seen));
    // A stale read also works without a leader.
    match client.get::<DoctorView>("/cluster/doctor?consistency=stale") {
        Ok(doctor) => {
            report.extend(doctor.view.findings.into_iter().filter(|it| it.check != "leader"));
        }
        Err(error) => report.push(checks::failure("cluster", error.into())),
    }
    if let Ok(members) = client.list::<MemberView>("/members?consistency=stale") {
        report.push(checks::coverage(&members.view, &context.endpoints));
    }
    let releases = doctor::releases("this CLI", seen.iter().map(|cluster| cluster.version.clone()));
    report.extend(Some(releases).filter(|finding| finding.grade != CheckGrade::Ok));
}

fn examine_context(invocation: &Invocation, report: &mut DoctorReport) -> Option<Context> {
    let loaded = invocation.context_path().and_then(|path| Ok((path, invocation.context()?)));
    let (path, context) =
        loaded.map_err(|error| report.push(checks::failure("context", error))).ok()?;
    let shown = path.display();
    report.push(match path.metadata().map(|metadata| metadata.mode() & 0o777) {
        Ok(mode) if mode & 0o077 == 0 => {
            let count = context.endpoints.len();
            Finding::ok("context", format!("{shown} is private and lists {count} endpoint(s)"))
        }
        Ok(mode) => Finding::warn(
            "context",
            format!("{shown} has mode {mode:04o}: others can read the token"),
            format!("chmod 600 {shown}"),
        ),
        Err(error) => Finding::fail("context", format!("cannot stat {shown}: {error}"), None),
    });
    Some(context)
}

fn examine_endpoint(
    client: &Client,
    endpoint: &Endpoint,
    report: &mut DoctorReport,
) -> ProbeResult {
    let call = ApiRequest::get("/cluster?consistency=stale");
    let response = client.only(endpoint).execute(&call).and_then(|reply| {
        let date = reply.date;
        Ok((date, reply.json::<ClusterView>()?.view))
    });
    match response {
        Ok((date, cluster)) => {
            let ahead_ms = date.map_or(0, |date| difference_ms(date, clock::wall()));
            report.push(checks::endpoint(endpoint, &cluster, ahead_ms));
            ProbeResult::Healthy(Box::new(cluster))
        }
        // An authentication error still shows that the endpoint is reachable. `examine_token`
        // reports the invalid token.
        Err(error) if error.is(ProblemCode::Unauthenticated) => {
            report.push(Finding::ok("endpoint", format!("{endpoint} is reachable")));
            ProbeResult::Rejected
        }
        // Users whose permissions are limited to projects cannot read the cluster's status.
        Err(error) if error.is(ProblemCode::Forbidden) => {
            let text = format!("{endpoint} is reachable; cluster checks need a cluster role");
            report.push(Finding::ok("endpoint", text));
            ProbeResult::Rejected
        }
        Err(ClientError::Unreachable { faults }) => {
            for fault in faults {
                let hint = Some(client::connection_hint(&fault.reason));
                report.push(Finding::fail("endpoint", fault.to_string(), hint));
            }
            ProbeResult::Unreachable
        }
        Err(error) => {
            report.push(checks::failure("endpoint", error.into()));
            ProbeResult::Rejected
        }
    }
}

/// Returns `a - b` in milliseconds.
fn difference_ms(a: Timestamp, b: Timestamp) -> i64 {
    let signed = |at: Timestamp| i64::try_from(at.0).unwrap_or(i64::MAX);
    signed(a) - signed(b)
}

/// Returns whether the cluster accepts the user's token, and adds the result to `report`.
fn examine_token(client: &Client, report: &mut DoctorReport) -> bool {
    match client.get::<WhoAmI>("/auth/whoami?consistency=stale") {
        Ok(who) => {
            let user = who.view.user;
            let role = user.spec.role.map(|role| format!(", {role}")).unwrap_or_default();
            report.push(Finding::ok("token", format!("authenticated as {}{role}", user.meta.name)));
            true
        }
        Err(error) => {
            report.push(checks::failure("token", error.into()));
            false
        }
    }
}
