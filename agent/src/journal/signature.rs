//! Verifies the cluster's signatures of desired sets.
//!
//! Each signature is journaled with its set, so the agent rejects a journal that was edited or
//! copied from another host.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_protocol::vm::DesiredSet;
use novacron_protocol::{Generation, HostId};
use novacron_transport::Identity;

/// Verifies signatures for this host and holds them until their sets are journaled.
#[derive(Debug)]
pub struct SignatureVerifier {
    host: HostId,
    identity: Arc<Identity>,
    admitted: BTreeMap<Generation, Vec<u8>>,
}

impl SignatureVerifier {
    pub fn new(host: HostId, identity: Arc<Identity>) -> Self {
        Self { host, identity, admitted: BTreeMap::new() }
    }

    /// Whether the cluster has signed `set` for this host.
    pub fn is_valid(&self, set: &DesiredSet, signature: &[u8]) -> bool {
        set.signing_input(self.host)
            .is_ok_and(|text| self.identity.verify_ca_signature(&text, signature))
    }

    /// Verifies a set received from a member and keeps its signature if it is valid.
    pub fn admit(&mut self, set: &DesiredSet, signature: Vec<u8>) -> bool {
        let is_valid = self.is_valid(set, &signature);
        if is_valid {
            self.admitted.insert(set.generation, signature);
        }
        is_valid
    }

    /// Removes and returns the signature for `generation`, discarding older ones.
    pub fn take(&mut self, generation: Generation) -> Vec<u8> {
        let newer = self.admitted.split_off(&generation);
        self.admitted = newer;
        self.admitted.remove(&generation).unwrap_or_default()
    }
}
