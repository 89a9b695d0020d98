//! Monitors a session's certificates. Closes the session when the peer's certificate expires, is
//! revoked or has a retired CA. Sends the local certificate to the peer after each renewal.

use std::sync::Arc;

use novacron_protocol::wire::TrafficClass;
use novacron_transport_core::header::StreamHeader;
use tokio::sync::watch;

use super::connection::PeerConnection;
use super::credentials::{PeerCredentials, sign_update};
use super::writer::framed;
use crate::close::CloseReason;
use crate::pki::certificate::Serial;
use crate::pki::revocation::RevokedSet;
use crate::{Identity, IdentityStore, clock};

/// The certificate monitor task of one session.
#[derive(Debug)]
pub(crate) struct CertificateMonitor {
    pub(crate) connection: Arc<PeerConnection>,
    pub(crate) credentials: Arc<PeerCredentials>,
    pub(crate) identity: Arc<IdentityStore>,
    pub(crate) revoked: Arc<watch::Sender<RevokedSet>>,
    /// Serial number of the certificate that this side presented last.
    pub(crate) presented: Serial,
}

impl CertificateMonitor {
    /// Checks for certificate expiry, revocation and renewal until the session ends. `self` keeps
    /// the senders of all three watch channels alive, so `changed` never fails.
    pub(crate) async fn run(mut self) {
        let mut revoked_rx = self.revoked.subscribe();
        let mut identity_rx = self.identity.subscribe();
        let mut certificate_rx = self.credentials.subscribe();
        let first_epoch = self.identity.current().trust().epoch;
        loop {
            if self.credentials.is_revoked(&revoked_rx.borrow_and_update()) {
                return self.connection.close(CloseReason::Revoked);
            }
            let left = certificate_rx.borrow_and_update().validity().remaining(clock::now());
            if left.is_zero() {
                return self.connection.close(CloseReason::Expired);
            }
            let own = Arc::clone(&identity_rx.borrow_and_update());
            let is_retired = match own.generation_of(&self.credentials.current()) {
                Some(generation) => own.trust().is_retired(generation),
                // The handshake relied on a cross-certificate. The next bundle must list that CA.
                None => own.trust().epoch != first_epoch,
            };
            if is_retired {
                return self.connection.close(CloseReason::RetiredCa);
            }
            if own.serial() != self.presented {
                self.presented = own.serial();
                tokio::spawn(send_update(Arc::clone(&self.connection), own));
            }
            tokio::select! {
                _ = self.connection.closed() => return,
                _ = revoked_rx.changed() => {}
                _ = identity_rx.changed() => {}
                _ = certificate_rx.changed() => {}
                () = tokio::time::sleep(left.min(clock::RECHECK_AFTER)) => {}
            }
        }
    }
}

/// Sends this node's renewed certificate to the peer, with a signature that proves possession of
/// its key.
async fn send_update(connection: Arc<PeerConnection>, identity: Arc<Identity>) {
    let update = match sign_update(&connection, &identity) {
        Ok(update) => update,
        Err(error) => return tracing::error!("cannot sign a certificate update: {error}"),
    };
    let frame = framed(Some(StreamHeader::CertificateUpdate.to_byte()), &update)
        .expect("a certificate and a signature fit a frame");
    let Ok(mut writer) = connection.quic.open_uni(TrafficClass::Lease).await else { return };
    // Writing the certificate update fails only if the session has ended, so the error is ignored.
    if writer.write(frame).await.is_ok() {
        writer.finish();
    }
}
