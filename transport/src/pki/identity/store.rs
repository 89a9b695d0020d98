//! Holds the current identity and swaps it on renewal or CA rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use crate::clock;
use novacron_protocol::ClusterId;
use novacron_protocol::HostId;
use novacron_protocol::identity::pki::{TrustBundle, TrustStatus};
use novacron_protocol::wire::hello::Peer;
use parking_lot::Mutex;
use rustls_pki_types::CertificateDer;
use tokio::sync::watch;

use super::{Identity, IdentityError};
use crate::pki::certificate::{CertificateError, PeerCertificate, Serial, TlsRole};
use crate::pki::trust;

/// The identity used for new handshakes. After a renewal, live sessions continue and present the
/// new certificate to their peers.
#[derive(Debug)]
pub struct IdentityStore {
    current: watch::Sender<Arc<Identity>>,
    /// Also serializes changes and saves, so that a renewal and a new bundle cannot undo each other.
    progress: Mutex<RotationProgress>,
    /// The CAs of the other clusters whose nodes this one accepts. They are never saved here.
    pub(crate) foreign: watch::Sender<BTreeMap<ClusterId, TrustBundle>>,
    /// See [`Self::set_site_peers`].
    site_peers: Mutex<BTreeSet<HostId>>,
}

#[derive(Debug)]
struct RotationProgress {
    saved: TrustStatus,
    /// A certificate of this node that a member with a newer CA has refused.
    refused: Option<Serial>,
}

impl IdentityStore {
    pub fn new(identity: Identity) -> Arc<Self> {
        let progress =
            Mutex::new(RotationProgress { saved: identity.trust_status(), refused: None });
        let current = watch::Sender::new(Arc::new(identity));
        Arc::new(Self {
            current,
            progress,
            foreign: watch::Sender::default(),
            site_peers: Mutex::default(),
        })
    }

    /// Names the hosts whose certificates are accepted outside their period of validity. A site must
    /// keep working when it cannot renew them for months, or when its hosts boot with a wrong clock.
    pub fn set_site_peers(&self, hosts: BTreeSet<HostId>) {
        *self.site_peers.lock() = hosts;
    }

    /// Whether `certificate` names one of the [site peers](Self::set_site_peers).
    pub(crate) fn is_site_peer(&self, certificate: &PeerCertificate) -> bool {
        certificate.cluster == self.current().cluster()
            && matches!(certificate.peer, Peer::Host(host) if self.site_peers.lock().contains(&host))
    }

    /// Verifies the certificate of a node of this cluster against the trusted roots.
    pub(crate) fn verify_peer(
        &self,
        leaf: &CertificateDer<'_>,
        cross_certificates: &[CertificateDer<'_>],
        role: TlsRole,
    ) -> Result<PeerCertificate, CertificateError> {
        let (own, named, now) = (self.current(), PeerCertificate::from_der(leaf)?, clock::now());
        let at = if self.is_site_peer(&named) {
            now.min(named.not_after).max(named.not_before)
        } else {
            now
        };
        trust::verify_at(own.trust(), own.cluster(), leaf, cross_certificates, role, at)
    }

    pub fn current(&self) -> Arc<Identity> {
        Arc::clone(&self.current.borrow())
    }

    /// Installs the key and certificate of a renewed identity. Keeps the current trust bundle.
    ///
    /// # Errors
    /// [`IdentityError::Unusable`] if it is for a different peer or from an unknown CA.
    pub fn replace(&self, identity: Identity) -> Result<Arc<Identity>, IdentityError> {
        let _progress = self.progress.lock();
        let old = self.current();
        if identity.peer() != old.peer() || identity.cluster() != old.cluster() {
            return Err(IdentityError::Unusable(format!(
                "it is for {} of cluster {}, not for {} of cluster {}",
                identity.peer(),
                identity.cluster(),
                old.peer(),
                old.cluster()
            )));
        }
        let mut identity = identity.with_trust(old.trust.clone())?;
        identity.inherit(&old);
        let identity = Arc::new(identity);
        self.current.send_replace(Arc::clone(&identity));
        Ok(identity)
    }

    /// Installs a trust bundle without saving it. Ignores one that is older than the current one.
    ///
    /// # Errors
    /// [`IdentityError::Unusable`] if the bundle is invalid or lacks this node's issuer.
    pub fn set_trust(&self, trust: &TrustBundle) -> Result<(), IdentityError> {
        let _progress = self.progress.lock();
        let old = self.current();
        if trust.epoch >= old.trust.epoch && *trust != old.trust {
            let mut identity = old.with_trust(trust.clone())?;
            identity.inherit(&old);
            self.current.send_replace(Arc::new(identity));
        }
        Ok(())
    }

    /// Saves the current identity in `dir`.
    ///
    /// # Errors
    /// As for [`Identity::save`].
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        let mut progress = self.progress.lock();
        let identity = self.current();
        identity.save(dir)?;
        progress.saved = identity.trust_status();
        Ok(())
    }

    /// Returns the status of the identity that this node would load after a crash.
    pub fn saved_status(&self) -> TrustStatus {
        self.progress.lock().saved
    }

    /// Returns whether this node needs a new certificate because of a CA rotation.
    pub fn needs_reissue(&self) -> bool {
        let own = self.current();
        own.issuer < own.trust.issuing_generation()
            || self.progress.lock().refused == Some(own.serial())
    }

    /// Records that a member with a newer CA refused the certificate `serial`, and wakes the
    /// renewal task.
    pub(crate) fn handle_refused(&self, serial: Serial) {
        if self.progress.lock().refused.replace(serial) != Some(serial) {
            self.current.send_modify(|_| ());
        }
    }

    /// Verifies the certificate of a node of another cluster, against the CAs of the cluster that
    /// it names. One trusted cluster therefore cannot issue certificates for another.
    pub(crate) fn verify_foreign(
        &self,
        leaf: &CertificateDer<'_>,
        cross_certificates: &[CertificateDer<'_>],
        role: TlsRole,
    ) -> Result<PeerCertificate, CertificateError> {
        let cluster = PeerCertificate::from_der(leaf)?.cluster;
        let bundle = self.foreign.borrow().get(&cluster).cloned();
        let bundle = bundle.ok_or(CertificateError::NotSigned)?;
        trust::verify(&bundle, cluster, leaf, cross_certificates, role)
    }

    /// Watches the identity for renewals and new trust bundles.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Identity>> {
        self.current.subscribe()
    }
}
