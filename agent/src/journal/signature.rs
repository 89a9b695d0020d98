//! Verifies the cluster's signatures of desired sets.
//!
//! Each signature is journaled with its set, so the agent rejects a journal that was edited or
//! copied from another host.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_protocol::vm::SignedDesiredSet;
use novacron_protocol::{Generation, HostId};
use novacron_transport::Identity;

/// Verifies the cluster's signature on this host's desired sets, and keeps each signed set until it
/// is journaled.
#[derive(Debug)]
pub struct SignatureVerifier {
    host: HostId,
    identity: Arc<Identity>,
    admitted: BTreeMap<Generation, SignedDesiredSet>,
}

impl SignatureVerifier {
    pub fn new(host: HostId, identity: Arc<Identity>) -> Self {
        Self { host, identity, admitted: BTreeMap::new() }
    }

    /// Whether the cluster has signed `set` for this host.
    pub fn is_valid(&self, set: &SignedDesiredSet) -> bool {
        self.identity.verify_ca_signature(&set.signing_input(self.host), &set.signature)
    }

    /// Stores the signed form of an accepted desired set until it is written to the journal.
    pub fn admit(&mut self, generation: Generation, set: SignedDesiredSet) {
        self.admitted.insert(generation, set);
    }

    /// Removes and returns the signed desired set of `generation`, discarding older generations.
    pub fn take(&mut self, generation: Generation) -> Option<SignedDesiredSet> {
        self.admitted = self.admitted.split_off(&generation);
        self.admitted.remove(&generation)
    }
}
