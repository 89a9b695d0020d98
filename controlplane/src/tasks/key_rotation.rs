//! Replaces the data key and the key that signs access tokens when they have reached their maximum age.

use std::time::Duration;

use novacron_controlplane_core::command::{KeyCommand, LoginCommand};
use novacron_daemon::Clock;
use novacron_protocol::{Millis, Timestamp};
use tokio::time::sleep;

use super::{LeaderTask, TaskRuns};
use crate::cluster::ClusterHandle;
use crate::config::Config;
use crate::secrets::{Keyring, KeyringError};

const POLL_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// Rotates keys on a schedule.
#[derive(Debug)]
pub struct KeyRotation {
    cluster: ClusterHandle,
    keyring: Keyring,
    clock: Clock,
    /// Zero turns rotation off.
    age_max: Millis,
}

impl KeyRotation {
    pub fn new(config: &Config, cluster: ClusterHandle, keyring: Keyring, clock: Clock) -> Self {
        Self {
            cluster,
            keyring,
            clock,
            age_max: Millis(config.secrets.rotate_s.saturating_mul(1000)),
        }
    }

    async fn rotate(&self) -> Result<(), KeyringError> {
        let (state, now) = (self.cluster.state(), self.clock.timestamp());
        // A key that a wrong clock has dated far ahead must not stay until then.
        let is_due = |created: Timestamp| now.0.abs_diff(created.0) >= self.age_max.0;
        // The previous rotation has ended once only its key is left.
        if state.data_keys().count() == 1
            && state.current_key().is_some_and(|key| is_due(key.created_at))
        {
            self.keyring
                .propose(KeyCommand::Add(self.keyring.prepare_key(&state, false).await?))
                .await?;
        }
        let created = state
            .access_token_keys()
            .current
            .as_ref()
            .and_then(|key| key.id.as_uuid().get_timestamp());
        if created.is_some_and(|at| is_due(Timestamp(at.to_unix().0 * 1000))) {
            let key = self.keyring.generate_signing_key().await?;
            self.keyring.propose(LoginCommand::RotateKey { key, immediate: false }).await?;
        }
        Ok(())
    }
}

impl LeaderTask for KeyRotation {
    const NAME: &str = "key-rotation";

    fn cluster(&self) -> &ClusterHandle {
        &self.cluster
    }

    async fn lead(&self, runs: &TaskRuns) {
        runs.record_success();
        if self.age_max == Millis::ZERO {
            return std::future::pending().await;
        }
        loop {
            sleep(POLL_INTERVAL_MAX.min(self.age_max.into())).await;
            runs.record(Box::pin(self.rotate()).await);
        }
    }
}
