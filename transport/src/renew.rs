//! Certificate renewal, at two thirds of the validity period or for a CA rotation, and re-enrolment.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use novacron_protocol::DialAddress;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::join::{AdmissionRequest, JoinRejection, JoinResponse};

use crate::endpoint::JoinError;
use crate::join::request_admission;
use crate::pki::identity::{Identity, IdentityError, IdentityStore, KeyRequest};
use crate::pki::tls::ExpectedServer;
use crate::session::{Session, SessionError};
use crate::{AuthorityError, clock};

/// Bounds of the pause between attempts to get a certificate from a new CA.
const REISSUE_PAUSE_MIN: Duration = Duration::from_millis(250);
const REISSUE_PAUSE_MAX: Duration = Duration::from_secs(30);

/// Why a certificate renewal failed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    #[error("no member is connected")]
    NoSession,
    #[error(transparent)]
    Session(#[from] SessionError),
    #[error("the member rejected the renewal: {0}")]
    Rejected(#[from] CallRejection),
    #[error("the member's response contains no certificate")]
    UnexpectedResponse,
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error("the member rejected the re-enrolment: {0}")]
    NotReenrolled(#[from] JoinRejection),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Renews this node's certificate in `store` before it expires, and retries on failure. Never
/// returns.
///
/// `sign` turns a CSR into a certificate (DER). A VM host passes [`request_certificate`]. A
/// control-plane member signs with its own copy of the CA key.
///
/// Each new key and certificate are saved in `dir`. Open sessions send the new certificate to their
/// peers and are not interrupted.
pub async fn keep_renewed<A, F>(store: Arc<IdentityStore>, dir: &Path, sign: A)
where
    A: Fn(Vec<u8>) -> F,
    F: Future<Output = Result<Vec<u8>, RenewError>>,
{
    let mut pause = REISSUE_PAUSE_MIN;
    loop {
        wait_until_due(&store).await;
        match renew(&store, &sign).await {
            Ok(identity) => {
                tracing::info!(serial = %identity.serial(), "renewed the certificate");
                // If saving fails, retry only the save, because the new identity is already in use.
                while let Err(error) = store.save(dir) {
                    tracing::warn!(%error, "cannot save the renewed certificate");
                    tokio::time::sleep(retry_delay(&store).min(REISSUE_PAUSE_MAX)).await;
                }
            }
            Err(error) => retry_later(&store, &error).await,
        }
        // A successful renewal may need a retry too, because a lagging member uses the old CA.
        if store.needs_reissue() {
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(REISSUE_PAUSE_MAX);
        } else {
            pause = REISSUE_PAUSE_MIN;
        }
    }
}

/// Asks a member to sign `csr`, and returns the certificate (DER).
///
/// # Errors
/// [`RenewError`] if the call fails or the member rejects it.
pub async fn request_certificate(session: &Session, csr: Vec<u8>) -> Result<Vec<u8>, RenewError> {
    let request = CallRequest::RenewCertificate { csr };
    match session.call(TrafficClass::Command, &request).await?.0 {
        CallResponse::Certificate { certificate } => Ok(certificate),
        CallResponse::Rejected(rejection) => Err(rejection.into()),
        _ => Err(RenewError::UnexpectedResponse),
    }
}

/// Returns whether the certificate of `identity` has expired by this machine's clock.
pub fn has_expired(identity: &Identity) -> bool {
    identity.info().not_after < clock::now()
}

/// Asks `members` to sign `csr` for a host that cannot open a session because its certificate has
/// expired or is from a retired CA. Installs the cluster's trust bundle in `store`, and returns the
/// new certificate (DER).
///
/// # Errors
/// [`RenewError`] if no member responds or the cluster rejects the host.
pub async fn reenrol(
    store: &IdentityStore,
    members: &[DialAddress],
    csr: Vec<u8>,
) -> Result<Vec<u8>, RenewError> {
    let old = store.current();
    let request = AdmissionRequest::Reenrol(old.reenrol_request(csr)?);
    let expected = ExpectedServer::AnyMember(old);
    let response = Box::pin(request_admission(members, &expected, &request)).await;
    match response.ok_or(RenewError::NoSession)?? {
        JoinResponse::Host(welcome) => {
            store.set_trust(&welcome.trust)?;
            Ok(welcome.certificate)
        }
        JoinResponse::Rejected(rejection) => Err(rejection.into()),
        JoinResponse::Member(_) | JoinResponse::Peer { .. } | JoinResponse::Claim(_) => {
            Err(RenewError::UnexpectedResponse)
        }
    }
}

/// Obtains a certificate for a new key and installs both in `store`, without saving them.
///
/// # Errors
/// [`RenewError`] if signing fails or the certificate does not match the key or this node.
pub async fn renew<A, F>(store: &IdentityStore, sign: A) -> Result<Arc<Identity>, RenewError>
where
    A: FnOnce(Vec<u8>) -> F,
    F: Future<Output = Result<Vec<u8>, RenewError>>,
{
    let request = KeyRequest::generate()?;
    let certificate = sign(request.csr().to_vec()).await?;
    let renewed = request.into_identity_with(&certificate, store.current().trust().clone())?;
    Ok(store.replace(renewed)?)
}

/// Logs a failed certificate renewal and sleeps until the retry is due or a CA rotation makes it
/// urgent.
async fn retry_later(store: &IdentityStore, error: &RenewError) {
    let remaining = store.current().info().validity().remaining(clock::now());
    tracing::warn!(?remaining, "cannot renew the certificate: {error}");
    let mut identity_rx = store.subscribe();
    if !store.needs_reissue() {
        let _ = tokio::time::timeout(retry_delay(store), identity_rx.changed()).await;
    }
}

fn retry_delay(store: &IdentityStore) -> Duration {
    store.current().info().validity().retry_in(clock::now(), rand::random())
}

/// Waits until the current certificate is due for renewal. Rechecks periodically, because the wall
/// clock may jump, and whenever the identity changes.
async fn wait_until_due(store: &IdentityStore) {
    let mut identity_rx = store.subscribe();
    let entropy = rand::random();
    loop {
        let validity = identity_rx.borrow_and_update().info().validity();
        let wait = validity.renew_in(clock::now(), entropy);
        if wait == Duration::ZERO || store.needs_reissue() {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(wait.min(clock::RECHECK_AFTER)) => {}
            _ = identity_rx.changed() => {}
        }
    }
}
