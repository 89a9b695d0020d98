//! The state machine of one package's update. Each phase is on disk before its work begins, so the
//! updater continues after a crash or a power cut.

use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::{Context as _, bail, ensure};
use novacron_atomic_file::{Fsync, replace};
use novacron_protocol::ObjectId;
use novacron_protocol::wire::upgrade::{
    NodeAction, NodeRequest, PackageInfo, RELEASE_KEYS_DIR, UpdatePhase as Phase, UpdateStatus,
    UpgradeComponent,
};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::dpkg::Dpkg;

const STATE_DIR: &str = "/var/lib/novacron/updater";
const RECORD: &str = "update.json";
const NEW: &str = "new.deb";
const PREVIOUS: &str = "previous.deb";
/// An unconfirmed package is rolled back once systemd has restarted its daemon this often.
const CRASHES_MAX: u32 = 2;
/// Delay before a failed rollback is tried again.
pub(crate) const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Interval at which the updaters look for work.
pub(crate) const TICK: Duration = Duration::from_millis(250);

/// Loads the record in the state directory `name`, or the default. Also returns the record's path.
pub(crate) fn open_record<T: DeserializeOwned + Default>(
    dpkg: &Dpkg,
    name: &str,
) -> anyhow::Result<(PathBuf, T)> {
    let dir = dpkg.path(STATE_DIR).join(name);
    fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
    novacron_atomic_file::sync_parent(&dir)?;
    let path = dir.join(RECORD);
    let record = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        read => read.and_then(|bytes| Ok(serde_json::from_slice(&bytes)?)),
    };
    let record = record.with_context(|| format!("cannot read {}", path.display()))?;
    Ok((path, record))
}

/// The persistent state of the latest update.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct UpdateRecord {
    upgrade: Option<ObjectId>,
    status: UpdateStatus,
    /// Seconds without a request after which an unconfirmed package is rolled back.
    timeout_s: u32,
    /// The versions of the previous and the new package.
    versions: Vec<String>,
    /// The kernel's boot id when a reboot was requested.
    boot_id: String,
}

#[derive(Debug)]
struct UpdateState {
    record: UpdateRecord,
    /// When the leader last asked for the installation, or this process started.
    contacted_at: Instant,
    /// When a failed rollback is tried again.
    retry_at: Instant,
}

/// Updates one package.
#[derive(Debug)]
pub(crate) struct PackageUpdater<'a> {
    dpkg: &'a Dpkg,
    component: UpgradeComponent,
    dir: PathBuf,
    state: Mutex<UpdateState>,
    /// Held while the package files are written or installed.
    files: Mutex<()>,
}

impl<'a> PackageUpdater<'a> {
    /// Loads the latest update. An installation that was interrupted is rolled back.
    pub(crate) fn open(dpkg: &'a Dpkg, component: UpgradeComponent) -> anyhow::Result<Self> {
        let (path, record) = open_record::<UpdateRecord>(dpkg, &component.to_string())?;
        let (dir, now) = (path.with_file_name(""), Instant::now());
        let state =
            Mutex::new(UpdateState { record: record.clone(), contacted_at: now, retry_at: now });
        let this = Self { dpkg, component, dir, state, files: Mutex::new(()) };
        let mut state = this.state.lock();
        match record.status.phase {
            Phase::Installing => {
                this.enter(&mut state, Phase::RollingBack, "the installation was interrupted")?;
            }
            Phase::Rebooting if record.boot_id != dpkg.boot_id()? => {
                this.enter(&mut state, Phase::Rebooted, "")?;
            }
            _ => {}
        }
        drop(state);
        Ok(this)
    }

    /// Handles a request, and returns the status of its upgrade. Only staging takes long.
    pub(crate) fn handle(
        &self,
        request: &NodeRequest,
        package: &[u8],
    ) -> anyhow::Result<UpdateStatus> {
        if let NodeAction::Stage { signature, .. } = &request.action {
            self.stage(request.upgrade, package, signature)?;
        }
        let state = &mut self.state.lock();
        let is_current = state.record.upgrade == Some(request.upgrade);
        match (&request.action, is_current.then_some(state.record.status.phase)) {
            (NodeAction::Install { timeout_s }, Some(Phase::Staged)) => {
                (state.record.timeout_s, state.contacted_at) = (*timeout_s, Instant::now());
                self.enter(state, Phase::Installing, "")?;
            }
            (NodeAction::Install { .. }, Some(_)) => state.contacted_at = Instant::now(),
            (NodeAction::Confirm, Some(Phase::Unconfirmed)) => {
                self.enter(state, Phase::Confirmed, "")?;
            }
            (NodeAction::RollBack, Some(Phase::Staged)) => {
                self.enter(state, Phase::RolledBack, "")?;
            }
            (
                NodeAction::RollBack,
                Some(Phase::Installing | Phase::Unconfirmed | Phase::Confirmed),
            ) => self.enter(state, Phase::RollingBack, "")?,
            (NodeAction::Reboot, None) => {
                state.ensure_idle()?;
                let (upgrade, boot_id) = (Some(request.upgrade), self.dpkg.boot_id()?);
                let status = UpdateStatus { phase: Phase::Rebooting, reason: String::new() };
                self.save(state, UpdateRecord { upgrade, status, boot_id, ..Default::default() })?;
                self.dpkg.systemctl(&["--no-block", "reboot"])?;
            }
            (_, None) => return Ok(UpdateStatus::default()),
            _ => {}
        }
        Ok(state.record.status.clone())
    }

    /// Runs dpkg if the current phase needs it.
    pub(crate) fn work(&self) {
        if let Err(error) = self.try_work() {
            eprintln!("{}: {error:#}", self.component);
            std::thread::sleep(RETRY_DELAY);
        }
    }

    fn try_work(&self) -> anyhow::Result<()> {
        let Some(_files) = self.files.try_lock() else { return Ok(()) };
        let mut state = self.state.lock();
        let UpdateRecord { status: UpdateStatus { phase, reason }, versions, .. } =
            state.record.clone();
        let name = self.component.to_string();
        let file = match phase {
            Phase::Unconfirmed => {
                let Some(cause) = self.failure(&state) else { return Ok(()) };
                let reason = format!("it rolled back by itself, because {cause}");
                return self.enter(&mut state, Phase::RollingBack, &reason);
            }
            Phase::Installing => NEW,
            Phase::RollingBack if Instant::now() >= state.retry_at => PREVIOUS,
            _ => return Ok(()),
        };
        if let Some(other) = self.dpkg.version(&name).ok().filter(|it| !versions.contains(it)) {
            let reason = format!("version {other} was installed by other means, and stays");
            return self.enter(&mut state, Phase::RolledBack, &reason);
        }
        drop(state);
        // systemd refuses to start a service that has crashed too often.
        let _ = self.dpkg.systemctl(&["reset-failed", &name]);
        let installed = self.dpkg.install(&self.dir.join(file));
        let state = &mut self.state.lock();
        match (installed, phase) {
            // A rollback was requested during the installation.
            _ if state.record.status.phase != phase => Ok(()),
            (Ok(()), Phase::Installing) => self.enter(state, Phase::Unconfirmed, ""),
            (Ok(()), _) => self.enter(state, Phase::RolledBack, &reason),
            (Err(error), Phase::Installing) => {
                self.enter(state, Phase::RollingBack, &format!("dpkg failed: {error:#}"))
            }
            (Err(error), _) => {
                state.record.status.reason = format!("cannot roll back: {error:#}");
                state.retry_at = Instant::now() + RETRY_DELAY;
                eprintln!("{}: {}", self.component, state.record.status.reason);
                Ok(())
            }
        }
    }

    /// Returns the reason why an unconfirmed package must go, if there is one.
    fn failure(&self, state: &UpdateState) -> Option<&'static str> {
        if state.contacted_at.elapsed() >= Duration::from_secs(state.record.timeout_s.into()) {
            return Some("the leader did not reach it");
        }
        let unit = self.component.to_string();
        let restarts = self.dpkg.systemctl(&["show", "--value", "--property=NRestarts", &unit]);
        let restarts: u32 = restarts.ok()?.trim().parse().ok()?;
        (restarts >= CRASHES_MAX).then_some("its daemon keeps crashing")
    }

    fn stage(&self, upgrade: ObjectId, package: &[u8], signature: &str) -> anyhow::Result<()> {
        let _files = self.files.lock();
        let mut state = self.state.lock();
        if state.record.upgrade == Some(upgrade) {
            return Ok(());
        }
        state.ensure_idle()?;
        // The files of the previous upgrade are about to change, so it can no longer roll back.
        self.save(&mut state, UpdateRecord::default())?;
        drop(state);
        let (phase, reason, versions) = match self.verify_and_store(package, signature) {
            Ok(versions) => (Phase::Staged, String::new(), versions),
            Err(error) => (Phase::Refused, format!("{error:#}"), Vec::new()),
        };
        let (upgrade, status) = (Some(upgrade), UpdateStatus { phase, reason });
        let record = UpdateRecord { upgrade, status, versions, ..UpdateRecord::default() };
        self.save(&mut self.state.lock(), record)
    }

    /// Returns the versions of the installed package and of `package`, as dpkg writes them.
    fn verify_and_store(&self, package: &[u8], signature: &str) -> anyhow::Result<Vec<String>> {
        let entries = fs::read_dir(self.dpkg.path(RELEASE_KEYS_DIR)).into_iter().flatten();
        let paths = entries.flatten().map(|entry| entry.path());
        let paths = paths.filter(|path| path.extension().is_some_and(|it| it == "pub"));
        let keys: Vec<String> = paths.filter_map(|path| fs::read_to_string(path).ok()).collect();
        ensure!(!keys.is_empty(), "there is no release key in {RELEASE_KEYS_DIR}");
        let (info, name) = (PackageInfo::verify(package, signature, &keys)?, self.component);
        ensure!(info.component == name, "the package is {}, not {name}", info.component);
        let name = name.to_string();
        let installed = self.dpkg.version(&name)?;
        info.check_replaces(&installed, &self.dpkg.architecture()?)?;
        let saved = self.dpkg.repack(&name, &self.dir.join(PREVIOUS));
        saved.context("cannot save the installed package for a rollback")?;
        replace(&self.dir.join(NEW), package, Fsync::Yes).context("cannot save the package")?;
        Ok(vec![installed, info.version.to_string().replacen('-', "~", 1)])
    }

    fn enter(&self, state: &mut UpdateState, phase: Phase, reason: &str) -> anyhow::Result<()> {
        let status = UpdateStatus { phase, reason: reason.to_owned() };
        self.save(state, UpdateRecord { status, ..state.record.clone() })
    }

    fn save(&self, state: &mut UpdateState, record: UpdateRecord) -> anyhow::Result<()> {
        let saved = replace(&self.dir.join(RECORD), &serde_json::to_vec(&record)?, Fsync::Yes);
        // A full disk must not keep a broken package installed.
        if record.status.phase != Phase::RollingBack {
            saved.context("novacron-updater cannot save its state")?;
        }
        eprintln!("{}: {:?} {}", self.component, record.status.phase, record.status.reason);
        state.record = record;
        Ok(())
    }
}

impl UpdateState {
    fn ensure_idle(&self) -> anyhow::Result<()> {
        match self.record.status.phase {
            Phase::Installing | Phase::Unconfirmed | Phase::RollingBack => {
                bail!("an earlier upgrade is still in progress on this machine")
            }
            _ => Ok(()),
        }
    }
}
