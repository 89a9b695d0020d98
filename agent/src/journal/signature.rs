//! Verifies the control plane's signature on the list of VMs assigned to this host.
//!
//! The signature is saved in the agent's journal together with the list. The agent can therefore
//! reject a journal that was edited or copied from another host.

use std::collections::BTreeMap;
use std::sync::Arc;

use novacron_protocol::wire::signed::SignedDesiredSet;
use novacron_protocol::{Generation, HostId};
use novacron_transport::IdentityStore;

/// Verifies the control plane's signature on each list of VM assignments for this host. Also keeps
/// the signed bytes of each accepted list until they are written to the journal.
#[derive(Debug)]
pub struct SignatureVerifier {
    host: HostId,
    identity: Arc<IdentityStore>,
    admitted: BTreeMap<Generation, SignedDesiredSet>,
}

impl SignatureVerifier {
    pub fn new(host: HostId, identity: Arc<IdentityStore>) -> Self {
        Self { host, identity, admitted: BTreeMap::new() }
    }

    /// Returns whether a member signed the VM assignments in `set` for this host, with a key that
    /// a trusted CA endorsed.
    pub fn is_valid(&self, set: &SignedDesiredSet) -> bool {
        self.identity.current().verify_message(&set.signing_input(self.host), &set.signature)
    }

    /// Like [`Self::is_valid`], but accepts retired CAs, because the journal may predate a rotation.
    pub fn is_valid_in_journal(&self, set: &SignedDesiredSet) -> bool {
        self.identity.current().verify_stored_message(&set.signing_input(self.host), &set.signature)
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
