//! The state machine of an update of the operating system. As for a package, each phase is on disk before its
//! work begins.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use novacron_atomic_file::{Fsync, replace};
use novacron_protocol::ObjectId;
use novacron_protocol::host::system::SYSTEM_REPORT_FILE;
use novacron_protocol::wire::upgrade::{
    NodeAction, NodeRequest, UpdatePhase as Phase, UpdateStatus,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::apt::OperatingSystem;
use crate::dpkg::Dpkg;
use crate::update::{RETRY_DELAY, TICK, open_record};

const CANNOT_ROLL_BACK: &str =
    "it keeps the update, because only a host from the host image can roll back";
/// Minimum time between two searches for pending updates.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// The persistent state of the latest update.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct SystemRecord {
    upgrade: Option<ObjectId>,
    status: UpdateStatus,
    /// Seconds without a request after which an unconfirmed system is rolled back.
    timeout_s: u32,
    /// The kernel's boot id when the installation began.
    boot_id: String,
    /// The number of the system that ran then, on a host from the host image.
    previous: Option<u32>,
}

#[derive(Debug)]
struct SystemState {
    record: SystemRecord,
    /// When the leader last asked for the update, or this process started.
    contacted_at: Instant,
    is_confirmed: bool,
}

/// Updates the operating system.
#[derive(Debug)]
pub(crate) struct SystemUpdater<'a> {
    dpkg: &'a Dpkg,
    system: OperatingSystem<'a>,
    path: PathBuf,
    state: Mutex<SystemState>,
}

impl<'a> SystemUpdater<'a> {
    pub(crate) fn open(dpkg: &'a Dpkg) -> anyhow::Result<Self> {
        let (path, record) = open_record(dpkg, "system")?;
        let state = SystemState { record, contacted_at: Instant::now(), is_confirmed: false };
        Ok(Self { dpkg, system: OperatingSystem(dpkg), path, state: Mutex::new(state) })
    }

    /// Whether `request` is part of a system update.
    pub(crate) fn takes(&self, request: &NodeRequest) -> bool {
        matches!(request.action, NodeAction::StageSystem | NodeAction::UpdateSystem { .. })
            || self.state.lock().record.upgrade == Some(request.upgrade)
    }

    /// Fails during a system update, whose reboot or rollback would interrupt or undo a package upgrade.
    pub(crate) fn ensure_idle(&self) -> anyhow::Result<()> {
        self.state.lock().ensure_idle()
    }

    /// Handles a request at once, and returns the status of its update.
    pub(crate) fn handle(&self, request: &NodeRequest) -> anyhow::Result<UpdateStatus> {
        let state = &mut self.state.lock();
        let is_current = state.record.upgrade == Some(request.upgrade);
        let record = state.record.clone();
        match (&request.action, is_current.then_some(state.record.status.phase)) {
            (NodeAction::StageSystem, None) => {
                state.ensure_idle()?;
                let record =
                    SystemRecord { upgrade: Some(request.upgrade), ..SystemRecord::default() };
                self.enter(state, record, Phase::Downloading, "downloading updates")?;
                state.is_confirmed = false;
            }
            (NodeAction::UpdateSystem { timeout_s }, Some(Phase::Staged)) => {
                let (boot_id, previous) = (self.dpkg.boot_id()?, self.system.running()?);
                let record = SystemRecord { timeout_s: *timeout_s, boot_id, previous, ..record };
                self.enter(state, record, Phase::Installing, "installing updates")?;
            }
            (NodeAction::UpdateSystem { .. }, Some(_)) => state.contacted_at = Instant::now(),
            (NodeAction::Confirm, Some(Phase::Unconfirmed)) => state.is_confirmed = true,
            (NodeAction::RollBack, Some(Phase::Downloading | Phase::Staged)) => {
                self.enter(state, record, Phase::RolledBack, "")?;
            }
            (
                NodeAction::RollBack,
                Some(Phase::Installing | Phase::Rebooting | Phase::Unconfirmed),
            ) => {
                self.enter(state, record, Phase::RollingBack, "")?;
            }
            (_, None) => return Ok(UpdateStatus::default()),
            _ => {}
        }
        Ok(state.record.status.clone())
    }

    /// Does the work of each phase, and keeps the report of pending updates current.
    pub(crate) fn run(&self) -> ! {
        let mut is_interrupted =
            matches!(self.state.lock().record.status.phase, Phase::Installing | Phase::RollingBack);
        let (mut reported, mut next_report) = (None, Instant::now());
        loop {
            let before = self.state.lock().record.clone();
            let next = self.work(&before, is_interrupted);
            is_interrupted &= next.is_err();
            if let Err(error) = next.and_then(|next| self.advance(&before, next)) {
                eprintln!("system: {error:#}");
                std::thread::sleep(RETRY_DELAY);
            }
            if Instant::now() >= next_report {
                let stamp = Some(self.system.stamp());
                if stamp != reported
                    && let Err(error) = self.write_report()
                {
                    eprintln!("system: cannot list the pending updates: {error:#}");
                }
                (reported, next_report) = (stamp, Instant::now() + REPORT_INTERVAL);
            }
            std::thread::sleep(TICK);
        }
    }

    /// Returns the phase that follows, with its reason. After an error, the work is tried again. `is_interrupted`
    /// tells that an earlier process has begun the phase.
    fn work(
        &self,
        record: &SystemRecord,
        is_interrupted: bool,
    ) -> anyhow::Result<Option<(Phase, String)>> {
        let to = |phase, reason: &str| Ok(Some((phase, reason.to_owned())));
        let runs_previous =
            || anyhow::Ok(record.previous.is_some() && self.system.running()? == record.previous);
        match record.status.phase {
            Phase::Downloading => match self.system.download() {
                Ok(true) => to(Phase::Staged, ""),
                Ok(false) => to(Phase::UpToDate, ""),
                Err(error) => to(Phase::Refused, &format!("cannot download updates: {error:#}")),
            },
            // The power failed just after the new system got its boot entry.
            Phase::Installing
                if is_interrupted && record.previous.is_some() && !runs_previous()? =>
            {
                to(Phase::Unconfirmed, "")
            }
            // The VMs run again, and the window may be over. So only the leader can ask for another attempt.
            Phase::Installing if is_interrupted => match self.system.repair() {
                Ok(()) => to(Phase::Staged, "the installation was interrupted"),
                Err(error) => to(
                    Phase::Refused,
                    &format!("cannot repair an interrupted installation: {error:#}"),
                ),
            },
            Phase::Installing => match self.system.install() {
                Ok(()) => to(Phase::Rebooting, "rebooting"),
                Err(error) => {
                    let phase =
                        if record.previous.is_some() { Phase::RollingBack } else { Phase::Refused };
                    to(phase, &format!("cannot install the updates: {error:#}"))
                }
            },
            Phase::Rebooting if self.dpkg.boot_id()? == record.boot_id => self.reboot(),
            Phase::Rebooting if runs_previous()? => {
                to(Phase::RollingBack, "the new system did not boot")
            }
            Phase::Rebooting => to(Phase::Unconfirmed, ""),
            Phase::Unconfirmed => self.assess(record),
            Phase::RollingBack
                if record.previous.is_none() && self.dpkg.boot_id()? == record.boot_id =>
            {
                let repaired = self
                    .system
                    .repair()
                    .err()
                    .map(|error| format!(": {error:#}"))
                    .unwrap_or_default();
                to(
                    Phase::Refused,
                    &format!("it may have some updates, and was not rebooted{repaired}"),
                )
            }
            Phase::RollingBack if record.previous.is_none() => {
                to(Phase::Confirmed, CANNOT_ROLL_BACK)
            }
            Phase::RollingBack if runs_previous()? => {
                self.system.snapshots("discard")?;
                to(Phase::RolledBack, &record.status.reason)
            }
            // A system on trial is passed over anyway, and may be too broken for more than a reboot. Trying that
            // only once avoids a loop.
            Phase::RollingBack => match self.system.snapshots("abandon") {
                Err(error) if is_interrupted => Err(error),
                _ => self.reboot(),
            },
            _ => Ok(None),
        }
    }

    /// Decides on a system that is on trial.
    fn assess(&self, record: &SystemRecord) -> anyhow::Result<Option<(Phase, String)>> {
        let SystemState { contacted_at, is_confirmed, .. } = *self.state.lock();
        let (phase, reason) = if record.previous.is_some()
            && self.system.running()? == record.previous
        {
            (Phase::RollingBack, "it rebooted before the new system was confirmed")
        } else if is_confirmed {
            record.previous.map_or(Ok(()), |_| self.system.snapshots("keep"))?;
            (Phase::Confirmed, "")
        } else if contacted_at.elapsed() >= Duration::from_secs(record.timeout_s.into()) {
            (Phase::RollingBack, "it rolled back by itself, because the leader did not reach it")
        } else {
            std::thread::sleep(4 * TICK);
            return Ok(None);
        };
        Ok(Some((phase, reason.to_owned())))
    }

    fn reboot(&self) -> anyhow::Result<Option<(Phase, String)>> {
        self.dpkg.systemctl(&["--no-block", "reboot"])?;
        std::thread::sleep(RETRY_DELAY);
        Ok(None)
    }

    /// Enters the phase `next`, unless a request has changed the update since `before`.
    fn advance(&self, before: &SystemRecord, next: Option<(Phase, String)>) -> anyhow::Result<()> {
        let (Some((phase, reason)), state) = (next, &mut self.state.lock()) else { return Ok(()) };
        if (state.record.upgrade, state.record.status.phase)
            != (before.upgrade, before.status.phase)
        {
            return Ok(());
        }
        self.enter(state, before.clone(), phase, &reason)
    }

    fn enter(
        &self,
        state: &mut SystemState,
        record: SystemRecord,
        phase: Phase,
        reason: &str,
    ) -> anyhow::Result<()> {
        let record =
            SystemRecord { status: UpdateStatus { phase, reason: reason.to_owned() }, ..record };
        let saved = replace(&self.path, &serde_json::to_vec(&record)?, Fsync::Yes);
        // A full disk must not keep a broken system running.
        if !matches!(phase, Phase::Unconfirmed | Phase::RollingBack) {
            saved.context("novacron-updater cannot save its state")?;
        }
        eprintln!("system: {phase:?} {reason}");
        state.record = record;
        Ok(())
    }

    fn write_report(&self) -> anyhow::Result<()> {
        let report = serde_json::to_vec(&self.system.report()?)?;
        Ok(replace(&self.dpkg.path(SYSTEM_REPORT_FILE), &report, Fsync::No)?)
    }
}

impl SystemState {
    fn ensure_idle(&self) -> anyhow::Result<()> {
        match self.record.status.phase {
            Phase::Installing | Phase::Rebooting | Phase::Unconfirmed | Phase::RollingBack => {
                bail!("an earlier system update is still in progress on this machine")
            }
            _ => Ok(()),
        }
    }
}
