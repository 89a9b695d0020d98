//! Monitors a session's certificates. Closes the session when the peer's certificate expires, is
//! revoked or has a CA that is no longer trusted. Sends the local certificate to the peer after each
//! renewal.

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
use crate::pki::trust;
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
    /// the senders of all watch channels alive, so `changed` never fails.
    pub(crate) async fn run(mut self) {
        let mut revoked_rx = self.revoked.subscribe();
        let mut identity_rx = self.identity.subscribe();
        let mut certificate_rx = self.credentials.subscribe();
        let mut foreign_rx = self.identity.foreign.subscribe();
        let mut first_epoch = None;
        loop {
            let own = Arc::clone(&identity_rx.borrow_and_update());
            let theirs = certificate_rx.borrow_and_update().clone();
            let is_foreign = theirs.cluster != own.cluster();
            if self.credentials.is_revoked(&revoked_rx.borrow_and_update()) && !is_foreign {
                return self.connection.close(CloseReason::Revoked);
            }
            let left = match self.identity.is_site_peer(&theirs) {
                true => clock::RECHECK_AFTER,
                false => theirs.validity().remaining(clock::now()),
            };
            if left.is_zero() {
                return self.connection.close(CloseReason::Expired);
            }
            let foreign = foreign_rx.borrow_and_update().get(&theirs.cluster).cloned();
            let Some(bundle) = (if is_foreign { foreign.as_ref() } else { Some(own.trust()) })
            else {
                return self.connection.close(CloseReason::WrongCluster);
            };
            let is_first_epoch = *first_epoch.get_or_insert(bundle.epoch) == bundle.epoch;
            let is_retired = match trust::issuer_of(bundle, &theirs) {
                Some((generation, _)) => bundle.is_retired(generation),
                // The handshake relied on a cross-certificate. The next bundle must list that CA.
                None => !is_first_epoch,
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
                _ = foreign_rx.changed(), if is_foreign => {}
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
