//! Tests of the API's certificates from files and by ACME, with real TLS handshakes.

use std::fs;
use std::future::pending;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane::clock::Clock;
use novacron_controlplane::config::Config;
use novacron_controlplane::{api, tls};
use rcgen::{CertificateParams, KeyPair};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::api::fixture::eventually;

/// A self-signed certificate and its key, in PEM format.
struct PemPair {
    certificate: String,
    key: String,
}

impl PemPair {
    fn new(name: &str, expiry_year: i32) -> Self {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.not_after = rcgen::date_time_ymd(expiry_year, 1, 1);
        let key = KeyPair::generate().unwrap();
        Self { certificate: params.self_signed(&key).unwrap().pem(), key: key.serialize_pem() }
    }
}

/// An HTTPS server without routes. Its cluster certificate is for `member.test`.
struct TestServer {
    address: SocketAddr,
    cluster: PemPair,
    _runtime: Runtime,
}

impl TestServer {
    /// `configure` receives the server's port and returns the member's configuration.
    fn start(configure: impl FnOnce(u16) -> Value) -> Result<Self, tls::CertificateError> {
        let (runtime, cluster) = (Runtime::new().unwrap(), PemPair::new("member.test", 3000));
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        // An ACME server may resolve `localhost` to either loopback address.
        let ipv6 = runtime.block_on(TcpListener::bind(("::1", address.port())));
        let config: Config = serde_json::from_value(configure(address.port())).unwrap();
        let key = PrivateKeyDer::from_pem_slice(cluster.key.as_bytes()).unwrap();
        let base = ServerConfig::builder_with_provider(novacron_http::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![der(&cluster.certificate)], key)
            .unwrap();
        let tls = runtime.block_on(async { tls::start(&config, &base, Clock::start()) })?;
        for listener in ipv6.into_iter().chain([listener]) {
            let (tls, router) = (Arc::clone(&tls), axum::Router::new());
            runtime.spawn(api::serve(listener, tls, router, config.limits, pending()));
        }
        Ok(Self { address, cluster, _runtime: runtime })
    }

    /// Connects to `name`, trusting only `root`. Returns `None` if the handshake fails.
    fn handshake(&self, name: &'static str, root: &str) -> Option<TcpStream> {
        let mut roots = RootCertStore::empty();
        roots.add(der(root)).unwrap();
        let config = ClientConfig::builder_with_provider(novacron_http::crypto_provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth();
        let mut client = ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
        let mut stream = TcpStream::connect(self.address).unwrap();
        client.complete_io(&mut stream).ok().map(|_| stream)
    }
}

fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

/// Writes a certificate and a key, and returns a configuration that uses them.
fn install(dir: &Path, certificate: &str, key: &str) -> Value {
    let (certificate_file, key_file) = (dir.join("api.crt"), dir.join("api.key"));
    fs::write(&certificate_file, certificate).unwrap();
    fs::write(&key_file, key).unwrap();
    json!({ "data_dir": dir, "tls": { "certificate_file": certificate_file, "key_file": key_file } })
}

#[test]
fn operator_certificate_is_chosen_by_name_and_replaced_only_by_a_valid_pair() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new, expired] = [3000, 3000, 2000].map(|year| PemPair::new("*.example.test", year));
    let server = TestServer::start(|_| install(dir.path(), &old.certificate, &old.key)).unwrap();
    assert!(server.handshake("member.test", &server.cluster.certificate).is_some());
    for (certificate, key) in [(&new.certificate, &old.key), (&expired.certificate, &expired.key)] {
        install(dir.path(), certificate, key);
        // Let one polling interval pass. A slower poll cannot make the assertion fail.
        std::thread::sleep(Duration::from_millis(2_200));
        assert!(server.handshake("api.example.test", &old.certificate).is_some());
    }
    install(dir.path(), &new.certificate, &new.key);
    eventually(|| server.handshake("api.example.test", &new.certificate));
    assert!(server.handshake("api.example.test", &old.certificate).is_none());
}

#[test]
fn mismatched_key_is_refused_at_startup() {
    let dir = tempfile::tempdir().unwrap();
    let [one, other] = ["one.test", "other.test"].map(|name| PemPair::new(name, 3000));
    let started = TestServer::start(|_| install(dir.path(), &one.certificate, &other.key));
    assert!(matches!(started, Err(tls::CertificateError::Pair(_))));
}

#[test]
fn connections_beyond_the_limit_of_an_address_are_closed() {
    let config = json!({ "data_dir": "unused", "limits": { "connections_per_address": 2 } });
    let server = TestServer::start(|_| config).unwrap();
    let connect = || server.handshake("member.test", &server.cluster.certificate);
    let open = [connect().unwrap(), connect().unwrap()];
    assert!(connect().is_none());
    drop(open);
    eventually(connect);
}

mod integrations {
    use std::process::{Child, Command, Stdio};

    use novacron_controlplane::outbound::Outbound;

    use super::*;

    /// Let's Encrypt's test CA, killed on drop.
    struct Pebble(Child);

    impl Drop for Pebble {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    /// Starts a CA that validates challenges at `tls_port`, and returns it with its root.
    fn start_pebble(dir: &Path, listen: [SocketAddr; 2], tls_port: u16) -> (Pebble, String) {
        let own = PemPair::new("127.0.0.1", 3000);
        install(dir, &own.certificate, &own.key);
        let config = json!({ "pebble": {
            "listenAddress": listen[0], "managementListenAddress": listen[1],
            "certificate": "api.crt", "privateKey": "api.key", "tlsPort": tls_port,
        }});
        fs::write(dir.join("pebble.json"), config.to_string()).unwrap();
        let child = Command::new("pebble")
            .args(["-config", "pebble.json"])
            .envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")])
            .current_dir(dir)
            .stdin(Stdio::null())
            .spawn();
        let pebble = child.map(Pebble).expect("`make test SUITE=integrations` installs pebble");
        for address in listen {
            eventually(|| TcpStream::connect(address).ok());
        }
        let http = Outbound::new(Some(&dir.join("api.crt"))).unwrap();
        let request = axum::http::Request::get(format!("https://{}/roots/0", listen[1]));
        let root = Runtime::new().unwrap().block_on(http.send(request.body(Vec::new()).unwrap()));
        (pebble, String::from_utf8(root.unwrap().into_body()).unwrap())
    }

    #[test]
    fn acme_certificate_is_issued_reused_offline_and_renewed() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let free = [(); 2].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let listen = free.map(|listener| listener.local_addr().unwrap());
        let config = json!({ "data_dir": dir, "acme": {
            "directory_url": format!("https://{}/dir", listen[0]), "ca_file": dir.join("api.crt"),
            "names": ["localhost"], "accept_terms": true, "email": "ops@example.test",
        }});
        let issue = || {
            let mut ca = None;
            let server = TestServer::start(|port| {
                ca = Some(start_pebble(dir, listen, port));
                config.clone()
            });
            let (server, (_pebble, root)) = (server.unwrap(), ca.unwrap());
            eventually(|| server.handshake("localhost", &root));
            assert!(server.handshake("member.test", &server.cluster.certificate).is_some());
            root
        };
        let root = issue();

        let restarted = TestServer::start(|_| config.clone()).unwrap();
        assert!(restarted.handshake("localhost", &root).is_some());
        drop(restarted);

        // This certificate is valid from 1975, so over two thirds of its lifetime have passed.
        let old = PemPair::new("localhost", 2045);
        let stored = fs::read_dir(dir.join("acme")).unwrap().next().unwrap().unwrap().path();
        fs::write(stored.join("certificate.pem"), old.key + &old.certificate).unwrap();
        // Pebble forgets its accounts when it stops.
        fs::remove_file(stored.join("account.json")).unwrap();
        issue();
    }
}
