//! Background work: every member unlocks data keys, and the leader copies root keys to joining
//! members and finishes rotations. Progress is in the state, so a new leader resumes a rotation.

use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{KeyCommand, ResealedValue};
use novacron_controlplane_core::resources::member::MemberRole;
use novacron_controlplane_core::state::sealed::SealedField;
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::{Digest, MemberId};
use tokio::time::{sleep, timeout};

use super::error::KeyringError;
use super::keyring::Keyring;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Upper limit of the exponential backoff for unlocking a key.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(10);
/// How long a data key stays after re-encryption, for requests that began before the rotation.
const RETIRE_DELAY: Duration = Duration::from_secs(5);
/// Upper bound of the encoded size of a [`ResealedValue`] without its ciphertext.
const VALUE_OVERHEAD_BYTES: usize = 128;

impl Keyring {
    /// Runs the keyring's background work until this member stops.
    pub async fn run(self) {
        tokio::select! {
            () = Box::pin(self.keep_unlocked()) => {}
            () = Box::pin(self.lead()) => {}
        }
    }

    /// Whether `member` is a learner that may lack a root key. It must not become a voter yet,
    /// because it could replace the only member that has the key.
    pub(crate) fn awaits_root_keys(&self, state: &State, member: MemberId) -> bool {
        state.member(member).is_some_and(|member| member.status.role == MemberRole::Learner)
            && self.copied.borrow().get(&member).copied() < newest_file_key(state)
    }

    async fn keep_unlocked(&self) {
        let (mut states, mut pause) = (self.cluster.watch_throttled(), POLL_INTERVAL);
        loop {
            let state = states.current().clone();
            let (next, is_complete) = (state.next_key_id(), self.unlock(&state).await);
            drop(state);
            let key_added = async {
                while states.changed().await {
                    if states.current().next_key_id() != next {
                        return true;
                    }
                }
                false
            };
            let is_running = match is_complete {
                true => key_added.await,
                false => timeout(pause, key_added).await.unwrap_or(true),
            };
            if !is_running {
                return;
            }
            pause = if is_complete { POLL_INTERVAL } else { RETRY_PAUSE_MAX.min(2 * pause) };
        }
    }

    /// Tries to unlock all data keys, and returns whether it succeeded.
    async fn unlock(&self, state: &State) -> bool {
        let locked: Vec<_> = state.data_keys().filter(|key| !self.is_unlocked(key)).collect();
        for key in locked {
            match self.roots.unwrap_key(state, key).await {
                Ok(secret) => self.insert(secret),
                Err(error) => tracing::warn!(key = key.id, %error, "cannot unlock a data key yet"),
            }
        }
        state.data_keys().all(|key| self.is_unlocked(key))
    }

    async fn lead(&self) {
        let mut reviewed = None;
        loop {
            sleep(POLL_INTERVAL).await;
            if !self.cluster.status().ready {
                continue;
            }
            let state = self.cluster.state();
            if let Err(error) = self.copy_roots(&state).await {
                tracing::warn!(%error, "cannot copy the root keys to a joining member");
            }
            if state.storage_master_key().is_none()
                && reviewed.replace(state.applied()) != Some(state.applied())
                && state.has_encryption_policy()
                && let Err(error) = Box::pin(self.create_storage_key()).await
            {
                tracing::warn!(%error, "cannot create the hosts' storage keys yet");
                reviewed = None;
            }
            if state.data_keys().count() > 1
                && let Err(error) = self.finish_rotation(&state).await
            {
                tracing::warn!(%error, "cannot finish the key rotation yet");
            }
        }
    }

    async fn copy_roots(&self, state: &State) -> Result<(), KeyringError> {
        let Some(newest) = newest_file_key(state) else { return Ok(()) };
        let members: Vec<_> = state.members().map(|member| member.meta.id).collect();
        for member in members {
            if self.awaits_root_keys(state, member) {
                self.complete_key_file(state).await?;
                let roots = self.roots.in_use(state).await?;
                if self.roots.store_on(member, roots).await {
                    self.copied.send_modify(|copied| _ = copied.insert(member, newest));
                }
            }
        }
        Ok(())
    }

    /// Fetches the root keys that the key file lacks. Fails if a data key exists only in memory,
    /// because replacing this member would lose it. A key rotation repairs that.
    async fn complete_key_file(&self, state: &State) -> Result<(), KeyringError> {
        let keys: Vec<_> = state.data_keys().filter(|key| key.file_root().is_some()).collect();
        for key in keys {
            if let Err(error) = self.roots.unwrap_key(state, key).await
                && self.is_unlocked(key)
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Encrypts all values with the current key, then retires the keys that are no longer used.
    async fn finish_rotation(&self, state: &State) -> Result<(), KeyringError> {
        let Some(current) = state.current_key() else { return Ok(()) };
        let (mut batch, mut bytes, mut result) = (Vec::new(), 0, Ok(()));
        let mut fields = state.sealed_fields();
        fields.retain(|field| field.value.key != current.id);
        for SealedField { holder, purpose, value } in fields {
            match self.open_cached(purpose, value) {
                Ok(plain) => {
                    let new = self.seal(purpose, &plain).await?;
                    bytes += VALUE_OVERHEAD_BYTES + new.bytes.len();
                    batch.push(ResealedValue { holder, old: Digest::of(&value.bytes), new });
                }
                // This value keeps its key in use, but does not hold up the other values.
                Err(error) => result = Err(error),
            }
            if bytes > COMMAND_BYTES_MAX / 2 {
                self.propose(KeyCommand::Reseal(std::mem::take(&mut batch))).await?;
                bytes = 0;
            }
        }
        if !batch.is_empty() {
            self.propose(KeyCommand::Reseal(batch)).await?;
        }
        let unused = self.cluster.state().unused_keys();
        sleep(RETIRE_DELAY).await;
        for key in unused {
            self.propose(KeyCommand::Retire { key }).await?;
        }
        result
    }
}

/// Returns the id of the newest data key whose root key is in the key file.
fn newest_file_key(state: &State) -> Option<u32> {
    state.data_keys().filter(|key| key.file_root().is_some()).map(|key| key.id).max()
}
