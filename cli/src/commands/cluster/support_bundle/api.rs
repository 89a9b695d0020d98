//! The part of a support bundle that comes from the API.

use std::time::Duration;

use novacron_client::{ApiRequest, Client, ClientError};
use novacron_protocol::limits::PAGE_LIMIT_MAX;
use serde_json::Value;

use super::SupportBundle;
use crate::invocation::Invocation;

/// How a route is read.
#[derive(Debug, Clone, Copy)]
enum RouteShape {
    Single,
    /// A list of cluster resources.
    ClusterList,
    /// A list of the resources of all projects.
    ProjectList,
    /// The newest entries of all projects.
    History,
}

/// The routes to collect. Those of users, tokens, keys, secrets and the audit log are left out.
const ROUTES: &[(&str, RouteShape)] = &[
    ("members", RouteShape::ClusterList),
    ("hosts", RouteShape::ClusterList),
    ("ha", RouteShape::Single),
    ("upgrade", RouteShape::Single),
    ("drills", RouteShape::ClusterList),
    ("alerts", RouteShape::Single),
    ("events", RouteShape::History),
    ("operations", RouteShape::History),
    ("vms", RouteShape::ProjectList),
    ("instance-groups", RouteShape::ProjectList),
    ("images", RouteShape::ProjectList),
    ("volumes", RouteShape::ProjectList),
    ("pools", RouteShape::ClusterList),
    ("networks", RouteShape::ClusterList),
    ("security-groups", RouteShape::ProjectList),
    ("repositories", RouteShape::ClusterList),
    ("backups", RouteShape::History),
    ("schedules", RouteShape::ProjectList),
    ("projects", RouteShape::ClusterList),
    ("host-groups", RouteShape::ClusterList),
    ("scheduling-policies", RouteShape::ClusterList),
    ("rebalancer", RouteShape::Single),
    ("alert-rules", RouteShape::ClusterList),
    ("receivers", RouteShape::ClusterList),
    ("silences", RouteShape::ClusterList),
];

pub(super) fn collect(invocation: &Invocation, bundle: &mut SupportBundle) {
    let client = match invocation.new_client() {
        // Stale reads work without a leader.
        Ok(client) => client.with_stale_reads(true).with_retry_timeout(Duration::ZERO),
        Err(error) => return bundle.note_missing("api", error),
    };
    for (endpoint, number) in client.endpoints().iter().zip(1..) {
        if collect_member(&client.only(endpoint), &format!("endpoint-{number}"), bundle) {
            client.prefer(endpoint);
        }
    }
    for (route, shape) in ROUTES {
        let name = format!("api/{route}.json");
        match read(&client, route, *shape) {
            Ok(value) => bundle.add_json(&name, value),
            Err(error @ ClientError::Unreachable { .. }) => {
                return bundle.note_missing(&format!("{name} and the rest of api/"), error);
            }
            Err(error) => bundle.note_missing(&name, error),
        }
    }
}

/// Collects the data that differs between members. Returns whether the member returned its status.
fn collect_member(client: &Client, dir: &str, bundle: &mut SupportBundle) -> bool {
    let mut has_status = false;
    for (file, route) in [("cluster.json", "/cluster"), ("dwcp.json", "/dwcp/status")] {
        let name = format!("{dir}/{file}");
        match client.get::<Value>(route) {
            Ok(response) => {
                bundle.add_json(&name, response.value);
                has_status = true;
            }
            Err(error @ ClientError::Unreachable { .. }) => {
                bundle.note_missing(dir, error);
                return false;
            }
            Err(error) => bundle.note_missing(&name, error),
        }
    }
    let name = format!("{dir}/metrics.txt");
    match client.execute(&ApiRequest::get_unversioned("/metrics").accept("text/plain")) {
        Ok(response) => bundle.add_text(&name, &String::from_utf8_lossy(&response.body)),
        Err(error) => bundle.note_missing(&name, error),
    }
    has_status
}

fn read(client: &Client, route: &str, shape: RouteShape) -> Result<Value, ClientError> {
    let get = |query: &str| client.get::<Value>(&format!("/{route}{query}")).map(|it| it.value);
    let list = |query: &str| client.list::<Value>(&format!("/{route}{query}")).map(|it| it.value);
    match shape {
        RouteShape::Single => get(""),
        RouteShape::ClusterList => list(""),
        RouteShape::ProjectList => list("?all_projects=true"),
        RouteShape::History => get(&format!("?all_projects=true&limit={PAGE_LIMIT_MAX}"))
            .map(|mut it| it["items"].take()),
    }
}
