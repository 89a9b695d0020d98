//! Obtains and renews a certificate by ACME (RFC 8555) with the TLS-ALPN-01 challenge (RFC 8737).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use axum::body::{Body, to_bytes};
use axum::http::Request;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use instant_acme::{
    Account, AuthorizationStatus, BodyWrapper, BytesResponse, ChallengeType, HttpClient,
    Identifier, NewAccount, NewOrder, Order, OrderStatus, RetryPolicy,
};
use novacron_atomic_file::Fsync;
use novacron_protocol::{Digest, Timestamp};
use rcgen::{CertificateParams, CustomExtension, KeyPair};
use rustls::crypto::ring::sign::any_supported_type;
use rustls::sign::CertifiedKey;
use rustls_pki_types::PrivateKeyDer;

use super::certificate::{CertificateError, ServerCertificate};
use super::resolver::ApiCertificates;
use crate::clock::Clock;
use crate::config::AcmeConfig;
use crate::outbound::Outbound;

const ACCOUNT_FILE: &str = "account.json";
/// Holds both the private key and the chain, so that they are replaced atomically.
const CERTIFICATE_FILE: &str = "certificate.pem";
const CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// First pause after a failure. It quadruples up to [`CHECK_INTERVAL`], which stays within Let's
/// Encrypt's limit of five failed validations per hour.
const RETRY_MIN: Duration = Duration::from_secs(15);
const POLLING: RetryPolicy = RetryPolicy::new().timeout(Duration::from_secs(180));

/// This member's client of one ACME server.
pub(super) struct AcmeClient {
    config: AcmeConfig,
    dir: PathBuf,
    http: Outbound,
    certificates: Arc<ApiCertificates>,
}

impl AcmeClient {
    /// Starts serving the stored certificate, if there is a usable one.
    pub(super) fn open(
        config: &AcmeConfig,
        data_dir: &Path,
        certificates: Arc<ApiCertificates>,
    ) -> Result<Self, CertificateError> {
        let http = Outbound::new(config.ca_file.as_deref())?;
        // Each ACME server has its own directory, so that a switch from a staging server to a
        // production server gets a new account and certificate.
        let server = Digest::of(config.directory_url.as_bytes()).to_string();
        let dir = data_dir.join("acme").join(&server[..16]);
        fs::create_dir_all(&dir).map_err(|error| CertificateError::file(&dir, error))?;
        let stored = dir.join(CERTIFICATE_FILE);
        *certificates.from_acme.write() = ServerCertificate::load(&stored, &stored).ok();
        Ok(Self { config: config.clone(), dir, http, certificates })
    }

    /// Orders a certificate whenever the current one is missing, old or lacks a name.
    pub(super) async fn keep_renewed(self, clock: Clock) {
        loop {
            if !self.is_current(clock.timestamp()) {
                self.renew().await;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_current(&self, now: Timestamp) -> bool {
        self.certificates.from_acme.read().as_ref().is_some_and(|current| {
            now < current.renew_at() && self.config.names.iter().all(|name| current.covers(name))
        })
    }

    async fn renew(&self) {
        let mut pause = RETRY_MIN;
        while let Err(error) = Box::pin(self.order()).await {
            tracing::warn!(%error, retry_in = ?pause, "cannot obtain the API certificate");
            tokio::time::sleep(pause).await;
            pause = CHECK_INTERVAL.min(pause * 4);
        }
        self.certificates.challenges.write().clear();
        tracing::info!(names = ?self.config.names, "obtained the API certificate by ACME");
    }

    async fn order(&self) -> Result<(), CertificateError> {
        let names: Vec<_> = self.config.names.iter().cloned().map(Identifier::Dns).collect();
        let mut order = self.account().await?.new_order(&NewOrder::new(&names)).await?;
        self.answer_challenges(&mut order).await?;
        if order.poll_ready(&POLLING).await? != OrderStatus::Ready {
            return Err(CertificateError::Validation);
        }
        let key = order.finalize().await?;
        let chain = order.poll_certificate(&POLLING).await?;
        let issued = ServerCertificate::from_pem(chain.as_bytes(), key.as_bytes())?;
        // A full disk must not cause repeated orders, which would exhaust the CA's rate limit.
        if let Err(error) = self.save(CERTIFICATE_FILE, (key + &chain).into_bytes()).await {
            tracing::warn!(%error, "cannot store the API certificate; a restart orders a new one");
        }
        *self.certificates.from_acme.write() = Some(issued);
        Ok(())
    }

    /// Loads the stored account, or registers a new one.
    async fn account(&self) -> Result<Account, CertificateError> {
        let builder = Account::builder_with_http(Box::new(self.http.clone()));
        let path = self.dir.join(ACCOUNT_FILE);
        let invalid = |error: serde_json::Error| CertificateError::file(&path, error);
        match tokio::fs::read(&path).await {
            Ok(stored) => {
                let credentials = serde_json::from_slice(&stored).map_err(invalid)?;
                return Ok(builder.from_credentials(credentials).await?);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(CertificateError::file(&path, error)),
        }
        let contact = self.config.email.as_ref().map(|email| format!("mailto:{email}"));
        let contact = contact.as_deref();
        let new = NewAccount {
            contact: contact.as_slice(),
            terms_of_service_agreed: self.config.accept_terms,
            only_return_existing: false,
        };
        let (account, credentials) =
            builder.create(&new, self.config.directory_url.clone(), None).await?;
        self.save(ACCOUNT_FILE, serde_json::to_vec(&credentials).map_err(invalid)?).await?;
        Ok(account)
    }

    async fn answer_challenges(&self, order: &mut Order) -> Result<(), CertificateError> {
        self.certificates.challenges.write().clear();
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            let mut authorization = authorization?;
            if matches!(authorization.status, AuthorizationStatus::Valid) {
                continue;
            }
            let challenge = authorization.challenge(ChallengeType::TlsAlpn01);
            let mut challenge = challenge.ok_or(CertificateError::NoChallenge)?;
            let name = challenge.identifier().to_string().to_ascii_lowercase();
            let response =
                challenge_certificate(&name, challenge.key_authorization().digest().as_ref())?;
            self.certificates.challenges.write().insert(name, Arc::new(response));
            challenge.set_ready().await?;
        }
        Ok(())
    }

    async fn save(&self, file: &str, bytes: Vec<u8>) -> Result<(), CertificateError> {
        let path = self.dir.join(file);
        let write = move || novacron_atomic_file::replace(&path, &bytes, Fsync::Yes);
        let written = tokio::task::spawn_blocking(write).await.unwrap_or_else(|it| Err(it.into()));
        written.map_err(|error| CertificateError::file(&self.dir.join(file), error))
    }
}

/// Builds the self-signed certificate that proves control of `name` (RFC 8737 section 3).
fn challenge_certificate(name: &str, sha256: &[u8]) -> Result<CertifiedKey, CertificateError> {
    let mut params = CertificateParams::new([name.to_owned()])?;
    params.custom_extensions.push(CustomExtension::new_acme_identifier(sha256));
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let chain = vec![params.self_signed(&key)?.der().clone()];
    // `CertifiedKey::from_der` would reject the certificate for its unknown critical extension.
    let key = any_supported_type(&PrivateKeyDer::Pkcs8(key.serialize_der().into()))?;
    Ok(CertifiedKey::new(chain, key))
}

impl HttpClient for Outbound {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let http = self.clone();
        Box::pin(async move {
            let (parts, body) = request.into_parts();
            let body = to_bytes(Body::new(body), usize::MAX).await.map_err(transport_error)?;
            let response = http.send(Request::from_parts(parts, body.to_vec())).await;
            Ok(BytesResponse::from(response.map_err(transport_error)?.map(Body::from)))
        })
    }
}

fn transport_error(error: impl std::error::Error + Send + Sync + 'static) -> instant_acme::Error {
    instant_acme::Error::Other(Box::new(error))
}
