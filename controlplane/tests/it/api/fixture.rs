//! Test fixture: an in-process single-member cluster, accessed over HTTPS.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use novacron_api::Problem;
use novacron_controlplane::api::auth::oidc::OidcProvider;
use novacron_controlplane::api::{self, ApiContext};
use novacron_controlplane::audit::AuditArchive;
use novacron_controlplane::blobs::{self, BlobStore};
use novacron_controlplane::clock::Clock;
use novacron_controlplane::cluster::ClusterHandle;
use novacron_controlplane::cluster::audit::Auditor;
use novacron_controlplane::config::Config;
use novacron_controlplane::federation::{Federation, FederationContext};
use novacron_controlplane::node::bootstrap;
use novacron_controlplane::peers::PeerSessions;
use novacron_controlplane::pki::AuthorityStore;
use novacron_controlplane::raft::{
    Driver, DriverOptions, Outbound, RaftHandle, SegmentStore, SnapshotDelivery,
};
use novacron_controlplane::rpc::admission::Admission;
use novacron_controlplane::secrets::Keyring;
use novacron_controlplane::tasks::LeaderTasks;
use novacron_controlplane::telemetry::Telemetry;
use novacron_controlplane::telemetry::export::Exporter;
use novacron_controlplane::telemetry::query::QueryService;
use novacron_controlplane::telemetry::spans::SpanForwarder;
use novacron_controlplane_core::command::{
    BackupCommand, ClusterCommand, HostCommand, Manifest, Redemption, VmCommand,
};
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::token::TokenSpec;
use novacron_controlplane_core::{Command, Envelope, Outcome, State};
use novacron_protocol::backup::catalog::{
    BackupOrigin, BackupOutcome, BackupReport, DesiredBackup,
};
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySettings};
use novacron_protocol::host::{Connectivity, HostCapacity, HostInventory};
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::storage::image::{
    FileRole, ImageChunk, ImageFile, ImageManifest, ManifestFile,
};
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::version::{SUPPORTED, Version};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::wire::raft::RaftMessage;
use novacron_protocol::{
    ByteCount, ClusterId, Digest, HostId, ImageId, Labels, MemberId, Millis, ObjectId, Timestamp,
    TokenId, VcpuCount, VmId, VolumeId,
};
use novacron_transport::{
    CloseReason, ClusterAuthority, Endpoint, EndpointOptions, Identity, IdentityStore, IncomingPeer,
};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use ureq::http;
use uuid::Uuid;

/// Timeout for any single wait or request in a test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(90);

pub(crate) struct TestMember {
    pub(crate) cluster: ClusterHandle,
    pub(crate) telemetry: Telemetry,
    pub(crate) keyring: Keyring,
    pub(crate) audit: AuditArchive,
    pub(crate) admin: String,
    pub(crate) authority: ClusterAuthority,
    pub(crate) address: SocketAddr,
    pub(crate) clock: Clock,
    pub(crate) data: PathBuf,
    pub(crate) router: axum::Router,
    pub(crate) federation: Federation,
    pub(crate) endpoint: Endpoint,
    blobs: BlobStore,
    pub(crate) runtime: tokio::runtime::Runtime,
    agent: ureq::Agent,
    handle: RaftHandle,
    driver: Option<thread::JoinHandle<()>>,
    server: Option<(oneshot::Sender<()>, tokio::task::JoinHandle<()>)>,
    _dir: tempfile::TempDir,
}

/// Raft transport for a single member, which sends no messages.
struct NoPeers;

impl Outbound for NoPeers {
    fn send(&mut self, _: RaftMessage) -> bool {
        false
    }

    fn send_snapshot(&mut self, _: SnapshotDelivery) {}
}

impl TestMember {
    pub(crate) fn start() -> Self {
        Self::with_limits(json!({}))
    }

    /// Starts a member with `limits` as the `[limits]` section of its configuration.
    pub(crate) fn with_limits(limits: Value) -> Self {
        Self::with_sections(&limits, &Value::Null)
    }

    /// Starts a member with these `[limits]` and `[oidc]` sections.
    pub(crate) fn with_sections(limits: &Value, oidc: &Value) -> Self {
        Self::launch("test", SUPPORTED.newest, None, limits, oidc)
    }

    /// Starts the only member of the cluster `name`, at an address that peers can dial.
    pub(crate) fn named(name: &str) -> Self {
        Self::with_version(name, SUPPORTED.newest)
    }

    /// Like [`Self::named`], with this cluster version.
    pub(crate) fn with_version(name: &str, version: Version) -> Self {
        // The address is stored before it is bound. Its own IP address keeps the port free.
        let [a, b, c] = [(); 3].map(|()| rand::random_range(1..255_u8));
        let probe = std::net::UdpSocket::bind((std::net::Ipv4Addr::new(127, a, b, c), 0)).unwrap();
        let listen = probe.local_addr().unwrap();
        drop(probe);
        Self::launch(name, version, Some(listen), &json!({}), &Value::Null)
    }

    fn launch(
        name: &str,
        version: Version,
        listen: Option<SocketAddr>,
        limits: &Value,
        oidc: &Value,
    ) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let config: Config = serde_json::from_value(json!({
            "data_dir": dir.path().join("data"),
            "name": "one",
            "listen": listen.map_or("127.0.0.1:7410".to_owned(), |it| it.to_string()),
            "api_listen": address,
            "limits": limits,
            "oidc": oidc,
        }))
        .unwrap();
        let clock = Clock::start();
        let created =
            bootstrap::init_with_version(&config, name.parse().unwrap(), &clock, version).unwrap();

        let store = SegmentStore::open(&bootstrap::log_path(&config.data_dir)).unwrap();
        let options = DriverOptions {
            member: MemberId(1),
            tick: Duration::from_millis(10),
            election_ticks: 20,
            heartbeat_ticks: 2,
            snapshot_every: 10_000,
            snapshot_pause: Duration::ZERO,
            keep_entries: 10,
            nonce: rand::random(),
        };
        let (driver, handle) = Driver::open(options, Box::new(store), NoPeers).unwrap();
        let driver = thread::spawn(move || {
            crate::raft::fixture::run(driver).unwrap();
        });

        let authority = ClusterAuthority::load(&config.data_dir).unwrap();
        let peers = PeerSessions::default();
        let cluster = ClusterHandle::new(handle.clone(), peers.clone(), clock);
        let keyring = Keyring::new(&config, cluster.clone(), peers.clone(), clock).unwrap();
        runtime.spawn(keyring.clone().run());
        let blobs = BlobStore::open(&config.data_dir).unwrap();
        let audit = AuditArchive::open(&config.data_dir).unwrap();
        let telemetry = Telemetry::open(&config, cluster.clone(), peers.clone(), clock);
        let exporter = runtime.block_on(async {
            telemetry.catch_up().await;
            Exporter::start(telemetry.clone(), &[], &[], &config.data_dir).unwrap()
        });
        let identity = IdentityStore::new(Identity::load(&config.data_dir).unwrap());
        let endpoint = runtime.block_on(async {
            let listen = listen.unwrap_or(([127, 0, 0, 1], 0).into());
            Endpoint::bind(listen, Arc::clone(&identity), EndpointOptions::default()).unwrap()
        });
        let auditor = Auditor::new(cluster.clone(), clock);
        let federation = Federation::new(FederationContext {
            cluster: cluster.clone(),
            endpoint: endpoint.clone(),
            peers: peers.clone(),
            keyring: keyring.clone(),
            blobs: blobs.clone(),
            auditor: auditor.clone(),
            queries: QueryService::new(telemetry.clone()),
            clock,
        });
        let admission = Admission {
            waiting: Default::default(),
            cluster: cluster.clone(),
            authority: AuthorityStore::new(ClusterAuthority::load(&config.data_dir).unwrap()),
            certificate_ttl: TIMEOUT,
            grace: Millis(0),
            auditor: auditor.clone(),
            clock,
        };
        let router = api::router(ApiContext {
            site_queues: Default::default(),
            waiting: admission.waiting.clone(),
            tasks: LeaderTasks::default(),
            federation: federation.clone(),
            drill_endpoint: None,
            requests: Arc::default(),
            keyring: keyring.clone(),
            limits: config.limits,
            cluster: cluster.clone(),
            peers,
            blobs: blobs.clone(),
            telemetry: telemetry.clone(),
            queries: QueryService::new(telemetry.clone()),
            exporter,
            spans: SpanForwarder::start(None, None).unwrap(),
            oidc: config.oidc.clone().map(|it| OidcProvider::new(it, clock).unwrap()),
            ldap: None,
            audit: audit.clone(),
            auditor,
            clock,
            authority: AuthorityStore::new(ClusterAuthority::load(&config.data_dir).unwrap()),
        });
        if listen.is_some() {
            runtime.spawn(accept_peers(
                endpoint.clone(),
                admission,
                federation.clone(),
                router.clone(),
            ));
        }
        let (stop_tx, stop_rx) = oneshot::channel();
        let tls = identity.https_server_config();
        let serving = api::serve(listener, tls, router.clone(), config.limits, async {
            let _ = stop_rx.await;
        });
        let server = runtime.spawn(serving);
        Self {
            agent: agent(&authority),
            cluster,
            telemetry,
            keyring,
            audit,
            admin: created.admin.to_string(),
            authority,
            address,
            clock,
            blobs,
            data: config.data_dir,
            router,
            federation,
            endpoint,
            runtime,
            handle,
            driver: Some(driver),
            server: Some((stop_tx, server)),
            _dir: dir,
        }
    }

    pub(crate) fn state(&self) -> Arc<State> {
        self.cluster.state()
    }

    pub(crate) fn cluster_id(&self) -> ClusterId {
        self.authority.cluster()
    }

    /// Closes the member's endpoint, so that its peers cannot reach it.
    pub(crate) fn disconnect(&self) {
        self.runtime.block_on(self.endpoint.close(CloseReason::ShuttingDown));
    }

    /// Sends a request as the admin.
    pub(crate) fn call(&self, method: &str, path: &str, body: Option<Value>) -> TestResponse {
        self.request(method, path).send(body)
    }

    pub(crate) fn get(&self, path: &str) -> TestResponse {
        self.call("GET", path, None)
    }

    pub(crate) fn post(&self, path: &str, body: Value) -> TestResponse {
        self.call("POST", path, Some(body))
    }

    /// Starts building a request with the admin's token.
    pub(crate) fn request(&self, method: &str, path: &str) -> TestRequest<'_> {
        let path = match path.starts_with("/health") || path.split('?').next() == Some("/metrics") {
            true => path.to_owned(),
            false => format!("/api/v1{path}"),
        };
        TestRequest {
            member: self,
            method: method.to_owned(),
            path,
            headers: vec![("authorization".to_owned(), format!("Bearer {}", self.admin))],
        }
    }

    /// Starts building a request without credentials, for a path that may be outside the API.
    pub(crate) fn browse(&self, method: &str, path: &str) -> TestRequest<'_> {
        TestRequest { path: path.to_owned(), headers: Vec::new(), ..self.request(method, "") }
    }

    /// Creates a user and returns their token.
    pub(crate) fn user(&self, name: &str, role: &str) -> String {
        let reply = self.post("/users", json!({ "name": name, "spec": { "role": role } }));
        reply.expect(201).json["token"].as_str().unwrap().to_owned()
    }

    /// Proposes a command directly, bypassing the API.
    pub(crate) fn propose(&self, command: Command) -> Outcome {
        let envelope = Envelope::system(self.clock.timestamp(), command);
        let written = self.runtime.block_on(self.cluster.propose(envelope)).unwrap();
        eventually(|| (self.state().applied() >= written.index).then_some(()));
        written.applied.unwrap()
    }

    /// Registers a connected host with 8 CPUs and 16 GiB of memory.
    pub(crate) fn host(&self, name: &str) -> HostId {
        let (token, key) = (TokenId::from_uuid(Uuid::new_v4()), Digest::of(name.as_bytes()));
        self.propose(Command::create(Manifest::unnamed(
            token,
            TokenSpec {
                host_labels: Labels::from_pairs(["zone=a"]).unwrap(),
                ..TokenSpec::new(JoinRole::Host, key, Timestamp(u64::MAX), 1)
            },
        )));
        let host = HostId::from_uuid(Uuid::new_v4());
        self.propose(
            ClusterCommand::Redeem(Redemption {
                token,
                secret: key,
                role: JoinRole::Host,
                key,
                name: name.parse().unwrap(),
                host,
                member: None,
            })
            .into(),
        );
        let capacity = HostCapacity {
            cpus: VcpuCount(8),
            memory: ByteCount::gib(16),
            disk: ByteCount::gib(100),
        };
        let inventory = HostInventory::new(name.parse().unwrap(), capacity);
        self.propose(HostCommand::SetInventory { host, inventory }.into());
        self.propose(
            HostCommand::SetConnectivity { hosts: vec![(host, Connectivity::Connected)] }.into(),
        );
        host
    }

    /// Replaces the labels of `host` with `KEY=VALUE` pairs.
    pub(crate) fn label(&self, host: HostId, pairs: &[&str]) {
        let mut manifest = Manifest::from(self.state().host(host).unwrap());
        manifest.spec.labels = Some(Labels::from_pairs(pairs.iter().copied()).unwrap());
        self.propose(Command::update(manifest, None));
    }

    /// Places a VM on `host` and reports it as being in `state`, standing in for the scheduler and
    /// the agent.
    pub(crate) fn run_vm(&self, vm: VmId, host: HostId, state: VmState) {
        let known = self.state().vm(vm).cloned().unwrap();
        if known.status.host.is_none() {
            self.propose(VmCommand::Place { vm, host }.into());
        }
        let known = self.state().vm(vm).cloned().unwrap();
        let report = ObservedVm {
            restarts: known.status.restarts,
            actions: known.status.actions,
            ..ObservedVm::new(vm, known.status.revision, state)
        };
        let generation = self.state().host(host).unwrap().status.generation;
        self.propose(HostCommand::Observe { host, generation, vms: vec![report] }.into());
    }

    /// Uploads a kernel and creates an image from it.
    pub(crate) fn image(&self, name: &str) -> ImageId {
        let manifest = self.upload_image(name);
        self.post("/images", json!({ "name": name, "spec": { "manifest": manifest } })).expect(202);
        manifest
    }

    /// Uploads the blobs of a test image. Its kernel is the string `name`, repeated.
    pub(crate) fn upload_image(&self, name: &str) -> ImageId {
        let content = name.repeat(100);
        let (manifest, bytes) = kernel_manifest(content.as_bytes());
        self.put_blob(content.as_bytes()).expect(201);
        self.put_blob(&bytes).expect(201);
        manifest
    }

    /// Adds a 2 GiB volume to a host's inventory.
    pub(crate) fn volume(&self, name: &str, host: HostId) -> VolumeId {
        let (id, name) = (VolumeId::from_uuid(Uuid::now_v7()), name.parse().unwrap());
        let mut inventory = self.state().host(host).unwrap().status.inventory.clone().unwrap();
        inventory.volumes.push(Volume {
            id,
            name,
            size: ByteCount::gib(2),
            pool: None,
            project: None,
        });
        self.propose(HostCommand::SetInventory { host, inventory }.into());
        id
    }

    /// Records a failed backup of a deleted VM, in a repository of its own. Needs a host.
    pub(crate) fn failed_backup(&self, project: &str, vm_name: &str) -> ObjectId {
        let [manifest, repository] = [Uuid::now_v7(), Uuid::now_v7()].map(ObjectId::from_uuid);
        let settings = RepositorySettings::new(RepositoryLocation::Directory {
            path: format!("/{repository}"),
        });
        let spec = RepositorySpec {
            settings,
            secrets: Sealed { key: 1, bytes: Vec::new() },
            imported: true,
            is_scoped: false,
        };
        self.propose(Command::create(Manifest::unnamed(repository, spec)));
        let origin = BackupOrigin {
            vm: VmId::from_uuid(Uuid::now_v7()),
            vm_name: vm_name.parse().unwrap(),
            project: project.parse().unwrap(),
            schedule: "nightly".parse().ok(),
            started_at: self.clock.timestamp(),
            is_volume: false,
        };
        let request = DesiredBackup {
            manifest,
            repository,
            origin,
            parent: None,
            parent_sequence: None,
            full: false,
        };
        let outcome = BackupOutcome::Failed { reason: "no space".to_owned() };
        let host = self.state().hosts().next().unwrap().meta.id;
        let report = Box::new(BackupReport { request, outcome });
        self.propose(BackupCommand::Record { host, report }.into());
        manifest
    }

    pub(crate) fn put_blob(&self, content: &[u8]) -> TestResponse {
        let path = format!("/blobs/{}", Digest::of(content));
        let stored = zstd::encode_all(content, 1).unwrap();
        self.request("PUT", &path).header("content-type", "application/zstd").send_bytes(stored)
    }

    /// Returns the path of a blob in this member's store.
    pub(crate) fn blob_path(&self, digest: Digest) -> PathBuf {
        let name = digest.to_string();
        self.data.join("blobs").join(&name[..2]).join(name)
    }

    /// Starts the blob replication and garbage collection task.
    pub(crate) fn start_blob_replication(&self) {
        let (blobs, cluster) = (self.blobs.clone(), self.cluster.clone());
        self.runtime.spawn(blobs::replicate(blobs, cluster, PeerSessions::default(), self.clock));
    }

    pub(crate) fn vm_body(&self, name: &str, image: ImageId) -> Value {
        json!({ "name": name, "spec": { "cpus": 1, "memory": 512 << 20, "image": image } })
    }

    pub(crate) fn create_vm(&self, name: &str, image: ImageId) -> VmId {
        let reply = self.post("/vms", self.vm_body(name, image)).expect(202);
        reply.json["vm"]["id"].as_str().unwrap().parse().unwrap()
    }

    /// Shuts down the server.
    pub(crate) fn stop_serving(&mut self) {
        let (stop, server) = self.server.take().unwrap();
        stop.send(()).unwrap();
        self.runtime.block_on(server).unwrap();
    }
}

/// Serves peering requests and the sessions of peer clusters.
async fn accept_peers(
    endpoint: Endpoint,
    admission: Admission,
    federation: Federation,
    router: axum::Router,
) {
    let (sessions_tx, sessions) = mpsc::channel(64);
    federation.start(&LeaderTasks::default(), router, sessions);
    while let Some(incoming) = endpoint.accept().await {
        match incoming {
            IncomingPeer::Foreign(session) => sessions_tx.send(session).await.unwrap(),
            IncomingPeer::Join(exchange) => {
                let admission = admission.clone();
                tokio::spawn(async move { Box::pin(admission.handle(exchange)).await });
            }
            IncomingPeer::Session(_) | IncomingPeer::Rejected(_) | IncomingPeer::WrongClock(_) => {}
        }
    }
}

impl Drop for TestMember {
    fn drop(&mut self) {
        if let Some((stop, _)) = self.server.take() {
            let _ = stop.send(());
        }
        self.handle.stop();
        if let Some(driver) = self.driver.take() {
            let _ = driver.join();
        }
    }
}

pub(crate) struct TestRequest<'a> {
    member: &'a TestMember,
    method: String,
    path: String,
    headers: Vec<(String, String)>,
}

impl TestRequest<'_> {
    /// Sets a header, or removes it if `value` is empty.
    pub(crate) fn header(mut self, name: &str, value: &str) -> Self {
        self.headers.retain(|(known, _)| known != name);
        if !value.is_empty() {
            self.headers.push((name.to_owned(), value.to_owned()));
        }
        self
    }

    pub(crate) fn bearer(self, token: &str) -> Self {
        self.header("authorization", &format!("Bearer {token}"))
    }

    pub(crate) fn send(self, body: Option<Value>) -> TestResponse {
        match body {
            Some(body) => {
                let text = serde_json::to_vec(&body).unwrap();
                self.header("content-type", "application/json").send_bytes(text)
            }
            None => self.send_bytes(Vec::new()),
        }
    }

    pub(crate) fn send_bytes(self, body: Vec<u8>) -> TestResponse {
        let mut response = self.open(body);
        let headers = response.headers().clone();
        let body = response.body_mut().with_config().limit(64 << 20).read_to_vec().unwrap();
        TestResponse {
            status: response.status().as_u16(),
            json: serde_json::from_slice(&body).unwrap_or(Value::Null),
            headers,
            body,
        }
    }

    /// Sends the request and returns the response with its body unread.
    pub(crate) fn open(self, body: Vec<u8>) -> http::Response<ureq::Body> {
        self.try_open(body).unwrap()
    }

    /// Like [`Self::open`], but returns connection errors.
    pub(crate) fn try_open(self, body: Vec<u8>) -> Result<http::Response<ureq::Body>, ureq::Error> {
        let url = format!("https://{}{}", self.member.address, self.path);
        let mut request = http::Request::builder().method(self.method.as_str()).uri(url);
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }
        match body.is_empty() {
            true => self.member.agent.run(request.body(()).unwrap()),
            false => self.member.agent.run(request.body(body).unwrap()),
        }
    }
}

#[derive(Debug)]
pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: http::HeaderMap,
    pub(crate) json: Value,
    pub(crate) body: Vec<u8>,
}

impl TestResponse {
    #[track_caller]
    pub(crate) fn expect(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{}", String::from_utf8_lossy(&self.body));
        self
    }

    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    /// Parses the problem document and checks that it is complete and consistent with the headers.
    #[track_caller]
    pub(crate) fn problem(&self) -> Problem {
        let text = String::from_utf8_lossy(&self.body);
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{text}");
        let problem: Problem = serde_json::from_slice(&self.body).unwrap();
        assert_eq!(problem.status, self.status);
        assert_eq!(problem.kind, format!("urn:novacron:problem:{}", problem.code));
        assert_eq!(self.header("x-request-id"), Some(problem.request_id.as_str()));
        assert!(!problem.detail.is_empty() && !problem.title.is_empty());
        problem
    }
}

/// Builds an HTTP client that trusts only the cluster's CA.
pub(crate) fn agent(authority: &ClusterAuthority) -> ureq::Agent {
    let ca = ureq::tls::Certificate::from_der(authority.certificate()).to_owned();
    let tls = ureq::tls::TlsConfig::builder()
        .root_certs(ureq::tls::RootCerts::new_with_certs(&[ca]))
        .unversioned_rustls_crypto_provider(novacron_http::crypto_provider())
        .build();
    ureq::Agent::config_builder()
        .tls_config(tls)
        .http_status_as_error(false)
        .allow_non_standard_methods(true)
        .proxy(None)
        .timeout_global(Some(TIMEOUT))
        .build()
        .new_agent()
}

pub(crate) fn kernel_manifest(content: &[u8]) -> (ImageId, Vec<u8>) {
    let size = ByteCount(content.len() as u64);
    let digest = Digest::of(content);
    let file = ImageFile { role: FileRole::Kernel, digest, size, virtual_size: ByteCount(0) };
    let chunks = vec![ImageChunk { digest, len: u32::try_from(content.len()).unwrap() }];
    let manifest = ImageManifest {
        project: None,
        files: vec![ManifestFile { file, chunks }],
        cmdline: "quiet".to_owned(),
    };
    manifest.to_blob().unwrap()
}

/// Polls until `found` returns a value.
#[track_caller]
pub(crate) fn eventually<T>(mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = found() {
            return value;
        }
        assert!(Instant::now() < deadline, "not within {TIMEOUT:?}");
        thread::sleep(Duration::from_millis(10));
    }
}
