//! Digests of the state at log indexes that all members select alike.

use std::collections::BTreeMap;

use novacron_controlplane_core::State;
use novacron_protocol::{Digest, LogIndex, Timestamp};
use parking_lot::Mutex;

/// The first entry in each such interval of the cluster's clock gets a digest.
const INTERVAL_MS: u64 = 60_000;
/// Number of digests kept, so that a member that lags has one in common with the others.
const DIGESTS_MAX: usize = 8;

/// The latest digests of one member.
#[derive(Debug, Default)]
pub struct StateDigests {
    /// Hashing a large state would stall Raft, so the reader does it.
    unhashed: Mutex<Option<State>>,
    latest: Mutex<BTreeMap<LogIndex, Digest>>,
}

impl StateDigests {
    /// Takes note of the `state` after an entry, before which the cluster's clock was `before`.
    pub(super) fn handle_applied(&self, before: Timestamp, state: &State) {
        if state.clock().0 / INTERVAL_MS != before.0 / INTERVAL_MS {
            *self.unhashed.lock() = Some(state.clone());
        }
    }

    /// Hashes the state that is waiting, if any. Blocks meanwhile.
    pub(crate) fn update(&self) {
        let Some(state) = self.unhashed.lock().take() else { return };
        let digest = state.digest();
        let mut latest = self.latest.lock();
        latest.insert(state.applied(), digest);
        if latest.len() > DIGESTS_MAX {
            latest.pop_first();
        }
    }

    /// Lists the digests, oldest first.
    pub(crate) fn list(&self) -> Vec<(LogIndex, Digest)> {
        self.latest.lock().clone().into_iter().collect()
    }

    /// Whether another member's list differs at the newest common index. `None` if there is none.
    pub(crate) fn differ_from(&self, other: &[(LogIndex, Digest)]) -> Option<bool> {
        let latest = self.latest.lock();
        other.iter().rev().find_map(|(index, digest)| Some(latest.get(index)? != digest))
    }
}
