//! Minimal keep-alive HTTP/1.1 client for the admin API.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, Result, bail, ensure};
use novacron_api::host::HostView;
use novacron_api::identity::login::TokenPair;
use novacron_protocol::HostId;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::fleet::cluster::host_name;
use crate::harness::http::Http;

/// TLS connection over a buffered socket. Without the buffer, rustls reads only 4 KiB per system
/// call.
type Connection = TlsStream<BufReader<TcpStream>>;
const READ_BYTES: usize = 64 << 10;
/// Name of the user that sends the measured requests.
const USER: &str = "bench";
/// Number of role bindings in the measured cluster.
const BINDINGS: usize = 1_000;

/// Credentials for the admin API, and the id of the VM host whose API object the benchmark reads
/// and updates.
pub(crate) struct AdminContext {
    pub(super) token: String,
    /// Client for setup requests, with the admin's token.
    setup: Http,
    tls: rustls::ClientConfig,
    pub(super) host: HostId,
}

/// Credentials from the CLI context file that `init` writes.
#[derive(Deserialize)]
struct ContextFile {
    token: String,
    ca_pem: String,
}

impl AdminContext {
    /// Loads the admin credentials from `data`, the data directory of the first control-plane
    /// member. Then looks up the id of the VM host whose API object the benchmark reads and
    /// updates.
    pub(crate) fn read(data: &Path, api: SocketAddr) -> Result<Self> {
        let text =
            fs::read_to_string(data.join("admin.toml")).context("read the admin's context")?;
        let ContextFile { token, ca_pem } = toml::from_str(&text)?;
        let http = Http::trusting(&ca_pem, &token)?;
        let url = format!("https://{api}/api/v1/hosts/{}", host_name(1));
        let host: HostView = http.get(&url)?;
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(ca_pem.as_bytes())?)?;
        let provider = novacron_http::crypto_provider();
        let tls = rustls::ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        Ok(Self { token, setup: http, tls, host: host.meta.id })
    }

    /// Creates the benchmark's user, who gets their permissions from one of [`BINDINGS`] bindings.
    /// The admin's token serves as a random password.
    pub(super) fn create_user(&self, api: SocketAddr) -> Result<()> {
        let create = |plural: &str, body: Value| {
            self.setup.post::<Value>(&format!("https://{api}/api/v1/{plural}"), &body)
        };
        create("users", json!({ "name": USER, "spec": {}, "password": self.token }))?;
        for number in 0..BINDINGS {
            let subject = match number {
                0 => json!({ "kind": "user", "name": USER }),
                _ => json!({ "kind": "group", "name": format!("team-{number}") }),
            };
            let spec = json!({ "subject": subject, "role": "operator", "cluster_wide": true });
            create("bindings", json!({ "name": format!("bench-{number}"), "spec": spec }))?;
        }
        Ok(())
    }

    /// Replaces the admin's token with a JWT of the user from [`Self::create_user`].
    pub(super) fn log_in(self, api: SocketAddr) -> Result<Self> {
        let url = format!("https://{api}/api/v1/auth/login");
        let tokens: TokenPair =
            self.setup.post(&url, &json!({ "user": USER, "password": self.token }))?;
        Ok(Self { token: tokens.access_token, ..self })
    }

    /// Opens a TLS connection to a member with the given ALPN `protocol`.
    pub(super) async fn dial(&self, address: SocketAddr, protocol: &[u8]) -> Result<Connection> {
        let tcp = TcpStream::connect(address).await.context("connect to a member")?;
        tcp.set_nodelay(true)?;
        let tcp = BufReader::with_capacity(READ_BYTES, tcp);
        let mut tls = self.tls.clone();
        tls.alpn_protocols = vec![protocol.to_vec()];
        let name = ServerName::IpAddress(address.ip().into());
        TlsConnector::from(Arc::new(tls)).connect(name, tcp).await.context("TLS handshake")
    }
}

/// Admin API client with a dedicated HTTP/1.1 connection.
pub(crate) struct Https {
    stream: Connection,
    head: String,
    path: String,
    /// Prebuilt text of `GET /api/v1/hosts/{id}`, the request that the read benchmark sends.
    show: Arc<str>,
    buffer: Vec<u8>,
}

impl Https {
    pub(crate) async fn connect(admin: &AdminContext, address: SocketAddr) -> Result<Self> {
        let stream = admin.dial(address, b"http/1.1").await?;
        let head = format!("host: {address}\r\nauthorization: Bearer {}\r\n", admin.token);
        let path = format!("/api/v1/hosts/{}", admin.host);
        let show = get(&path, &head).into();
        Ok(Self { stream, head, path, show, buffer: Vec::new() })
    }

    pub(super) async fn write(&mut self, value: &str) -> Result<()> {
        let body = format!("{{\"reason\":\"{value}\"}}");
        self.post(&format!("{}/cordon", self.path), &body).await
    }

    /// Sends `POST path` with a JSON `body` and reads the whole response.
    pub(crate) async fn post(&mut self, path: &str, body: &str) -> Result<()> {
        let request = format!(
            "POST {path} HTTP/1.1\r\n{}content-type: application/json\r\n\
             content-length: {}\r\n\r\n{body}",
            self.head,
            body.len()
        );
        self.exchange(&request).await
    }

    pub(super) async fn read(&mut self) -> Result<()> {
        self.exchange(&Arc::clone(&self.show)).await
    }

    /// Sends `GET path` and reads the whole response.
    pub(crate) async fn get(&mut self, path: &str) -> Result<()> {
        self.exchange(&get(path, &self.head)).await
    }

    /// Returns the body of the last response.
    pub(crate) fn text(&self) -> String {
        let text = String::from_utf8_lossy(&self.buffer);
        text.split_once("\r\n\r\n").map_or_else(String::new, |(_, body)| body.to_owned())
    }

    async fn exchange(&mut self, request: &str) -> Result<()> {
        self.stream.write_all(request.as_bytes()).await?;
        self.stream.flush().await?;
        self.buffer.clear();
        loop {
            let read = self.stream.read_buf(&mut self.buffer).await?;
            ensure!(read > 0, "the member closed the connection");
            let mut headers = [httparse::EMPTY_HEADER; 16];
            let mut head = httparse::Response::new(&mut headers);
            let httparse::Status::Complete(end) = head.parse(&self.buffer)? else { continue };
            let length =
                head.headers.iter().find(|it| it.name.eq_ignore_ascii_case("content-length"));
            let length = length.context("response has no Content-Length")?.value;
            let length: usize = std::str::from_utf8(length)?.parse()?;
            if self.buffer.len() < end + length {
                continue;
            }
            if !matches!(head.code, Some(200 | 202)) {
                bail!("{}", String::from_utf8_lossy(&self.buffer));
            }
            return Ok(());
        }
    }
}

fn get(path: &str, head: &str) -> String {
    format!("GET {path} HTTP/1.1\r\n{head}\r\n")
}
