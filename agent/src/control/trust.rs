//! Saves the trust bundles that members send during a CA rotation.

use std::path::PathBuf;
use std::sync::Arc;

use novacron_protocol::identity::pki::{TrustBundle, TrustStatus};
use novacron_protocol::wire::call::{CallRejection, CallResponse};
use novacron_transport::IdentityStore;
use novacron_transport::pki::identity::IdentityError;

use crate::blocking;

/// Handles the `Trust` RPC.
#[derive(Debug, Clone)]
pub(super) struct TrustHandler {
    pub(super) identity: Arc<IdentityStore>,
    pub(super) data_dir: PathBuf,
}

impl TrustHandler {
    pub(super) async fn handle(self, install: Option<TrustBundle>) -> CallResponse {
        match blocking::run(move || self.save(install.as_ref())).await {
            Ok(status) => CallResponse::Trust(status),
            Err(error) => {
                tracing::warn!(%error, "cannot save the cluster's CA certificates");
                CallResponse::Rejected(CallRejection::Rejected(error.to_string()))
            }
        }
    }

    fn save(&self, install: Option<&TrustBundle>) -> Result<TrustStatus, IdentityError> {
        if let Some(trust) = install {
            self.identity.set_trust(trust)?;
        }
        if self.identity.saved_status() != self.identity.current().trust_status() {
            self.identity.save(&self.data_dir)?;
        }
        Ok(self.identity.saved_status())
    }
}
