//! Records alerts, and queues their notifications in the same log entry, so that a leader change
//! cannot lose one.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::metrics::alert::{Alert, AlertRuleSpec, ReceiverSpec, SilenceSpec};
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::{Name, ObjectId, UtcTime};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::AlertCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::alert::{
    FiringAlert, NotificationId, OUTBOX_ALERTS_MAX, RULE_ALERTS_MAX, overflow_labels,
};
use crate::resources::event::EventKind;
use crate::store::{DEFAULT_PROJECT, Manifest, Object};

impl Lifecycle for AlertRuleSpec {}

impl Lifecycle for SilenceSpec {}

impl Lifecycle for ReceiverSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_receiver_secrets(&new.spec)?;
        tx.create(new, format!("receiver {} created", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &Object<Self>, new: &Manifest<Self>) -> ApplyResult {
        tx.check_receiver_secrets(&new.spec)?;
        Ok(tx.replace(old, new, format!("{old} updated")))
    }

    fn delete(tx: &mut Transaction<'_>, receiver: &Object<Self>) -> ApplyResult {
        tx.alerts.outboxes.remove(&receiver.meta.id);
        Ok(tx.delete(receiver))
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_alert(&mut self, command: &AlertCommand) -> Outcome {
        match command {
            AlertCommand::Transition { rule, fired, resolved } => {
                self.transition_alerts(rule, fired, resolved);
            }
            AlertCommand::Delivered { receiver, id } => {
                if let Some(outbox) = self.alerts.outboxes.get_mut(receiver) {
                    outbox.pending.remove(id);
                    outbox.error = None;
                }
            }
            AlertCommand::Failed { receiver, id, error, retry } => {
                self.fail_delivery(*receiver, *id, error, *retry);
            }
            AlertCommand::Overflow { rule, receivers } => self.queue_overflow(rule, receivers),
        }
        Outcome::Done
    }

    fn check_receiver_secrets(&self, spec: &ReceiverSpec) -> Result<(), Rejection> {
        for name in spec.secrets() {
            if self.resources.secrets.by_name(DEFAULT_PROJECT, name).is_none() {
                let field = if spec.secret.as_ref() == Some(name) { "secret" } else { "target" };
                let message = format!("there is no secret {name} in project {DEFAULT_PROJECT}");
                return Err(Rejection::invalid(field, message));
            }
        }
        Ok(())
    }

    fn transition_alerts(&mut self, rule: &Name, fired: &[Alert], resolved: &[SeriesLabels]) {
        let mut alerts = self.alerts.firing.remove(rule).unwrap_or_default();
        // Keyed by the receiver and by whether the alerts fire.
        let mut notifications = BTreeMap::<(ObjectId, bool), Vec<Alert>>::new();
        for labels in resolved {
            let Some(FiringAlert { mut alert, notified }) = alerts.remove(labels) else { continue };
            alert.ended_at = Some(UtcTime(self.clock).max(alert.started_at));
            let message = format!("alert {rule} resolved for {}", alert.subject());
            self.emit_alert(EventKind::AlertResolved, labels, message);
            for receiver in notified {
                notifications.entry((receiver, false)).or_default().push(alert.clone());
            }
        }
        for alert in fired {
            if alerts.len() < RULE_ALERTS_MAX && !alerts.contains_key(&alert.labels) {
                let message =
                    format!("alert {rule} fired for {}: {}", alert.subject(), alert.summary);
                self.emit_alert(EventKind::AlertFired, &alert.labels, message);
                let firing = FiringAlert { alert: alert.clone(), notified: BTreeSet::new() };
                alerts.insert(alert.labels.clone(), firing);
            }
        }
        for firing in alerts.values_mut() {
            firing.notified.retain(|id| self.resources.receivers.get(*id).is_some());
            for receiver in self.receivers_to_notify(firing, self.clock) {
                firing.notified.insert(receiver);
                notifications.entry((receiver, true)).or_default().push(firing.alert.clone());
            }
        }
        if !alerts.is_empty() {
            self.alerts.firing.insert(rule.clone(), alerts);
        }
        let index = self.applied;
        for ((receiver, firing), alerts) in notifications {
            self.queue_notification(receiver, NotificationId { index, firing }, alerts);
        }
    }

    fn queue_overflow(&mut self, rule: &Name, receivers: &[ObjectId]) {
        let id = NotificationId { index: self.applied, firing: true };
        for &receiver in receivers {
            let alerts = self.alerts.firing.get_mut(rule);
            let Some(firing) = alerts.and_then(|it| it.get_mut(&overflow_labels())) else { return };
            if firing.notified.insert(receiver) {
                let alert = firing.alert.clone();
                self.queue_notification(receiver, id, vec![alert]);
            }
        }
    }

    /// Appends a notification, and drops the oldest ones if the queue is then too long.
    fn queue_notification(&mut self, receiver: ObjectId, id: NotificationId, alerts: Vec<Alert>) {
        if self.resources.receivers.get(receiver).is_none() {
            return;
        }
        let mut outbox = self.alerts.outboxes.remove(&receiver).unwrap_or_default();
        outbox.pending.insert(id, alerts);
        while outbox.pending.values().map(Vec::len).sum::<usize>() > OUTBOX_ALERTS_MAX {
            outbox.pending = outbox.pending.without_min().1;
            outbox.dropped += 1;
        }
        self.alerts.outboxes.insert(receiver, outbox);
    }

    fn fail_delivery(&mut self, receiver: ObjectId, id: NotificationId, error: &str, retry: bool) {
        let Some(object) = self.resources.receivers.get(receiver) else { return };
        // The error can name the receiver's address, which not all readers of events may see.
        let message = format!("cannot deliver alerts to {object}");
        let outbox = self.alerts.outboxes.get_mut(&receiver);
        let Some(outbox) = outbox.filter(|outbox| outbox.pending.contains_key(&id)) else { return };
        if !retry {
            outbox.pending.remove(&id);
            outbox.dropped += 1;
        }
        if outbox.error.replace(error.to_owned()).is_none() {
            self.emit(EventKind::ReceiverFailed, ResourceId::Receiver(receiver), message);
        }
    }

    fn emit_alert(&mut self, kind: EventKind, labels: &SeriesLabels, message: String) {
        let vm = self.alert_vm(labels).map(|vm| ResourceId::Vm(vm.meta.id));
        let host = self.alert_host(labels).map(|host| ResourceId::Host(host.meta.id));
        let site = labels.get("site").filter(|_| labels.len() == 1);
        let site = site.and_then(|name| self.site(name)).map(|it| ResourceId::Site(it.meta.id));
        self.emit(kind, vm.or(host).or(site), message);
    }
}
