//! Test fixture: member processes on loopback ports, and clients that write to them.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, RwLock};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use novacron_archive::{BackupKey, BackupWriter};
use novacron_client::{ApiRequest, BearerToken, Certificate, Client, ClientError};
use novacron_protocol::storage::image::{
    FileRole, ImageChunk, ImageFile, ImageManifest, ManifestFile,
};
use novacron_protocol::{ByteCount, Digest};
use novacron_transport::ClusterAuthority;
use serde_json::{Value, json};
use uuid::Uuid;

/// Timeout for any single wait in a test.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
/// Members of a test cluster must be numbered below this limit. Each number reserves two ports.
const MEMBERS_MAX: u16 = 16;

/// A cluster of member processes, killed on drop.
pub(crate) struct MemberFleet {
    dir: tempfile::TempDir,
    ports: Ports,
    members: BTreeMap<u8, MemberProcess>,
    pub(crate) client: RetryingClient,
}

struct MemberProcess {
    config: PathBuf,
    data: PathBuf,
    log: PathBuf,
    child: Option<Child>,
}

impl MemberFleet {
    /// Starts a single-member cluster.
    pub(crate) fn begin() -> Self {
        let ports = Ports::free();
        let dir = tempfile::tempdir().unwrap();
        let mut members = BTreeMap::from([(1, MemberProcess::prepare(&dir, ports, 1))]);
        let output = members[&1].run(&["init", "--cluster-name", "lab"]);
        let stdout = String::from_utf8(output.stdout).unwrap();
        let token = stdout.lines().find_map(|line| line.strip_prefix("admin ")).unwrap().trim();
        let authority = ClusterAuthority::load(&members[&1].data).unwrap();
        let client = RetryingClient::new(&authority, token);
        members.get_mut(&1).unwrap().start();
        let fleet = Self { dir, ports, members, client };
        fleet.client.add(fleet.api(1));
        fleet
    }

    /// Starts three members that share `secret` and form a cluster by themselves.
    pub(crate) fn form(secret: &str) -> Self {
        let (ports, dir) = (Ports::free(), tempfile::tempdir().unwrap());
        let address = |number| ports.quic(number + 3).to_string();
        let start = |number| {
            let mut member = MemberProcess::prepare(&dir, ports, number);
            let secret_file = member.config.with_extension("secret");
            fs::write(&secret_file, secret).unwrap();
            let section = format!(
                "[bootstrap]\nmembers = {:?}\nsecret_file = {secret_file:?}\nlisten = {:?}\n\
                 cluster_name = 'lab'\ncreate_until_unix_s = {}\n",
                [1, 2, 3].map(address),
                address(number),
                i64::MAX
            );
            let text = fs::read_to_string(&member.config).unwrap();
            fs::write(&member.config, text + &section).unwrap();
            member.start();
            (number, member)
        };
        let members = BTreeMap::from([1, 2, 3].map(start));
        let token = eventually("the admin's context", || {
            let context = String::from_utf8(members[&1].run(&["admin-context"]).stdout).unwrap();
            let token = context.lines().find_map(|line| line.strip_prefix("token = "))?;
            Some(token.trim_matches('"').to_owned())
        });
        let authority = ClusterAuthority::load(&members[&1].data).unwrap();
        let fleet = Self { dir, ports, members, client: RetryingClient::new(&authority, &token) };
        fleet.client.add(fleet.api(1));
        fleet
    }

    pub(crate) fn set_bootstrap_secret(&self, number: u8, secret: &str) {
        fs::write(self.members[&number].config.with_extension("secret"), secret).unwrap();
    }

    /// Deletes the data directory of a stopped member.
    pub(crate) fn erase(&self, number: u8) {
        fs::remove_dir_all(&self.members[&number].data).unwrap();
    }

    /// Joins member `number`, optionally replacing another, and waits until it is a voter.
    pub(crate) fn add(&mut self, number: u8, replaces: Option<u8>) {
        let old = replaces.map(|old| self.id_of(old).unwrap());
        let request = json!({ "role": "member", "replaces": old });
        // The API returns a join token's secret only once. If that response is lost, create another
        // token.
        let (_, token) = eventually("a join token", || {
            self.client.try_call("POST", "/tokens", Some(&request), TIMEOUT).ok()
        });
        let mut member = MemberProcess::prepare(&self.dir, self.ports, number);
        let joined = member.run(&["join", token["text"].as_str().unwrap()]);
        assert!(joined.status.success(), "{}", String::from_utf8_lossy(&joined.stderr));
        member.start();
        self.members.insert(number, member);
        eventually(&format!("m{number} to vote"), || {
            let role = self.members_seen().into_iter().find(|one| one["name"] == name(number))?;
            (role["role"] == "voter").then_some(())
        });
        self.client.add(self.api(number));
        if let Some(old) = replaces {
            self.wait_until_gone(old);
        }
    }

    pub(crate) fn remove(&mut self, number: u8) {
        let id = self.id_of(number).unwrap();
        self.client.call("DELETE", &format!("/members/{id}"), None);
        self.wait_until_gone(number);
    }

    /// Waits until a removed member exits with the "removed" status.
    fn wait_until_gone(&mut self, number: u8) {
        eventually(&format!("m{number} to be out"), || self.id_of(number).is_none().then_some(()));
        let status = self.wait_for_exit(number);
        self.client.remove(self.api(number));
        assert_eq!(status.code(), Some(77), "{}", self.log_of(number));
    }

    /// Takes a backup from a member, and returns the paths of the backup and its key.
    pub(crate) fn back_up(&self, number: u8) -> (PathBuf, PathBuf) {
        const SECRET: &str = "a key of at least thirty-two characters";
        let (backup, key) = (self.dir.path().join("backup"), self.dir.path().join("backup.key"));
        fs::write(&key, SECRET).unwrap();
        let member = self.client.member(self.api(number));
        let mut response = eventually("a backup to start", || {
            member.open(&ApiRequest::post_empty("/cluster/backup")).ok()
        });
        let secret = BackupKey::from_file_content(SECRET).unwrap();
        let mut writer = BackupWriter::new(File::create(&backup).unwrap(), &secret).unwrap();
        std::io::copy(&mut response.reader, &mut writer).unwrap();
        writer.finish().unwrap();
        (backup, key)
    }

    /// Creates member `number` from a control-plane backup and starts it.
    pub(crate) fn restore(&mut self, number: u8, backup: &Path, key: &Path) {
        let mut member = MemberProcess::prepare(&self.dir, self.ports, number);
        let [backup, key] = [backup, key].map(|path| path.to_str().unwrap());
        let restored = member.run(&["restore", "--key-file", key, backup]);
        assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        member.start();
        self.members.insert(number, member);
        self.client.only(self.api(number));
    }

    /// Returns the path of a blob in a member's store.
    pub(crate) fn blob(&self, number: u8, digest: Digest) -> PathBuf {
        let name = digest.to_string();
        self.members[&number].data.join("blobs").join(&name[..2]).join(name)
    }

    pub(crate) fn raft_log(&self, number: u8) -> PathBuf {
        self.members[&number].data.join("log")
    }

    pub(crate) fn delete_audit_archive(&self, number: u8) {
        fs::remove_dir_all(self.members[&number].data.join("audit")).unwrap();
    }

    pub(crate) fn wait_for_exit(&mut self, number: u8) -> ExitStatus {
        let child = self.members.get_mut(&number).unwrap().child.as_mut().unwrap();
        eventually(&format!("m{number} to end"), || child.try_wait().unwrap())
    }

    pub(crate) fn kill(&mut self, number: u8) {
        let mut child = self.members.get_mut(&number).unwrap().child.take().unwrap();
        child.kill().unwrap();
        child.wait().unwrap();
    }

    pub(crate) fn start(&mut self, number: u8) {
        self.members.get_mut(&number).unwrap().start();
    }

    /// Runs `novacron-controlplane` with `arguments`, using the configuration of member `number`.
    pub(crate) fn run(&self, number: u8, arguments: &[&str]) -> Output {
        self.members[&number].run(arguments)
    }

    /// Returns a client that sends `token` to member `number`.
    pub(crate) fn client_with(&self, number: u8, token: &str) -> RetryingClient {
        let authority = ClusterAuthority::load(&self.members[&number].data).unwrap();
        let client = RetryingClient::new(&authority, token);
        client.add(self.api(number));
        client
    }

    pub(crate) fn log_of(&self, number: u8) -> String {
        fs::read_to_string(&self.members[&number].log).unwrap()
    }

    /// Lists the cluster's members. Uses `consistency=stale`, so the request needs no leader.
    pub(crate) fn members_seen(&self) -> Vec<Value> {
        let list = self.client.call("GET", "/members?consistency=stale", None);
        list["items"].as_array().unwrap().clone()
    }

    pub(crate) fn id_of(&self, number: u8) -> Option<u64> {
        let members = self.client.call("GET", "/members", None);
        let members = members["items"].as_array().unwrap();
        members.iter().find(|member| member["name"] == name(number))?["id"].as_u64()
    }

    pub(crate) fn api(&self, number: u8) -> SocketAddr {
        self.ports.api(number)
    }
}

impl MemberProcess {
    fn prepare(dir: &tempfile::TempDir, ports: Ports, number: u8) -> Self {
        let path = |label: &str| dir.path().join(format!("{}{label}", name(number)));
        let (config, data, log) = (path(".toml"), path(""), path(".log"));
        let (quic, api, data_dir) = (ports.quic(number), ports.api(number), data.display());
        let text = format!(
            "name = \"{}\"\ndata_dir = \"{data_dir}\"\nlisten = \"{quic}\"\napi_listen = \"{api}\"\n",
            name(number)
        );
        // Odd members advertise a DNS name, so that every test covers both kinds of address.
        let host = if number % 2 == 1 { "localhost" } else { "127.0.0.1" };
        let text = format!("{text}advertise = \"{host}:{}\"\n", quic.port());
        // A longer election timeout avoids spurious elections on a loaded machine.
        fs::write(&config, text + "[raft]\ntick_ms = 50\nelection_ticks = 60\n").unwrap();
        Self { config, data, log, child: None }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_novacron-controlplane"));
        let ours = std::env::vars_os().map(|(key, _)| key);
        for key in ours.filter(|key| key.to_string_lossy().starts_with("NOVACRON_")) {
            command.env_remove(key);
        }
        command.arg(arguments[0]).arg("--config").arg(&self.config).args(&arguments[1..]);
        command
    }

    fn run(&self, arguments: &[&str]) -> Output {
        self.command(arguments).stdin(Stdio::null()).output().unwrap()
    }

    fn start(&mut self) {
        let log = File::options().create(true).append(true).open(&self.log).unwrap();
        let mut command = self.command(&["run"]);
        command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log);
        self.child = Some(command.spawn().unwrap());
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(crate) fn name(number: u8) -> String {
    format!("m{number}")
}

/// A range of loopback ports for one test cluster, chosen in advance because members need their
/// addresses before they start.
#[derive(Debug, Clone, Copy)]
struct Ports {
    first: u16,
}

impl Ports {
    /// Finds a range of free ports below the kernel's ephemeral port range.
    fn free() -> Self {
        // A shared counter gives each concurrent test its own port range. Probing alone is not
        // enough, because a port that another test has chosen looks free until it is bound.
        static NEXT: LazyLock<AtomicU16> =
            LazyLock::new(|| AtomicU16::new(rand::random_range(10_000..30_000)));
        let is_free = |port| {
            let address = (Ipv4Addr::LOCALHOST, port);
            TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
        };
        loop {
            let first = NEXT.fetch_add(2 * MEMBERS_MAX, Ordering::Relaxed);
            if (first..first + 2 * MEMBERS_MAX).all(is_free) {
                return Self { first };
            }
        }
    }

    fn quic(self, number: u8) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first + u16::from(number)).into()
    }

    fn api(self, number: u8) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.first + MEMBERS_MAX + u16::from(number)).into()
    }
}

/// An admin client that retries on other members with the same idempotency key.
#[derive(Clone)]
pub(crate) struct RetryingClient {
    client: Arc<Client>,
    endpoints: Arc<RwLock<Vec<SocketAddr>>>,
    /// Number of times that this client has retried an API request.
    pub(crate) retries: Arc<AtomicU64>,
}

impl RetryingClient {
    fn new(authority: &ClusterAuthority, token: &str) -> Self {
        let ca = Certificate::from_der(authority.certificate()).to_owned();
        let client = Client::new(Vec::new(), vec![ca], BearerToken::parse(token).unwrap());
        let client = Arc::new(client.with_retry_timeout(Duration::ZERO));
        Self { client, endpoints: Arc::default(), retries: Arc::default() }
    }

    fn member(&self, endpoint: SocketAddr) -> Client {
        self.client.only(&format!("https://{endpoint}").parse().unwrap())
    }

    fn add(&self, endpoint: SocketAddr) {
        self.endpoints.write().unwrap().push(endpoint);
    }

    pub(crate) fn remove(&self, endpoint: SocketAddr) {
        self.endpoints.write().unwrap().retain(|known| *known != endpoint);
    }

    pub(crate) fn only(&self, endpoint: SocketAddr) {
        *self.endpoints.write().unwrap() = vec![endpoint];
    }

    /// Imports an image into a single-member cluster and returns its blob digests.
    pub(crate) fn import(&self, name: &str) -> [Digest; 2] {
        let kernel = name.repeat(100).into_bytes();
        let (digest, size) = (Digest::of(&kernel), ByteCount(kernel.len() as u64));
        let file =
            ImageFile { role: FileRole::Kernel, digest, size, virtual_size: ByteCount::ZERO };
        let chunks = vec![ImageChunk { digest, len: u32::try_from(kernel.len()).unwrap() }];
        let files = vec![ManifestFile { file, chunks }];
        let (image, manifest) =
            ImageManifest { project: None, files, cmdline: String::new() }.to_blob().unwrap();
        self.upload(&kernel);
        self.upload(&manifest);
        self.call("POST", "/images", Some(&json!({ "name": name, "spec": { "manifest": image } })));
        [digest, image.0]
    }

    fn upload(&self, content: &[u8]) {
        let endpoint = self.endpoints.read().unwrap()[0];
        let frames = zstd::encode_all(content, 1).unwrap();
        self.member(endpoint).put_blob(Digest::of(content), frames).unwrap();
    }

    /// Sends a request and returns the response body. Panics on failure.
    #[track_caller]
    pub(crate) fn call(&self, method: &str, path: &str, body: Option<&Value>) -> Value {
        match self.try_call(method, path, body, TIMEOUT) {
            Ok((_, value)) => value,
            Err(reason) => panic!("{method} {path}: {reason}"),
        }
    }

    /// Sends a request, retrying until `timeout`. Returns the response's log index and body.
    pub(crate) fn try_call(
        &self,
        method: &str,
        path: &str,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<(u64, Value), String> {
        let (key, started_at) = (Uuid::new_v4().to_string(), Instant::now());
        for attempt in 0.. {
            let endpoints = self.endpoints.read().unwrap().clone();
            let endpoint = endpoints[attempt % endpoints.len()];
            let reason = match self.once(endpoint, method, path, body, &key) {
                Ok((status, index, value)) if status < 300 => return Ok((index, value)),
                Ok((503, _, value)) => value.to_string(),
                Ok((_, _, problem)) => return Err(problem.to_string()),
                Err(error) => format!("{endpoint}: {error}"),
            };
            if started_at.elapsed() > timeout {
                return Err(reason);
            }
            self.retries.fetch_add(1, Ordering::Relaxed);
            thread::sleep(Duration::from_millis(10));
        }
        unreachable!("the loop only ends by returning")
    }

    /// Sends a request to one member, without retries. Returns the status, log index and body.
    pub(crate) fn once(
        &self,
        endpoint: SocketAddr,
        method: &str,
        path: &str,
        body: Option<&Value>,
        key: &str,
    ) -> Result<(u16, u64, Value), ClientError> {
        let mut request = ApiRequest::new(method.parse().unwrap(), path);
        if method != "GET" {
            request = request.with_key(key);
        }
        if let Some(body) = body {
            request = request.json(body);
        }
        match self.member(endpoint).execute(&request.extend_timeout(TIMEOUT)) {
            Ok(response) => {
                let value = serde_json::from_slice(&response.body).unwrap_or(Value::Null);
                Ok((response.status, response.index.map_or(0, |index| index.0), value))
            }
            Err(ClientError::Rejected(problem)) => Ok((problem.status, 0, json!(problem))),
            Err(error) => Err(error),
        }
    }
}

/// Background clients that issue numbered writes until dropped.
pub(crate) struct WriteLoad {
    is_on: Arc<AtomicBool>,
    writers: Vec<JoinHandle<Vec<AckedWrite>>>,
}

/// A test client's API write that the cluster acknowledged.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AckedWrite {
    pub(crate) number: u64,
    /// The Raft log index that the server had applied when it answered this write. The write's own
    /// log entry is at or before this index.
    pub(crate) index: u64,
    /// Exclusive lower bound of this write's Raft log index: the index returned for the client's
    /// previous write, or 0 for its first write.
    pub(crate) after: u64,
    pub(crate) at: Instant,
}

/// Number of client threads, enough to sustain the write rate while some wait for a new leader.
const WRITERS: u64 = 4;
/// The test generates Raft writes by repeatedly changing one setting: the time after which an
/// unreachable member is removed. Write number `n` sets it to `FIRST_SPAN_S + n` seconds. That time
/// is so long that no member is ever removed.
const FIRST_SPAN_S: u64 = 10_000_000;

impl WriteLoad {
    /// Starts about `per_second` writes per second.
    pub(crate) fn start(client: &RetryingClient, per_second: u64) -> Self {
        let (is_on, next) = (Arc::new(AtomicBool::new(true)), Arc::new(AtomicU64::new(0)));
        let pause = Duration::from_micros(1_000_000 * WRITERS / per_second);
        let writers = (0..WRITERS).map(|_| {
            let (client, is_on, next) = (client.clone(), Arc::clone(&is_on), Arc::clone(&next));
            thread::spawn(move || {
                let (mut written, mut due) = (Vec::new(), Instant::now());
                while is_on.load(Ordering::Relaxed) {
                    let after = written.last().map_or(0, |last: &AckedWrite| last.index);
                    written.push(write(&client, next.fetch_add(1, Ordering::Relaxed), after));
                    due = (due + pause).max(Instant::now() - pause);
                    thread::sleep(due.saturating_duration_since(Instant::now()));
                }
                written
            })
        });
        let writers = writers.collect();
        Self { is_on, writers }
    }

    /// Stops the client threads and returns their writes, in the order in which the cluster
    /// acknowledged them.
    pub(crate) fn stop(mut self) -> Vec<AckedWrite> {
        self.is_on.store(false, Ordering::Relaxed);
        let writers = std::mem::take(&mut self.writers);
        let mut all: Vec<AckedWrite> =
            writers.into_iter().flat_map(|writer| writer.join().unwrap()).collect();
        all.sort_by_key(|write| write.at);
        all
    }
}

impl Drop for WriteLoad {
    fn drop(&mut self) {
        self.is_on.store(false, Ordering::Relaxed);
    }
}

/// Sends test write `number`, which sets the timeout for removing dead members. Each write sets a
/// different value, so that it can be found in the event log.
fn write(client: &RetryingClient, number: u64, after: u64) -> AckedWrite {
    let policy = json!({ "remove_dead_after_ms": (FIRST_SPAN_S + number) * 1000 });
    let put = client.try_call("PUT", "/cluster/autopilot", Some(&policy), TIMEOUT);
    let (index, _) = put.unwrap_or_else(|reason| panic!("write {number} failed: {reason}"));
    AckedWrite { number, index, after, at: Instant::now() }
}

/// Reads the cluster's event log and counts how often each numbered test write was applied.
///
/// Old events expire, so the counts cover only the writes after a certain Raft log index. That
/// index is the second return value.
pub(crate) fn writes_done(client: &RetryingClient) -> (BTreeMap<u64, u32>, u64) {
    let (mut done, mut first, mut after) = (BTreeMap::new(), None, 0);
    loop {
        let path = format!("/events?after={after}&limit=1000");
        let page = match client.try_call("GET", &path, None, TIMEOUT) {
            Ok((_, page)) => page,
            // The oldest events have expired; resume at the first retained one.
            Err(problem) => {
                let problem: Value = serde_json::from_str(&problem).unwrap();
                after = problem["resume_after"].as_u64().unwrap();
                continue;
            }
        };
        first.get_or_insert(after);
        for event in page["items"].as_array().unwrap() {
            let message = event["message"].as_str().unwrap();
            let span = message.strip_prefix("autopilot removes members that are unreachable for ");
            if let Some(span) = span.and_then(|rest| rest.split(' ').next()?.parse::<u64>().ok()) {
                *done.entry(span - FIRST_SPAN_S).or_default() += 1;
            }
        }
        if page["more"] != true {
            return (done, first.unwrap());
        }
        after = page["resume_after"].as_u64().unwrap();
    }
}

/// Polls until `found` returns a value.
#[track_caller]
pub(crate) fn eventually<T>(label: &str, mut found: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = found() {
            return value;
        }
        assert!(Instant::now() < deadline, "waited {TIMEOUT:?} for {label}");
        thread::sleep(Duration::from_millis(20));
    }
}
