//! Scripted HTTPS server for tests: real TLS on loopback, canned responses.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;

use novacron_client::Endpoint;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::Value;

use crate::context::Context;

/// A test CA that issues certificates for fake members.
pub(crate) struct FakeAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

/// A fake API server that returns the responses chosen by a test. Runs until the test process
/// exits.
#[derive(Debug)]
pub(crate) struct FakeMember {
    pub(crate) endpoint: Endpoint,
    /// Requests received so far.
    pub(crate) requests: Arc<Mutex<Vec<RecordedRequest>>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RecordedRequest {
    pub(crate) method: String,
    pub(crate) target: String,
    pub(crate) headers: BTreeMap<String, String>,
    pub(crate) body: Vec<u8>,
}

/// How the fake API server responds to one request.
#[derive(Debug, Clone)]
pub(crate) enum FakeResponse {
    Complete {
        status: u16,
        headers: Vec<(&'static str, String)>,
        body: Vec<u8>,
    },
    /// Closes the connection without responding.
    HangUp,
    /// Sends this string as a stream of server-sent events, then drops the connection.
    Stream(String),
}

impl FakeResponse {
    pub(crate) fn json(status: u16, value: &Value) -> Self {
        Self::Complete { status, headers: Vec::new(), body: value.to_string().into_bytes() }
    }

    pub(crate) fn problem(problem: &novacron_api::Problem) -> Self {
        let value = serde_json::to_value(problem).unwrap();
        Self::json(problem.status, &value)
    }

    pub(crate) fn with(self, name: &'static str, value: &str) -> Self {
        match self {
            Self::Complete { status, mut headers, body } => {
                headers.push((name, value.to_owned()));
                Self::Complete { status, headers, body }
            }
            other => other,
        }
    }
}

impl RecordedRequest {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub(crate) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }
}

impl FakeAuthority {
    pub(crate) fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    /// Writes a CLI configuration file that trusts this CA into `dir`, and returns its path.
    pub(crate) fn write_context(&self, dir: &Path) -> String {
        let file = format!(
            "endpoints = [\"https://x\"]\ntoken = \"nc_test\"\nca_pem = \"\"\"\n{}\"\"\"\n",
            self.pem
        );
        let path = dir.join("config.toml");
        std::fs::write(&path, file).unwrap();
        std::fs::set_permissions(&path, Permissions::from_mode(0o600)).unwrap();
        path.to_str().unwrap().to_owned()
    }

    /// Builds a CLI configuration that trusts this CA and lists `endpoints`.
    pub(crate) fn context(&self, endpoints: &[&Endpoint]) -> Context {
        let dir = tempfile::tempdir().unwrap();
        let path = self.write_context(dir.path());
        let endpoints: Vec<Endpoint> =
            endpoints.iter().map(|endpoint| (*endpoint).clone()).collect();
        Context::load(Path::new(&path), &endpoints).unwrap()
    }

    /// Returns an endpoint that refuses connections.
    pub(crate) fn closed_endpoint() -> Endpoint {
        // Avoid 127.0.0.1, where another test's fake API server could reuse the freed port.
        let address = TcpListener::bind("127.0.0.2:0").unwrap().local_addr().unwrap();
        format!("https://{address}").parse().unwrap()
    }

    /// Starts a fake control-plane member. `script` chooses each response from the request and its
    /// zero-based sequence number.
    pub(crate) fn member(
        &self,
        script: impl Fn(usize, &RecordedRequest) -> FakeResponse + Send + Sync + 'static,
    ) -> FakeMember {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        let certificate = params.signed_by(&key, &self.issuer).unwrap();
        let config = ServerConfig::builder_with_provider(novacron_http::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(
                vec![certificate.der().clone()],
                rustls::pki_types::PrivatePkcs8KeyDer::from(key.serialize_der()).into(),
            )
            .unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("https://{}", listener.local_addr().unwrap()).parse().unwrap();
        let requests: Arc<Mutex<Vec<RecordedRequest>>> = Arc::default();
        let (config, script, seen) = (Arc::new(config), Arc::new(script), requests.clone());
        thread::spawn(move || {
            for stream in listener.incoming().map_while(Result::ok) {
                let (config, script, seen) = (config.clone(), script.clone(), seen.clone());
                thread::spawn(move || serve(stream, config, &*script, &seen));
            }
        });
        FakeMember { endpoint, requests }
    }
}

impl FakeMember {
    pub(crate) fn requests(&self) -> Vec<RecordedRequest> {
        self.requests.lock().unwrap().clone()
    }
}

/// Serves requests until either side closes the connection.
fn serve(
    stream: TcpStream,
    config: Arc<ServerConfig>,
    script: &dyn Fn(usize, &RecordedRequest) -> FakeResponse,
    seen: &Mutex<Vec<RecordedRequest>>,
) {
    let connection = ServerConnection::new(config).unwrap();
    let mut stream = BufReader::new(StreamOwned::new(connection, stream));
    while let Some(request) = read_request(&mut stream) {
        let number = {
            let mut seen = seen.lock().unwrap();
            seen.push(request.clone());
            seen.len() - 1
        };
        let wire = match script(number, &request) {
            FakeResponse::HangUp => return,
            FakeResponse::Stream(text) => {
                let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\
                            transfer-encoding: chunked\r\n\r\n";
                let chunk = format!("{:x}\r\n{text}\r\n", text.len());
                let _ = stream.get_mut().write_all(format!("{head}{chunk}").as_bytes());
                let _ = stream.get_mut().flush();
                return;
            }
            FakeResponse::Complete { status, headers, body } => {
                let mut head = format!("HTTP/1.1 {status} X\r\ncontent-length: {}\r\n", body.len());
                for (name, value) in headers {
                    head.push_str(&format!("{name}: {value}\r\n"));
                }
                [head.as_bytes(), b"\r\n", &body].concat()
            }
        };
        if stream.get_mut().write_all(&wire).and_then(|()| stream.get_mut().flush()).is_err() {
            return;
        }
    }
}

fn read_request(stream: &mut impl BufRead) -> Option<RecordedRequest> {
    let mut line = || {
        let mut line = String::new();
        stream.read_line(&mut line).ok().filter(|len| *len > 0)?;
        Some(line.trim_end().to_owned())
    };
    let first = line()?;
    let mut words = first.split(' ');
    let (method, target) = (words.next()?.to_owned(), words.next()?.to_owned());
    let mut headers = BTreeMap::new();
    loop {
        let line = line()?;
        if line.is_empty() {
            break;
        }
        let (name, value) = line.split_once(": ")?;
        headers.insert(name.to_ascii_lowercase(), value.to_owned());
    }
    let length = headers.get("content-length").map_or(0, |text| text.parse().unwrap());
    let mut body = vec![0; length];
    stream.read_exact(&mut body).ok()?;
    Some(RecordedRequest { method, target, headers, body })
}
