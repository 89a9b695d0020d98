//! The network service, `novacron-agent network`: the only process with `CAP_NET_ADMIN`.
//!
//! It applies its saved configuration at startup, and then serves the agent on a root-only Unix
//! socket, with one JSON request and response per connection. Networks stay up when it exits.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;

use novacron_atomic_file::Fsync;
use novacron_daemon::{clock, systemd};
use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::config::NetworkConfig;
use super::linux::{LinuxBackend, existing_interfaces, self_test};
use super::reconciler::{NetworkReconciler, REPAIR_INTERVAL, ServiceStatus};
use crate::files;

/// The service's directory within the agent's data directory.
pub const DIR: &str = "network";
/// The file in [`DIR`] that holds the confirmed [`NetworkConfig`] as JSON.
pub const SAVED_CONFIG: &str = "config.json";
pub(super) const SOCKET: &str = "service.sock";
const MESSAGE_BYTES_MAX: u64 = 64 << 20;
/// Time limit for reading a request or writing a response, so that a hung agent cannot hold up a
/// rollback.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(60);

/// A request from the agent. The response is a [`ServiceStatus`], except to a self-test, whose
/// response is its error message, if any.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum ServiceRequest {
    SetDesired(Box<NetworkConfig>),
    BeginTrial,
    Confirm,
    BeginSelfTest,
    EndSelfTest,
}

/// Runs the service until `stop` completes.
///
/// # Errors
/// If another instance is running, or the directory, socket or saved configuration is unusable.
pub async fn run(data_dir: &Path, stop: impl Future<Output = ()>) -> io::Result<()> {
    let dir = data_dir.join(DIR);
    files::make_dir(&dir)?;
    let lock = File::open(&dir)?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| io::Error::other("the network service is already running"))?;
    let path = dir.join(SAVED_CONFIG);
    let mut saved = load(&path)?;
    files::remove(&dir.join(SOCKET))?;
    let listener = UnixListener::bind(dir.join(SOCKET))?;
    fs::set_permissions(dir.join(SOCKET), fs::Permissions::from_mode(0o600))?;
    let backend = LinuxBackend::new(&dir);
    let mut reconciler = NetworkReconciler::start(clock::since_boot(), backend, saved.clone());
    tracing::info!(networks = saved.networks.len(), "network service started");
    systemd::ready("running");
    let (mut stop, mut logged) = (std::pin::pin!(stop), ServiceStatus::default());
    loop {
        reconciler.handle_timeout(clock::since_boot());
        let status = reconciler.status(clock::since_boot());
        for (network, error) in &status.errors {
            if logged.errors.get(network) != Some(error) {
                tracing::warn!(%network, %error, "cannot set up network");
            }
        }
        let rejection =
            |it: &ServiceStatus| Some(it.interfaces.as_ref()?.rejected.as_ref()?.1.clone());
        if let Some(error) = rejection(&status).filter(|it| Some(it) != rejection(&logged).as_ref())
        {
            tracing::warn!(%error, "cannot change the host's interfaces");
        }
        logged = status;
        systemd::alive();
        // A trial can last almost as long as the watchdog waits.
        let wait =
            reconciler.poll_timeout().saturating_sub(clock::since_boot()).min(REPAIR_INTERVAL);
        let (mut stream, _) = tokio::select! {
            () = &mut stop => break,
            () = sleep(wait) => continue,
            Ok(accepted) = listener.accept() => accepted,
        };
        match within(TRANSFER_TIMEOUT, receive(&mut stream)).await {
            Ok(ServiceRequest::SetDesired(config)) => reconciler.set_desired(*config),
            Ok(ServiceRequest::BeginTrial) => reconciler.begin_trial(clock::since_boot),
            Ok(ServiceRequest::Confirm) => reconciler.confirm(),
            Ok(request @ (ServiceRequest::BeginSelfTest | ServiceRequest::EndSelfTest)) => {
                let result = match request {
                    ServiceRequest::BeginSelfTest => self_test::begin(&dir),
                    _ => self_test::end(),
                };
                let error = result.err().map(|error| error.to_string());
                let _ = within(TRANSFER_TIMEOUT, send(&mut stream, &error)).await;
                continue;
            }
            Err(error) => {
                tracing::warn!(%error, "cannot read the agent's request");
                continue;
            }
        }
        let config = reconciler.confirmed_config();
        if config != saved {
            // A full disk must not stop the service. The next request tries again.
            match novacron_atomic_file::replace(&path, &serde_json::to_vec(&config)?, Fsync::Yes) {
                Ok(()) => saved = config,
                Err(error) => tracing::error!(%error, "cannot save the network configuration"),
            }
        }
        let status = reconciler.status(clock::since_boot());
        // The agent repeats a request that gets no response.
        let _ = within(TRANSFER_TIMEOUT, send(&mut stream, &status)).await;
    }
    reconciler.abort_trial(clock::since_boot());
    Ok(())
}

/// Sends `request` to the service at `socket`.
pub(super) async fn call(socket: &Path, request: &ServiceRequest) -> io::Result<ServiceStatus> {
    exchange(socket, request).await
}

/// Has the service of `data_dir` set up a test network, and runs `test` with the name of its bridge.
/// Blocks. Returns `None` if the service has never run.
pub(crate) fn with_test_network(
    data_dir: &Path,
    test: impl FnOnce(&str) -> io::Result<()>,
) -> Option<io::Result<()>> {
    let socket = data_dir.join(DIR).join(SOCKET);
    let request = |request| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let error: Option<String> = runtime.block_on(exchange(&socket, &request))?;
        error.map_or(Ok(()), |error| Err(io::Error::other(error)))
    };
    socket.exists().then(|| {
        let tested = request(ServiceRequest::BeginSelfTest).and_then(|()| test(self_test::BRIDGE));
        tested.and(request(ServiceRequest::EndSelfTest))
    })
}

async fn exchange<T: DeserializeOwned>(socket: &Path, request: &ServiceRequest) -> io::Result<T> {
    within(CALL_TIMEOUT, async {
        let mut stream = UnixStream::connect(socket).await?;
        send(&mut stream, request).await?;
        receive(&mut stream).await
    })
    .await
}

fn load(path: &Path) -> io::Result<NetworkConfig> {
    let Some(bytes) = files::optional(fs::read(path))? else {
        // The host may reach the control plane only through the interfaces that it has. Saving them at
        // once keeps those of an interrupted trial from being taken for confirmed ones in this way.
        let interfaces = Some(existing_interfaces()).filter(|it| !it.is_empty());
        let config = NetworkConfig { interfaces, ..NetworkConfig::default() };
        if let Err(error) =
            novacron_atomic_file::replace(path, &serde_json::to_vec(&config)?, Fsync::Yes)
        {
            tracing::error!(%error, "cannot save the network configuration");
        }
        return Ok(config);
    };
    // Starting with an empty configuration would remove the networks of running VMs.
    serde_json::from_slice(&bytes).map_err(|error| {
        let path = path.display();
        io::Error::other(format!("cannot read {path}: {error}; delete it to rebuild the networks"))
    })
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await?
}

async fn send(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?).await?;
    stream.shutdown().await
}

async fn receive<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
