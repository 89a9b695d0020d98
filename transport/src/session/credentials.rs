//! Tracks the peer's certificate, which the peer may renew while the session is open.
//!
//! The peer must prove that it holds the new certificate's private key. It does so by signing
//! keying material exported from this TLS session.

use std::sync::Arc;

use novacron_protocol::wire::hello::CertificateUpdate;
use quinn::Side;
use rustls::SignatureScheme;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;
use webpki::EndEntityCert;

use super::connection::PeerConnection;
use crate::pki::authority::fingerprint;
use crate::pki::certificate::{CertificateError, PeerCertificate, Serial, TlsRole};
use crate::pki::revocation::RevokedSet;
use crate::pki::trust;
use crate::{Identity, IdentityStore};

/// The peer's latest certificate, which changes when the peer renews it. Also keeps the serial
/// number of the certificate that the peer presented in the TLS handshake.
#[derive(Debug)]
pub(crate) struct PeerCredentials {
    identity: Arc<IdentityStore>,
    first: Serial,
    current: watch::Sender<PeerCertificate>,
}

/// Why a certificate update was rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpdateError {
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    #[error("the certificate is for another peer")]
    OtherPeer,
    #[error("invalid signature")]
    BadSignature,
}

impl PeerCredentials {
    pub(crate) fn new(identity: Arc<IdentityStore>, presented: PeerCertificate) -> Arc<Self> {
        let first = presented.serial;
        Arc::new(Self { identity, first, current: watch::Sender::new(presented) })
    }

    pub(crate) fn current(&self) -> PeerCertificate {
        self.current.borrow().clone()
    }

    pub(crate) fn subscribe(&self) -> watch::Receiver<PeerCertificate> {
        self.current.subscribe()
    }

    pub(crate) fn is_revoked(&self, revoked: &RevokedSet) -> bool {
        let current = self.current.borrow();
        revoked.covers(&current) || revoked.serials.contains(&self.first)
    }

    /// Verifies the peer's renewed certificate, and stores it if it is from a newer CA or expires
    /// later than the current one.
    pub(crate) fn apply_update(
        &self,
        connection: &PeerConnection,
        update: &CertificateUpdate,
    ) -> Result<(), UpdateError> {
        let own = self.identity.current();
        let der = CertificateDer::from(update.certificate.as_slice());
        let theirs = !connection.quic.side();
        let role = if theirs == Side::Client { TlsRole::Client } else { TlsRole::Server };
        let known = self.current();
        let is_foreign = known.cluster != own.cluster();
        let presented = match is_foreign {
            false => own.verify_peer(&der, &[], role)?,
            true => match self.identity.verify_foreign(&der, &[], role) {
                // The other cluster has not announced its new CA yet. The session continues for as
                // long as the old certificate is valid.
                Err(CertificateError::NotSigned) => return Ok(()),
                verified => verified?,
            },
        };
        if (presented.cluster, presented.peer) != (known.cluster, known.peer) {
            return Err(UpdateError::OtherPeer);
        }
        let leaf = EndEntityCert::try_from(&der).map_err(|_| UpdateError::BadSignature)?;
        let statement = statement(connection, theirs, &update.certificate);
        leaf.verify_signature(webpki::ring::ECDSA_P256_SHA256, &statement, &update.signature)
            .map_err(|_| UpdateError::BadSignature)?;
        tracing::debug!(peer = %presented.peer, serial = %presented.serial, "peer renewed its certificate");
        self.current.send_if_modified(|current| {
            let generation = |it: &PeerCertificate| match is_foreign {
                false => own.generation_of(it),
                true => {
                    let bundles = self.identity.foreign.borrow();
                    Some(trust::issuer_of(bundles.get(&it.cluster)?, it)?.0)
                }
            };
            let order = |it: &PeerCertificate| (generation(it), it.not_after);
            let later = order(&presented) > order(current);
            if later {
                *current = presented;
            }
            later
        });
        Ok(())
    }
}

/// Builds the message that announces our renewed certificate to the peer. The message is signed
/// with the certificate's private key, to prove that we hold that key.
pub(crate) fn sign_update(
    connection: &PeerConnection,
    identity: &Identity,
) -> Result<CertificateUpdate, rustls::Error> {
    let certificate = identity.certificate().to_vec();
    let signer = identity
        .certified()
        .key
        .choose_scheme(&[SignatureScheme::ECDSA_NISTP256_SHA256])
        .ok_or(rustls::Error::General("the key is not ECDSA P-256".into()))?;
    let signature = signer.sign(&statement(connection, connection.quic.side(), &certificate))?;
    Ok(CertificateUpdate { certificate, signature })
}

/// Returns the bytes that a node must sign to announce a renewed certificate. They depend on this
/// TLS session, the signer's role (client or server) and the certificate, so the signature cannot
/// be replayed elsewhere.
fn statement(connection: &PeerConnection, side: Side, certificate: &[u8]) -> Vec<u8> {
    let mut context = vec![u8::from(side.is_server())];
    context.extend(fingerprint(certificate));
    let mut exported = [0; 32];
    connection
        .quic
        .export_keying_material(&mut exported, EXPORTER_LABEL, &context)
        .expect("32 bytes may be exported after the handshake");
    let mut statement = b"novacron certificate update\0".to_vec();
    statement.extend(exported);
    statement
}

const EXPORTER_LABEL: &[u8] = b"EXPORTER-novacron-certificate-update";
