//! Holds the issuing CA, which a rotation replaces while the member runs.

use std::sync::Arc;

use novacron_controlplane_core::State;
use novacron_controlplane_core::controllers::ca_rotation::{self, TrustReports};
use novacron_protocol::wire::hello::Peer;
use novacron_transport::ClusterAuthority;
use tokio::sync::watch;

/// Shared handle to the issuing CA and to the progress of its rotation.
#[derive(Debug, Clone)]
pub struct AuthorityStore {
    pub(super) current: watch::Sender<Arc<ClusterAuthority>>,
    pub(super) reports: watch::Sender<TrustReports>,
}

impl AuthorityStore {
    pub fn new(authority: ClusterAuthority) -> Self {
        Self { current: watch::Sender::new(Arc::new(authority)), reports: watch::Sender::default() }
    }

    pub fn current(&self) -> Arc<ClusterAuthority> {
        Arc::clone(&self.current.borrow())
    }

    /// Returns the nodes that this member has not yet seen complete the current phase.
    pub(crate) fn waiting_for(&self, state: &State) -> Vec<Peer> {
        ca_rotation::waiting_for(state, &self.reports.borrow())
    }
}
