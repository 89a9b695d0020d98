//! Joins stored series with the current names and labels of their VMs, hosts and members.

use novacron_controlplane_core::State;
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::SeriesKey;

/// Labels that only the cluster state may set, so that a host cannot report in another's name.
const RESERVED: [&str; 5] = ["host", "site", "vm", "vm_id", "project"];
const USER_PREFIX: &str = "label_";

/// Returns the metric's own labels, those of its source, and `vm`, `vm_id` and `project` for a VM.
/// The user labels of the VM, or else of the host, become `label_KEY`. A deleted VM keeps only its
/// `vm_id`.
pub fn series_labels(state: &State, source: Peer, key: &SeriesKey) -> SeriesLabels {
    let mut labels = source_labels(state, source);
    for (name, value) in &key.metric.labels {
        if !RESERVED.contains(&name.as_str()) && !name.starts_with(USER_PREFIX) {
            labels.entry(name.clone()).or_insert_with(|| value.clone());
        }
    }
    let user_labels = match (key.vm, source) {
        (Some(id), _) => {
            labels.insert("vm_id".to_owned(), id.to_string());
            let Some(vm) = state.vm(id) else { return labels };
            labels.insert("vm".to_owned(), vm.meta.name.to_string());
            labels.insert("project".to_owned(), vm.meta.project.to_string());
            Some(&vm.meta.labels)
        }
        (None, Peer::Host(id)) => state.host(id).map(|host| &host.meta.labels),
        (None, Peer::Member(_)) => None,
    };
    if let Some(pairs) = user_labels {
        labels.extend(
            pairs.iter().map(|(key, value)| (format!("{USER_PREFIX}{key}"), value.to_owned())),
        );
    }
    labels
}

/// Returns `host` and `site`, or `member`. A removed host or member is named by its id.
pub(super) fn source_labels(state: &State, source: Peer) -> SeriesLabels {
    let (label, name, site) = match source {
        Peer::Host(id) => match state.host(id) {
            Some(host) => ("host", host.meta.name.to_string(), host.site()),
            None => ("host", id.to_string(), None),
        },
        Peer::Member(id) => match state.member(id) {
            Some(member) => ("member", member.meta.name.to_string(), None),
            None => ("member", id.to_string(), None),
        },
    };
    let mut labels = SeriesLabels::from([(label.to_owned(), name)]);
    labels.extend(site.map(|site| ("site".to_owned(), site.to_owned())));
    labels
}
