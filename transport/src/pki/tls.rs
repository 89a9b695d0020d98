//! TLS 1.3 configuration: mutual authentication against the cluster CA, without resumption or
//! 0-RTT.
//!
//! Every handshake therefore verifies a certificate in full, no ticket can outlive a revocation,
//! and no data can be replayed.

use std::sync::{Arc, LazyLock, OnceLock};

use novacron_protocol::version::{ALPN_FOREIGN, ALPN_JOIN, ALPN_SESSION};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, HostId};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, NoServerSessionStorage, ResolvesServerCert};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{
    CipherSuite, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig,
    SignatureScheme,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::clock;
use crate::pki::authority::fingerprint;
use crate::pki::certificate::{self, CertificateError, PeerCertificate, TlsRole};
use crate::pki::identity::{Identity, IdentityStore};

/// The server identity that a client accepts.
#[derive(Debug, Clone)]
pub(crate) enum ExpectedServer {
    /// The server must be this specific host or member of the client's cluster.
    Peer(Arc<Identity>, Peer),
    /// Like `Peer`, for a host that may be in the client's site.
    Host(Arc<IdentityStore>, HostId),
    /// The server may be any control-plane member of the client's cluster.
    AnyMember(Arc<Identity>),
    /// The server may be any control-plane member, if its certificate was issued by the CA with
    /// this fingerprint. A joining node gets the fingerprint from its join token.
    Pinned { cluster: ClusterId, fingerprint: [u8; 32] },
    /// The server must be `peer` of another trusted cluster, or any of its members for `None`.
    Foreign { store: Arc<IdentityStore>, cluster: ClusterId, peer: Option<Peer> },
}

impl ExpectedServer {
    /// Returns the expected cluster and the fingerprint of one of its CAs, for a join request.
    pub(crate) fn pin(&self) -> Option<(ClusterId, [u8; 32])> {
        match self {
            Self::Peer(own, _) | Self::AnyMember(own) => {
                Some((own.cluster(), fingerprint(own.ca())))
            }
            Self::Pinned { cluster, fingerprint } => Some((*cluster, *fingerprint)),
            Self::Host(..) | Self::Foreign { .. } => None,
        }
    }

    fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
    ) -> Result<PeerCertificate, CertificateError> {
        let found = match self {
            Self::Peer(identity, _) | Self::AnyMember(identity) => {
                identity.verify_peer(leaf, others, TlsRole::Server)?
            }
            Self::Host(store, _) => store.verify_peer(leaf, others, TlsRole::Server)?,
            Self::Pinned { cluster, fingerprint: pin } => {
                let pinned = others.iter().find(|other| fingerprint(other) == *pin);
                let ca = pinned.ok_or(CertificateError::NotSigned)?;
                certificate::verify(leaf, others, ca, *cluster, TlsRole::Server, clock::now())?
            }
            Self::Foreign { store, cluster, .. } => {
                let found = store.verify_foreign(leaf, others, TlsRole::Server)?;
                if found.cluster != *cluster {
                    return Err(CertificateError::WrongCluster(found.cluster));
                }
                found
            }
        };
        let wanted = match self {
            Self::Peer(_, peer) => Some(*peer),
            Self::Host(_, host) => Some(Peer::Host(*host)),
            Self::Foreign { peer, .. } => *peer,
            Self::AnyMember(_) | Self::Pinned { .. } => None,
        };
        let expected = match (wanted, found.peer) {
            (Some(wanted), peer) if wanted == peer => return Ok(found),
            (None, Peer::Member(_)) => return Ok(found),
            (Some(wanted), _) => wanted.to_string(),
            (None, Peer::Host(_)) => "a member".into(),
        };
        Err(CertificateError::WrongPeer { expected, found: found.peer })
    }
}

/// Verifies the server's certificate and records why it failed, because TLS reports only an alert
/// code.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    expected: ExpectedServer,
    problem: OnceLock<CertificateError>,
}

impl ServerVerifier {
    pub(crate) fn new(expected: ExpectedServer) -> Arc<Self> {
        Arc::new(Self { expected, problem: OnceLock::new() })
    }

    /// Returns why the server's certificate was rejected.
    pub(crate) fn problem(&self) -> Option<&CertificateError> {
        self.problem.get()
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.expected.verify(leaf, others) {
            Ok(_) => Ok(ServerCertVerified::assertion()),
            Err(problem) => {
                let alert = alert(&problem);
                let _ = self.problem.set(problem);
                Err(alert)
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature(message, leaf, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// Verifies client certificates. They are optional here because joining nodes have none; the
/// endpoint rejects sessions without one. It also keeps nodes of other clusters out of the sessions
/// of this cluster.
#[derive(Debug)]
struct ClientVerifier {
    identity: Arc<IdentityStore>,
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let own = self.identity.current();
        let verified = match PeerCertificate::from_der(leaf) {
            Ok(named) if named.cluster != own.cluster() => {
                self.identity.verify_foreign(leaf, others, TlsRole::Client)
            }
            _ => self.identity.verify_peer(leaf, &[], TlsRole::Client),
        };
        verified.map(|_| ClientCertVerified::assertion()).map_err(|problem| alert(&problem))
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _leaf: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("only TLS 1.3 is supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &PROVIDER.signature_verification_algorithms;
        verify_tls13_signature(message, leaf, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}

/// Presents the identity store's current certificate.
#[derive(Debug)]
struct CurrentCertificate(Arc<IdentityStore>);

impl ResolvesServerCert for CurrentCertificate {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(self.0.current().certified()))
    }
}

/// Returns the client configuration for a session authenticated as `identity`.
pub(crate) fn session_client(identity: &Identity, check: Arc<ServerVerifier>) -> ClientConfig {
    let resolver = Arc::new(SingleCertAndKey::from(Arc::clone(identity.certified())));
    let is_foreign = matches!(check.expected, ExpectedServer::Foreign { .. });
    let config = client_builder(check).with_client_cert_resolver(resolver);
    finish_client(config, if is_foreign { ALPN_FOREIGN } else { ALPN_SESSION })
}

/// Returns the client configuration for a join request, without a client certificate.
pub(crate) fn join_client(check: Arc<ServerVerifier>) -> ClientConfig {
    finish_client(client_builder(check).with_no_client_auth(), ALPN_JOIN)
}

/// Returns the server configuration for sessions and join requests.
pub(crate) fn server(identity: &Arc<IdentityStore>) -> ServerConfig {
    let check = Arc::new(ClientVerifier { identity: Arc::clone(identity) });
    let mut config = server_builder()
        .with_client_cert_verifier(check)
        .with_cert_resolver(Arc::new(CurrentCertificate(Arc::clone(identity))));
    config.alpn_protocols = vec![ALPN_SESSION.to_vec(), ALPN_JOIN.to_vec(), ALPN_FOREIGN.to_vec()];
    without_resumption(&mut config);
    config
}

impl IdentityStore {
    /// Returns a TLS 1.3 server configuration for HTTPS (ALPN `h2`, `http/1.1`). It always presents
    /// the current certificate and requests no client certificate.
    pub fn https_server_config(self: &Arc<Self>) -> Arc<ServerConfig> {
        let mut config = server_builder()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(CurrentCertificate(Arc::clone(self))));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        without_resumption(&mut config);
        Arc::new(config)
    }
}

/// Returns the algorithms for TLS, which are those of ring.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, and deny.toml bans the alternative"
)]
pub fn crypto_provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    let mut provider = Arc::unwrap_or_clone(crypto_provider());
    // Prefer AES-128: it takes 10 rounds instead of AES-256's 14, and TLS 1.3 mandates it.
    let first = CipherSuite::TLS13_AES_128_GCM_SHA256;
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != first);
    Arc::new(provider)
});

fn client_builder(
    check: Arc<ServerVerifier>,
) -> rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert> {
    ClientConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(check)
}

fn finish_client(mut config: ClientConfig, alpn: &[u8]) -> ClientConfig {
    config.alpn_protocols = vec![alpn.to_vec()];
    config.resumption = Resumption::disabled();
    config.enable_sni = false;
    config.enable_early_data = false;
    config
}

fn server_builder() -> rustls::ConfigBuilder<ServerConfig, rustls::WantsVerifier> {
    ServerConfig::builder_with_provider(Arc::clone(&PROVIDER))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the provider has TLS 1.3 suites")
}

fn without_resumption(config: &mut ServerConfig) {
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
}

/// Maps a certificate error to the closest TLS alert.
fn alert(problem: &CertificateError) -> rustls::Error {
    rustls::Error::InvalidCertificate(match problem {
        CertificateError::Malformed(_) => rustls::CertificateError::BadEncoding,
        CertificateError::NotSigned | CertificateError::Retired => {
            rustls::CertificateError::UnknownIssuer
        }
        CertificateError::Expired => rustls::CertificateError::Expired,
        CertificateError::NotYetValid => rustls::CertificateError::NotValidYet,
        CertificateError::WrongCluster(_) | CertificateError::WrongPeer { .. } => {
            rustls::CertificateError::ApplicationVerificationFailure
        }
    })
}
