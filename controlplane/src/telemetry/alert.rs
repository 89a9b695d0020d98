//! Sends each receiver's queued notifications, in order and at least once.

use std::time::Duration;

use novacron_controlplane_core::command::AlertCommand;
use novacron_controlplane_core::resources::alert::{
    NotificationId, OUTBOX_ALERTS_MAX, RULE_ALERTS_MAX,
};
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::store::DEFAULT_PROJECT;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_daemon::Clock;
use novacron_protocol::metrics::alert::{Alert, ReceiverSpec, ReceiverTarget};
use novacron_protocol::{Name, ObjectId};
use tokio::time::{Instant, sleep};

use crate::cluster::ClusterHandle;
use crate::outbound::{Outbound, OutboundError};
use crate::secrets::{Keyring, KeyringError, SealPurpose};
use crate::telemetry::notify::{self, DeliveryError};
use crate::threads::run_blocking;

/// Interval between checks of an empty queue, and the first pause before a retry.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);
/// Interval at which Alertmanager gets firing alerts again. It resolves them otherwise.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
/// Length at which a delivery error is cut off before it is replicated.
const ERROR_CHARS_MAX: usize = 256;

/// Sends alerts to receivers.
#[derive(Debug, Clone)]
pub struct AlertSender {
    pub cluster: ClusterHandle,
    pub keyring: Keyring,
    pub clock: Clock,
}

/// Failure to prepare or deliver a notification.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SendAlertError {
    #[error("there is no secret {0}")]
    NoSecret(Name),
    #[error("cannot decrypt the receiver's secret: {0}")]
    Keyring(#[from] KeyringError),
    #[error(transparent)]
    Client(#[from] OutboundError),
    #[error(transparent)]
    Delivery(#[from] DeliveryError),
}

impl AlertSender {
    /// Makes one attempt to send `alerts`. `id` lets the receiver recognize a duplicate.
    pub(crate) async fn send(
        &self,
        receiver: &ReceiverSpec,
        id: &str,
        alerts: &[Alert],
    ) -> Result<(), SendAlertError> {
        let mut target = receiver.target.clone();
        if let ReceiverTarget::Webhook { url, url_secret: Some(name) } = &mut target {
            *url = Some(self.reveal(name).await?);
        }
        let secret = match &receiver.secret {
            Some(name) => Some(self.reveal(name).await?),
            None => None,
        };
        // Notifications are rare, and a new client picks up changes to the system's CAs.
        let http = run_blocking(|| Outbound::new(None)).await?.allow_http();
        let now = self.clock.timestamp();
        Ok(notify::deliver(&http, &target, secret.as_deref(), id, alerts, now).await?)
    }

    async fn reveal(&self, name: &Name) -> Result<String, SendAlertError> {
        let state = self.cluster.state();
        let secret = state.store::<SecretSpec>().by_name(DEFAULT_PROJECT, name);
        let secret = secret.ok_or_else(|| SendAlertError::NoSecret(name.clone()))?;
        let purpose = SealPurpose::Project(&secret.meta.project);
        let text = self.keyring.open_text(purpose, &secret.spec.value).await?;
        Ok(text.trim().to_owned())
    }

    /// Delivers the notifications of `receiver` until it is deleted.
    pub(crate) async fn serve(self, receiver: ObjectId) {
        let (mut pause, mut refresh_at) = (POLL_INTERVAL, Instant::now());
        // An accepted notification stays queued until that is committed, but is not sent again.
        let mut accepted: Option<NotificationId> = None;
        let mut late = LateAlerts::default();
        loop {
            let state = self.cluster.state();
            let Some(object) = state.store::<ReceiverSpec>().get(receiver) else { return };
            let (name, spec) = (&object.meta.name, &object.spec);
            let next = state.alert_outbox(receiver).and_then(|outbox| outbox.pending.get_min());
            if let Some((id, alerts)) = next {
                let kind = if id.firing { "firing" } else { "resolved" };
                let result = if accepted == Some(*id) {
                    Ok(())
                } else {
                    let mut alerts = alerts.clone();
                    if matches!(spec.target, ReceiverTarget::Alertmanager { .. }) {
                        late.prolong(&mut alerts, &state);
                    }
                    self.send(spec, &format!("{receiver}-{}-{kind}", id.index), &alerts).await
                };
                accepted = result.is_ok().then_some(*id);
                if let Err(error) = &result {
                    tracing::warn!(receiver = %name, %error, "cannot deliver alerts");
                }
                if self.record(receiver, *id, result).await {
                    pause = POLL_INTERVAL;
                    continue;
                }
                pause = RETRY_PAUSE_MAX.min(2 * pause);
            } else if matches!(spec.target, ReceiverTarget::Alertmanager { .. })
                && refresh_at <= Instant::now()
            {
                refresh_at = Instant::now() + REFRESH_INTERVAL;
                for alerts in firing_for(&state, receiver).chunks(RULE_ALERTS_MAX) {
                    if let Err(error) = self.send(spec, "refresh", alerts).await {
                        tracing::warn!(receiver = %name, %error, "cannot refresh firing alerts");
                        break;
                    }
                }
            }
            if next.is_none() {
                (pause, late) = (POLL_INTERVAL, LateAlerts::default());
            }
            drop(state);
            sleep(pause).await;
        }
    }

    /// Replicates the result of a delivery. Returns whether the notification has left the queue.
    async fn record(
        &self,
        receiver: ObjectId,
        id: NotificationId,
        result: Result<(), SendAlertError>,
    ) -> bool {
        let Err(error) = result else {
            return self.commit(Command::Alert(AlertCommand::Delivered { receiver, id })).await;
        };
        let retry = !matches!(&error, SendAlertError::Delivery(error) if error.is_permanent());
        let error: String = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
        let known = self.cluster.state().alert_outbox(receiver).and_then(|it| it.error.clone());
        if retry && known.as_ref() == Some(&error) {
            return false;
        }
        let command = AlertCommand::Failed { receiver, id, error, retry };
        self.commit(Command::Alert(command)).await && !retry
    }

    /// Proposes a command, and returns whether this member has applied it. A failed proposal needs
    /// no retry, because the unchanged state leads to the same command again.
    pub(crate) async fn commit(&self, command: Command) -> bool {
        let envelope = Envelope::system(self.clock.timestamp(), command);
        let result = match self.cluster.propose(envelope).await {
            Ok(written) => self.cluster.state_after(written.index).await,
            Err(error) => Err(error),
        };
        result
            .inspect_err(|error| tracing::warn!(%error, "cannot record a change of alerts"))
            .is_ok()
    }
}

/// Alerts that had already ended when they were sent to Alertmanager as firing.
#[derive(Debug, Default)]
struct LateAlerts(Vec<Alert>);

impl LateAlerts {
    /// Records the late ones of `alerts`, and removes the end from their resolutions, so that they
    /// expire instead. Alertmanager notifies nobody of an alert that ends within its `group_wait`.
    fn prolong(&mut self, alerts: &mut [Alert], state: &State) {
        for alert in alerts {
            let firing = Alert { ended_at: None, ..alert.clone() };
            if self.0.contains(&firing) {
                *alert = firing;
            } else if alert.ended_at.is_none() && !state.alerts().any(|it| it.alert == firing) {
                self.0.push(firing);
            }
        }
        self.0.drain(..self.0.len().saturating_sub(OUTBOX_ALERTS_MAX));
    }
}

fn firing_for(state: &State, receiver: ObjectId) -> Vec<Alert> {
    let sent = state.alerts().filter(|firing| firing.notified.contains(&receiver));
    sent.map(|firing| firing.alert.clone()).collect()
}
