//! Holds the current identity and swaps it on renewal.

use std::sync::Arc;

use tokio::sync::watch;

use super::{Identity, IdentityError};

/// The identity used for new handshakes. After a renewal, live sessions continue and present the
/// new certificate to their peers.
#[derive(Debug)]
pub struct IdentityStore {
    current: watch::Sender<Arc<Identity>>,
}

impl IdentityStore {
    pub fn new(identity: Identity) -> Arc<Self> {
        Arc::new(Self { current: watch::Sender::new(Arc::new(identity)) })
    }

    pub fn current(&self) -> Arc<Identity> {
        Arc::clone(&self.current.borrow())
    }

    /// Installs a renewed identity.
    ///
    /// # Errors
    /// [`IdentityError::Unusable`] if it is for a different peer or CA.
    pub fn replace(&self, mut identity: Identity) -> Result<Arc<Identity>, IdentityError> {
        let old = self.current();
        if identity.peer() != old.peer() || identity.ca() != old.ca() {
            return Err(IdentityError::Unusable(format!(
                "it is for {} of cluster {}, not for {} of cluster {}",
                identity.peer(),
                identity.cluster(),
                old.peer(),
                old.cluster()
            )));
        }
        identity.adopt_secret(&old);
        let identity = Arc::new(identity);
        self.current.send_replace(Arc::clone(&identity));
        Ok(identity)
    }

    /// Watches the identity for renewals.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Identity>> {
        self.current.subscribe()
    }
}
