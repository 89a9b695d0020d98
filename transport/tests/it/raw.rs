//! A raw QUIC client, for sending data that violates the session protocol.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use novacron_protocol::encoding::codec;
use novacron_protocol::encoding::frame::put_frame;
use novacron_protocol::version::{ALPN_JOIN, ALPN_SESSION, SUPPORTED};
use novacron_protocol::wire::hello::Hello;
use novacron_transport::CloseReason;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, Connection, ConnectionError, Runtime as _, UdpPoller};
use quinn_proto::{ConnectionId, ConnectionIdGenerator as _, HashedConnectionIdGenerator};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::{DigitallySignedStruct, SignatureScheme};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

use crate::cluster::{Cluster, DAY, host_id};

pub(crate) struct RawClient {
    endpoint: quinn::Endpoint,
    config: quinn::ClientConfig,
    hello: Vec<u8>,
}

impl RawClient {
    /// Creates a QUIC client with a valid host certificate from `cluster`. Its host ID is 9.
    pub(crate) fn of(cluster: &Cluster) -> Self {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let csr = rcgen::CertificateParams::default().serialize_request(&key).unwrap();
        let signed = cluster.authority.sign_host(csr.der(), host_id(9), DAY).unwrap();
        let config = builder()
            .with_client_auth_cert(
                vec![CertificateDer::from(signed)],
                PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            )
            .unwrap();
        let hello = Hello {
            versions: SUPPORTED,
            cluster: cluster.authority.cluster(),
            software: "raw".into(),
        };
        Self { hello: codec::encode(&hello).unwrap(), ..Self::new(config, ALPN_SESSION) }
    }

    pub(crate) fn without_certificate() -> Self {
        Self::new(builder().with_no_client_auth(), ALPN_SESSION)
    }

    pub(crate) fn joiner() -> Self {
        Self::new(builder().with_no_client_auth(), ALPN_JOIN)
    }

    fn new(mut tls: rustls::ClientConfig, alpn: &[u8]) -> Self {
        tls.alpn_protocols = vec![alpn.to_vec()];
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
        Self {
            endpoint: client_endpoint(),
            config: quinn::ClientConfig::new(Arc::new(crypto)),
            hello: Vec::new(),
        }
    }

    pub(crate) async fn connect(&self, addr: SocketAddr) -> Result<Connection, ConnectionError> {
        self.endpoint.connect_with(self.config.clone(), addr, "novacron").unwrap().await
    }

    /// Returns the error with which the server rejects this client.
    pub(crate) async fn rejected(&self, addr: SocketAddr) -> ConnectionError {
        match self.connect(addr).await {
            Ok(connection) => connection.closed().await,
            Err(error) => error,
        }
    }

    /// Connects, opens a QUIC stream, writes `bytes` and finishes the stream.
    pub(crate) async fn begin_with(&self, addr: SocketAddr, bytes: &[u8]) -> Connection {
        let connection = self.connect(addr).await.unwrap();
        let (mut send, _recv) = connection.open_bi().await.unwrap();
        // The server may close the connection during the write.
        let _ = send.write_all(bytes).await;
        let _ = send.finish();
        let _ = send.stopped().await;
        connection
    }

    /// Connects and completes a valid hello exchange.
    pub(crate) async fn connect_with_hello(&self, addr: SocketAddr) -> Connection {
        let connection = self.connect(addr).await.unwrap();
        let (mut send, mut recv) = connection.open_bi().await.unwrap();
        send.write_all(&frame(&self.hello)).await.unwrap();
        send.finish().unwrap();
        assert!(!recv.read_to_end(1024).await.unwrap().is_empty());
        connection
    }
}

/// Encodes `payload` as a frame.
pub(crate) fn frame(payload: &[u8]) -> Vec<u8> {
    let mut out = bytes::BytesMut::new();
    put_frame(&mut out, payload, usize::MAX).unwrap();
    out.to_vec()
}

/// Sends `bytes` on a new unidirectional stream.
pub(crate) async fn send_uni(connection: &Connection, bytes: &[u8]) {
    let mut send = connection.open_uni().await.unwrap();
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let _ = send.stopped().await;
}

/// Sends `bytes` on a new bidirectional stream.
pub(crate) async fn send_bi(connection: &Connection, bytes: &[u8]) {
    let (mut send, _recv) = connection.open_bi().await.unwrap();
    let _ = send.write_all(bytes).await;
    let _ = send.finish();
    let _ = send.stopped().await;
}

/// Waits for the server to close the connection and returns its reason.
pub(crate) async fn close_reason(connection: &Connection) -> CloseReason {
    match connection.closed().await {
        ConnectionError::ApplicationClosed(close) => match close.error_code.into_inner() {
            2 => CloseReason::Violation(String::from_utf8_lossy(&close.reason).into_owned()),
            4 => CloseReason::WrongCluster,
            7 => CloseReason::NoCertificate,
            code => panic!("closed with code {code}"),
        },
        other => panic!("expected an application close, got: {other}"),
    }
}

fn client_endpoint() -> quinn::Endpoint {
    let runtime = Arc::new(quinn::TokioRuntime);
    let socket = runtime.wrap_udp_socket(UdpSocket::bind("127.0.0.1:0").unwrap()).unwrap();
    let socket = Arc::new(ResetFilter(socket));
    let mut config = quinn::EndpointConfig::default();
    config.cid_generator(|| Box::new(connection_ids()));
    quinn::Endpoint::new_with_abstract_socket(config, None, socket, runtime).unwrap()
}

fn connection_ids() -> HashedConnectionIdGenerator {
    HashedConnectionIdGenerator::from_key(1)
}

/// A socket that drops incoming stateless resets.
///
/// The server forgets a closed connection within milliseconds, and answers later packets with a
/// reset. quinn would report that reset to a slow client instead of the close reason.
#[derive(Debug)]
struct ResetFilter(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for ResetFilter {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        metas: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.0.poll_recv(context, buffers, metas))?;
        let ids = connection_ids();
        for (packet, meta) in buffers.iter().zip(metas).take(count) {
            // Drop QUIC stateless resets, recognized by a short header and an invalid connection
            // ID.
            let id = ConnectionId::new(&packet[1..=ids.cid_len()]);
            if packet[0] & 0x80 == 0 && ids.validate(&id).is_err() {
                meta.len = 0;
            }
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }
}

fn builder() -> rustls::ConfigBuilder<rustls::ClientConfig, rustls::client::WantsClientCert> {
    let provider = novacron_transport::pki::crypto_provider();
    rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoVerification))
}

/// Accepts any server certificate.
#[derive(Debug)]
struct NoVerification;

impl ServerCertVerifier for NoVerification {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }
}
