//! Verifies the control plane's signature on the list of VMs assigned to this host.
//!
//! The signature is saved in the agent's journal together with the list. The agent can therefore
//! reject a journal that was edited or copied from another host.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_protocol::vm::SignedDesiredSet;
use novacron_protocol::{Generation, HostId};
use novacron_transport::Identity;

/// Verifies the control plane's signature on each list of VM assignments for this host. Also keeps
/// the signed bytes of each accepted list until they are written to the journal.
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

    /// Returns whether the cluster's CA signed the VM assignments in `set` for this host.
    pub fn is_valid(&self, set: &SignedDesiredSet) -> bool {
        self.identity.verify_ca_signature(&set.signing_input(self.host), &set.signature)
    }

    /// Keeps the signed VM assignments `set` in memory until [`Self::take`] fetches them for a
    /// journal write.
    pub fn admit(&mut self, generation: Generation, set: SignedDesiredSet) {
        self.admitted.insert(generation, set);
    }

    /// Removes and returns the signed VM assignments with the version number `generation`. Discards
    /// all older versions.
    pub fn take(&mut self, generation: Generation) -> Option<SignedDesiredSet> {
        self.admitted = self.admitted.split_off(&generation);
        self.admitted.remove(&generation)
    }
}
