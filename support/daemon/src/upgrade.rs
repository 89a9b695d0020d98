//! Handles the leader's upgrade requests in either daemon, by passing them to `novacron-updater`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_protocol::ObjectId;
use novacron_protocol::host::system::{SYSTEM_REPORT_FILE, SystemReport};
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::wire::upgrade::{
    NodeAction, NodeReport, NodeRequest, UPDATER_SOCKET, UpdatePhase, UpdateStatus, UpdaterRequest,
    UpgradeComponent,
};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;

/// Timeout for a health check, and for an ordinary request to the updater.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for the updater to verify a package and to save the installed one.
const STAGE_TIMEOUT: Duration = Duration::from_secs(900);

/// Returns what the updater has last found out about the operating system. The file is in memory, so this does not block.
pub fn system_report() -> Option<SystemReport> {
    serde_json::from_slice(&std::fs::read(SYSTEM_REPORT_FILE).ok()?).ok()
}

/// Answers [`NodeRequest`]s. Clones share their state.
#[derive(Debug, Clone)]
pub struct UpgradeHandler {
    component: UpgradeComponent,
    version: &'static str,
    process: u64,
    staging: Arc<Mutex<Option<StagingTask>>>,
    /// The latest error of a staging task.
    staging_error: Arc<Mutex<Option<String>>>,
}

#[derive(Debug)]
struct StagingTask {
    upgrade: ObjectId,
    task: JoinHandle<()>,
}

impl UpgradeHandler {
    /// Creates the handler of a daemon that runs `version` of `component`.
    pub fn new(component: UpgradeComponent, version: &'static str) -> Self {
        let (staging, staging_error) = (Arc::default(), Arc::default());
        Self { component, version, process: rand::random(), staging, staging_error }
    }

    /// Carries out `request` and runs the daemon's health `check`. `fetch` returns the content of a
    /// package; it runs in the background, and again after an error.
    pub async fn handle<F>(
        &self,
        request: NodeRequest,
        fetch: impl FnOnce(ImageBoot) -> F,
        check: impl Future<Output = Result<(), String>>,
    ) -> NodeReport
    where
        F: Future<Output = Result<Vec<u8>, String>> + Send + 'static,
    {
        let started = Instant::now();
        let check = timeout(CALL_TIMEOUT, check).await.unwrap_or(Err("timed out".to_owned()));
        let check = check.map(|()| started.elapsed().as_micros().try_into().unwrap_or(u32::MAX));
        let update = match &request.action {
            NodeAction::Stage { package, .. } => {
                let report = NodeRequest { upgrade: request.upgrade, action: NodeAction::Report };
                match call(self.component, report, &[], CALL_TIMEOUT).await {
                    Ok(UpdateStatus { phase: UpdatePhase::NotStarted, .. }) => {
                        Ok(self.stage(request.clone(), || fetch(package.clone())))
                    }
                    other => other,
                }
            }
            _ => call(self.component, request, &[], CALL_TIMEOUT).await,
        };
        NodeReport {
            version: self.version.to_owned(),
            architecture: std::env::consts::ARCH.to_owned(),
            process: self.process,
            check,
            requests: 0,
            errors: 0,
            update,
        }
    }

    /// Starts to download the package and hand it to the updater, unless that is in progress.
    fn stage<F>(&self, request: NodeRequest, fetch: impl FnOnce() -> F) -> UpdateStatus
    where
        F: Future<Output = Result<Vec<u8>, String>> + Send + 'static,
    {
        let (mut staging, upgrade) = (self.staging.lock(), request.upgrade);
        if let Some(previous) = staging.take_if(|it| it.upgrade != upgrade) {
            previous.task.abort();
            *self.staging_error.lock() = None;
        }
        if staging.as_ref().is_none_or(|it| it.task.is_finished()) {
            let (component, error, fetched) =
                (self.component, Arc::clone(&self.staging_error), fetch());
            let task = tokio::spawn(async move {
                let result = match fetched.await {
                    Ok(package) => call(component, request, &package, STAGE_TIMEOUT).await,
                    Err(text) => Err(format!("cannot download the package: {text}")),
                };
                *error.lock() = result.err();
            });
            *staging = Some(StagingTask { upgrade, task });
        }
        let error = self.staging_error.lock().clone();
        let reason = error.unwrap_or_else(|| "downloading and verifying the package".to_owned());
        UpdateStatus { phase: UpdatePhase::NotStarted, reason }
    }
}

async fn call(
    component: UpgradeComponent,
    request: NodeRequest,
    package: &[u8],
    limit: Duration,
) -> Result<UpdateStatus, String> {
    let exchange = async {
        let mut line = serde_json::to_vec(&UpdaterRequest { component, request })?;
        line.push(b'\n');
        let mut stream = UnixStream::connect(UPDATER_SOCKET).await?;
        stream.write_all(&line).await?;
        stream.write_all(package).await?;
        stream.shutdown().await?;
        line.clear();
        stream.read_to_end(&mut line).await?;
        Ok::<_, std::io::Error>(serde_json::from_slice(&line)?)
    };
    match timeout(limit, exchange).await {
        Ok(Ok(response)) => response,
        Ok(Err(error)) => Err(format!("cannot reach novacron-updater; is it installed? ({error})")),
        Err(_) => Err("novacron-updater does not respond".to_owned()),
    }
}
