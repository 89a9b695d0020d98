//! Queries on alert rules, firing alerts, silences and receivers.

use novacron_protocol::cluster::upgrade::{Upgrade, UpgradeNode, UpgradeNodeId, UpgradePhase};
use novacron_protocol::metrics::alert::{Alert, ReceiverSpec};
use novacron_protocol::metrics::query::{LabelMatcher, SeriesLabels};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{Digest, Labels, LogIndex, Millis, Name, ObjectId, Timestamp};
use uuid::Uuid;

use super::State;
use crate::resources::alert::defaults::built_in_rules;
use crate::resources::alert::{AlertOutbox, AlertRule, FiringAlert};
use crate::resources::host::{Host, REBOOT_CORDON};
use crate::resources::identity::secret::SecretSpec;
use crate::resources::operation::OperationSubject;
use crate::resources::vm::Vm;
use crate::store::{DEFAULT_PROJECT, Metadata, Object, default_project};

/// How long the rule `leader-changes` counts an election.
const LEADER_CHANGES_WINDOW: Millis = Millis(15 * 60_000);

impl State {
    /// The stored and built-in alert rules, in id order.
    pub fn alert_rules(&self) -> Vec<AlertRule> {
        let stored = self.resources.alert_rules.iter().cloned();
        let mut rules: Vec<AlertRule> = stored.chain(self.built_in_alert_rules()).collect();
        rules.sort_unstable_by_key(|rule| rule.meta.id);
        rules
    }

    /// The built-in alert rules, except those that a stored rule of the same name replaces.
    pub fn built_in_alert_rules(&self) -> impl Iterator<Item = AlertRule> {
        let created_at = self.cluster().map(|cluster| cluster.created_at).unwrap_or_default();
        let rules = built_in_rules().map(move |(name, spec)| {
            let digest = Digest::of(name.as_bytes());
            let meta = Metadata {
                id: ObjectId::from_uuid(Uuid::from_bytes(std::array::from_fn(|at| digest.0[at]))),
                project: default_project(),
                name: name.parse().expect("built-in rules have valid names"),
                labels: Labels::default(),
                generation: LogIndex(1),
                created_at,
                owner: None,
            };
            AlertRule { meta, spec, status: () }
        });
        let stored = &self.resources.alert_rules;
        rules.filter(move |rule| stored.by_name(DEFAULT_PROJECT, &rule.meta.name).is_none())
    }

    /// The firing alerts, ordered by rule and labels.
    pub fn alerts(&self) -> impl Iterator<Item = &FiringAlert> {
        self.alerts.firing.values().flatten().map(|(_, firing)| firing)
    }

    /// A receiver's delivery queue, or `None` if nothing was ever queued for it.
    pub fn alert_outbox(&self, receiver: ObjectId) -> Option<&AlertOutbox> {
        self.alerts.outboxes.get(&receiver)
    }

    /// Returns a receiver that uses `secret`.
    pub fn receiver_using(&self, secret: &Object<SecretSpec>) -> Option<&Object<ReceiverSpec>> {
        self.resources.receivers.iter().find(|receiver| {
            receiver.meta.project == secret.meta.project
                && receiver.spec.secrets().any(|name| *name == secret.meta.name)
        })
    }

    /// Returns the VM that an alert's labels name.
    pub fn alert_vm(&self, labels: &SeriesLabels) -> Option<&Vm> {
        self.vm(labels.get("vm_id")?.parse().ok()?)
    }

    /// Returns the host that an alert's labels name, or else the current host of their VM.
    pub(crate) fn alert_host(&self, labels: &SeriesLabels) -> Option<&Host> {
        match labels.get("host") {
            Some(name) => self.host_by_name(&name.parse::<Name>().ok()?),
            None => self.host_of(self.alert_vm(labels)?),
        }
    }

    /// Whether planned work causes `alert`, or a silence that is active at `at` matches it.
    pub fn is_silenced(&self, alert: &Alert, at: Timestamp) -> bool {
        let labels = self.routing_labels(alert);
        let mut silences = self.resources.silences.iter().map(|silence| &silence.spec);
        silences.any(|silence| silence.is_active(at) && matches_all(&silence.matchers, &labels))
            || self.is_planned(alert, at)
    }

    /// Whether `host` may be away on purpose: it is cordoned and has no VM that should be on, or an
    /// upgrade is restarting it.
    pub fn is_in_maintenance(&self, host: &Host) -> bool {
        let is_off =
            |vm: &Vm| matches!(vm.status.target, TargetState::Stopped | TargetState::Absent);
        // A rolling reboot leaves a host that failed cordoned, and a failover leaves one empty.
        let is_cordoned = host.spec.cordon.as_deref().is_some_and(|reason| reason != REBOOT_CORDON);
        (is_cordoned && host.status.leftovers.is_empty() && self.vms_on(host.meta.id).all(is_off))
            || self.is_being_upgraded(|node| node.id == UpgradeNodeId::Host(host.meta.id))
    }

    fn is_being_upgraded(&self, is_selected: impl Fn(&UpgradeNode) -> bool) -> bool {
        let is_restarting = |upgrade: &&Upgrade| {
            matches!(upgrade.phase, UpgradePhase::Installing | UpgradePhase::RollingBack)
        };
        self.upgrade().filter(is_restarting).is_some_and(|upgrade| {
            // Most hosts of a system update's wave wait for their turn, or have had it.
            let is_busy =
                |node: &&UpgradeNode| !upgrade.request.system || upgrade.needs_rollback(node);
            upgrade.wave_nodes().filter(is_busy).any(is_selected)
        })
    }

    fn is_planned(&self, alert: &Alert, at: Timestamp) -> bool {
        match alert.rule.as_str() {
            "host-unreachable" | "host-metrics-absent" | "link-loss" | "link-rtt" => {
                let site =
                    alert.labels.get("site").into_iter().flat_map(|site| self.site_hosts(site));
                let hosts = self.alert_host(&alert.labels).map_or_else(
                    || site.filter_map(|id| self.host(id)).collect(),
                    |host| vec![host],
                );
                !hosts.is_empty() && hosts.into_iter().all(|host| self.is_in_maintenance(host))
            }
            "member-unreachable" => self.is_being_upgraded(|node| {
                matches!(node.id, UpgradeNodeId::Member(_))
                    && alert.labels.get("peer").is_some_and(|peer| peer == node.name.as_str())
            }),
            "leader-changes" => {
                let is_member = |node: &UpgradeNode| matches!(node.id, UpgradeNodeId::Member(_));
                let operation = self.latest_operation_on(OperationSubject::Upgrade);
                self.upgrade()
                    .is_some_and(|upgrade| !upgrade.paused && upgrade.nodes.iter().any(is_member))
                    && operation.is_some_and(|it| {
                        it.status.finished_at.is_none_or(|end| at <= end + LEADER_CHANGES_WINDOW)
                    })
            }
            _ => false,
        }
    }

    /// Lists the receivers that should have an alert at `at`, but for which it was not queued.
    pub(crate) fn receivers_to_notify(&self, firing: &FiringAlert, at: Timestamp) -> Vec<ObjectId> {
        let labels = self.routing_labels(&firing.alert);
        let ids = self.resources.receivers.ids_where(|it| {
            !firing.notified.contains(&it.meta.id) && matches_all(&it.spec.matchers, &labels)
        });
        if ids.is_empty() || self.is_silenced(&firing.alert, at) { Vec::new() } else { ids }
    }

    /// Returns the labels that silences and receivers match: the alert's own, and the current
    /// host, site and user labels of its subject.
    pub(crate) fn routing_labels(&self, alert: &Alert) -> SeriesLabels {
        let (vm, host) = (self.alert_vm(&alert.labels), self.alert_host(&alert.labels));
        let user = vm.map(|vm| &vm.meta.labels).or(host.map(|host| &host.meta.labels));
        let mut labels = SeriesLabels::new();
        for (key, value) in user.into_iter().flat_map(Labels::iter) {
            labels.insert(format!("label_{key}"), value.to_owned());
        }
        labels.extend(host.map(|host| ("host".to_owned(), host.meta.name.to_string())));
        labels.extend(host.and_then(Host::site).map(|site| ("site".to_owned(), site.to_owned())));
        labels.extend(alert.all_labels());
        labels
    }
}

fn matches_all(matchers: &[LabelMatcher], labels: &SeriesLabels) -> bool {
    matchers.iter().all(|matcher| matcher.matches(labels))
}
