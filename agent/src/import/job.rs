//! The steps of an import, and their retries.
//!
//! The source's guest is stopped only after that is recorded. From then on, the job ends either with the
//! disks installed, or with that guest running again.

use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};

use novacron_agent_core::DomainState;
use novacron_daemon::clock;
use novacron_import::source::{self, Source, SourceError, SourceResult};
use novacron_protocol::Millis;
use novacron_protocol::import::job::{DesiredImport, ImportOrder, ImportStep, ObservedImport};
use novacron_protocol::import::source::SourceVmDisk;
use novacron_protocol::vm::TargetState;
use serde::{Deserialize, Serialize};

use super::context::{self, ImportContext, ImportInput, local, storage};
use super::disks::StagedDisk;
use super::trial;
use crate::files::{self, Fsync};
use crate::storage::layout::FirmwareState;

const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
/// Short, because a guest may be off meanwhile.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);
/// How often the source is asked to clean up after a cutover. The VM accepts no requests meanwhile.
const RELEASE_ATTEMPTS: u32 = 6;
/// Time for a start that was under way to show in the hypervisor.
const START_DELAY_MAX: Duration = Duration::from_secs(3);
/// The directory of an import among the VM's files, and the file there that has an [`ImportRecord`].
const DIR: &str = "import";
const RECORD: &str = "record.json";

/// What an import has done to its source.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ImportRecord {
    has_snapshots: bool,
    /// Whether the source's guest was asked to shut down and had not yet. If it is off now, we caused that.
    is_stopping: bool,
    /// Whether the guest has run on this host.
    has_run: bool,
    cutover: Option<CutoverRecord>,
    /// The number of the order whose cutover has failed, and why.
    failure: Option<(u32, String)>,
}

/// A cutover that may have stopped the source's guest.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct CutoverRecord {
    was_running: bool,
    /// Since this host's boot.
    began_at: Millis,
}

struct ImportJob<'a> {
    context: &'a ImportContext,
    input: ImportInput,
    dir: PathBuf,
    record: ImportRecord,
    /// Whether `record` has been read. It is then ahead of a file that a full disk has kept from changing.
    is_loaded: bool,
    /// Empty until the first copy.
    disks: Vec<StagedDisk>,
}

/// Carries out orders until the import leaves the desired state.
pub(super) fn run(context: &ImportContext) {
    let (vm, input) = (context.vm, context.input.lock().clone());
    let dir = context.copier.vms.of(vm).join(DIR);
    let (record, disks) = (ImportRecord::default(), Vec::new());
    let mut job = ImportJob { context, input, dir, record, is_loaded: false, disks };
    while !context.stopped.is_cancelled() {
        let order = context.order();
        context.report(|seen| {
            let ObservedImport { is_source_running, is_switched, downtime, .. } = *seen;
            let new = ObservedImport { number: order.number, ..ObservedImport::default() };
            *seen = ObservedImport { is_source_running, is_switched, downtime, ..new };
        });
        // Either ends with an interruption, by the next order.
        let _ = job.persist(order).and_then(|()| job.watch_guest());
    }
}

impl ImportJob<'_> {
    /// Carries `order` out, and reports its end.
    fn persist(&mut self, order: ImportOrder) -> SourceResult {
        let (context, mut delay) = (self.context, Duration::ZERO);
        for attempt in 1.. {
            context.sleep(delay)?;
            self.input = context.input.lock().clone();
            let error = match self.attempt(order) {
                Ok(()) => {
                    context.report(|seen| (seen.has_ended, seen.error) = (true, None));
                    break;
                }
                Err(SourceError::Interrupted) => return Err(SourceError::Interrupted),
                Err(error) => error,
            };
            tracing::warn!(vm = %context.vm, step = ?order.step, %error, "import attempt failed");
            if order.step == ImportStep::Release
                && (attempt == RELEASE_ATTEMPTS || !is_passing(&error))
            {
                let text =
                    format!("the VM on the source may still have autostart or snapshots: {error}");
                context.report(|seen| {
                    (seen.has_ended, seen.error, seen.warning) = (true, None, Some(text));
                });
                break;
            }
            let may_fail =
                matches!(order.step, ImportStep::Copy | ImportStep::Test | ImportStep::Cutover);
            // While the source's guest is off, the control plane must not take the VM for safe there.
            let has_ended = may_fail && !is_passing(&error) && self.record.cutover.is_none();
            context
                .report(|seen| (seen.has_ended, seen.error) = (has_ended, Some(error.to_string())));
            if has_ended {
                break;
            }
            delay = (delay * 2).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX);
        }
        Ok(())
    }

    /// Waits for the next order. Once the guest runs here, its original must never start again.
    fn watch_guest(&mut self) -> SourceResult {
        while self.context.observed().is_switched && !self.record.has_run {
            self.context.sleep(RETRY_DELAY_MIN)?;
            if self.note_run().is_ok() && self.record.has_run {
                // The next order does this again, but needs the uplink.
                let _ =
                    self.connect().and_then(|it| it.disable_autostart(&self.import().source_id));
            }
        }
        self.context.sleep(Duration::MAX)
    }

    /// Records that the guest has run, if it does now. Returns whether it has, or its domain is active.
    fn note_run(&mut self) -> SourceResult<bool> {
        let domains = self.context.copier.hypervisor.domains().map_err(local)?;
        let state = domains.iter().find(|it| it.id == self.context.vm).map(|it| it.state);
        if state == Some(DomainState::On) && !std::mem::replace(&mut self.record.has_run, true) {
            let _ = self.save();
        }
        Ok(self.record.has_run || state.is_some_and(|state| state != DomainState::Off))
    }

    fn import(&self) -> &DesiredImport {
        &self.input.import
    }

    fn attempt(&mut self, order: ImportOrder) -> SourceResult {
        if !self.is_loaded {
            let stored = files::optional(fs::read(self.dir.join(RECORD)))?;
            let stored = stored.map(|bytes| serde_json::from_slice(&bytes)).transpose();
            (self.record, self.is_loaded) =
                (stored.map_err(io::Error::from)?.unwrap_or_default(), true);
        }
        let committed = self.context.copier.vms.committed_restore(self.context.vm)?;
        if committed == Some(self.import().id) {
            return self.after_switch(order.step);
        }
        match order.step {
            ImportStep::Wait => self.roll_back(),
            ImportStep::Copy => {
                self.roll_back()?;
                self.copy_beside_guest(&*self.connect()?, order)
            }
            ImportStep::Test => {
                let firmware = self.connect()?.firmware(&self.import().source_id)?;
                self.open_disks()?;
                trial::test_boot(self.context, &self.input, &self.disks, &self.dir, firmware)
            }
            ImportStep::Cutover => self.cut_over_or_back(order),
            ImportStep::Release => {
                Err(SourceError::Refused("this host has lost the VM's disks".to_owned()))
            }
            ImportStep::Cancel | ImportStep::Revert => self.withdraw(),
        }
    }

    fn connect(&self) -> SourceResult<Box<dyn Source>> {
        let name = &self.import().source;
        let missing =
            || SourceError::Unavailable(format!("this host's site has no import source {name}"));
        context::open(self.input.access.as_ref().ok_or_else(missing)?)
    }

    fn save(&self) -> io::Result<()> {
        files::make_dir(&self.dir)?;
        files::replace(&self.dir.join(RECORD), &serde_json::to_vec(&self.record)?, Fsync::Yes)
    }

    fn snapshot_prefix(&self) -> String {
        format!("novacron-{}-", self.import().id)
    }

    fn open_disks(&mut self) -> SourceResult {
        if self.disks.is_empty() {
            // This creates the VM's directory, encrypted if its policy asks for that.
            self.context.copier.vms.register_pools(&self.input.vm).map_err(storage)?;
            files::make_dir(&self.dir)?;
            self.disks = StagedDisk::open_all(self.context, &self.input, &self.dir)?;
        }
        Ok(())
    }

    /// Checks that the source still has the VM that the import was planned for. Returns whether it runs.
    fn inspect(&self, source: &dyn Source) -> SourceResult<bool> {
        let DesiredImport { source_id, source_name, disks, .. } = self.import();
        let found = source::find(source, source_id)?;
        let layout = |disks: &[SourceVmDisk]| {
            Vec::from_iter(disks.iter().map(|it| (it.device.clone(), it.size)))
        };
        let problem = match found.blockers() {
            _ if found.name != *source_name => {
                format!("the VM {source_id} is now called {}", found.name)
            }
            Some(blockers) => blockers,
            None if layout(&found.disks) != layout(disks) => {
                "its disks were added, removed or resized; cancel the import and start another"
                    .to_owned()
            }
            None => return Ok(found.is_running),
        };
        Err(SourceError::Refused(problem))
    }

    /// Copies what can be copied without stopping the source's guest.
    fn copy_beside_guest(&mut self, source: &dyn Source, order: ImportOrder) -> SourceResult {
        if self.import().converts && !novacron_guest_files::can_convert() {
            return Err(SourceError::Refused("the host needs the package virt-v2v".to_owned()));
        }
        let is_running = self.inspect(source)?;
        self.context.report(|seen| seen.is_source_running = is_running || self.record.is_stopping);
        self.open_disks()?;
        if is_running {
            self.record.has_snapshots = true;
            self.save()?;
            match source.checkpoint(&self.import().source_id, &self.snapshot_prefix(), order.number)
            {
                Err(SourceError::Refused(why)) => self.context.report(|seen| {
                    seen.warning =
                        Some(format!("without a snapshot, the copy waits for the cutover: {why}"));
                }),
                other => other?,
            }
        }
        self.copy_disks(source, false)
    }

    fn copy_disks(&mut self, source: &dyn Source, is_final: bool) -> SourceResult {
        let (total, mut done) =
            (self.disks.iter().map(|disk| disk.size().0 as f64).sum::<f64>(), 0.0);
        for index in 0..self.disks.len() {
            let disk = &mut self.disks[index];
            let share = done..done + disk.size().0 as f64 / total;
            done = share.end;
            let copied =
                disk.copy(self.context, (source, &self.input.import.source_id), share, is_final);
            if let Err(SourceError::Local(_)) = copied {
                // Only the records on disk are certain to describe what the disks hold.
                self.disks.clear();
            }
            copied?;
        }
        Ok(())
    }

    fn cut_over_or_back(&mut self, order: ImportOrder) -> SourceResult {
        let failure = match self.record.failure.clone().filter(|it| it.0 == order.number) {
            Some((_, failure)) => failure,
            None => match self.cut_over(order) {
                Ok(()) => return self.after_switch(order.step),
                Err(error) if is_passing(&error) => return Err(error),
                Err(error) => error.to_string(),
            },
        };
        if self.context.copier.vms.committed_restore(self.context.vm)? == Some(self.import().id) {
            return Err(SourceError::Unavailable(failure));
        }
        self.record.failure = Some((order.number, failure.clone()));
        let _ = self.save();
        let rolled_back = self.roll_back();
        rolled_back.map_err(|error| SourceError::Unavailable(format!("{failure}; {error}")))?;
        Err(SourceError::Refused(failure))
    }

    fn cut_over(&mut self, order: ImportOrder) -> SourceResult {
        let source = &*self.connect()?;
        if self.record.cutover.is_none() {
            if self.import().converts {
                trial::await_drivers(self.context, &self.input)?;
            }
            self.copy_beside_guest(source, order)?;
            let was_running = self.inspect(source)? || self.record.is_stopping;
            self.context.sleep(Duration::ZERO)?;
            self.record.cutover =
                Some(CutoverRecord { was_running, began_at: clock::since_boot().into() });
            self.save()?;
        }
        let DesiredImport { id, source_id, shutdown_timeout, force_off, .. } =
            &self.import().clone();
        self.open_disks()?;
        if self.disks.iter().any(|disk| disk.is_reset) {
            return Err(SourceError::Refused(
                "the copy must start again, so the guest goes on meanwhile".to_owned(),
            ));
        }
        if !source.shut_down(source_id, (*shutdown_timeout).into())? {
            if !force_off {
                return Err(SourceError::Refused(format!(
                    "the guest did not shut down within {shutdown_timeout}; if it still does, it stays \
                     off until you start it, or repeat or cancel the cutover"
                )));
            }
            source.power_off(source_id)?;
            let text = "the guest did not shut down in time, and was powered off".to_owned();
            self.context.report(|seen| seen.warning = Some(text));
        }
        self.copy_disks(source, true)?;
        let source::SourceFirmware { nvram, tpm } = source.firmware(source_id)?;
        // After any failure from here on, only the records on disk tell what the disks hold.
        let disks = std::mem::take(&mut self.disks);
        if self.import().converts {
            trial::convert_in_place(self.context, &self.input, &disks)?;
        }
        loop {
            match self.inspect(source) {
                Ok(false) => break,
                Ok(true) => {
                    return Err(SourceError::Refused(
                        "the VM was started on the source meanwhile".to_owned(),
                    ));
                }
                Err(SourceError::Unavailable(why)) => {
                    self.context.report(|seen| seen.error = Some(why));
                }
                Err(error) => return Err(error),
            }
            self.context.sleep(RETRY_DELAY_MIN)?;
        }
        // This is the last moment at which a cancellation leaves the VM on its source.
        self.context.sleep(Duration::ZERO)?;
        let places = Vec::from_iter(disks.into_iter().map(|disk| disk.place));
        let firmware = Some(FirmwareState { nvram, tpm });
        self.context.copier.vms.commit_restore(self.context.vm, *id, &places, firmware)?;
        let began_at = self.record.cutover.map(|cutover| cutover.began_at.into());
        let downtime = began_at.and_then(|began_at| clock::since_boot().checked_sub(began_at));
        self.context.report(|seen| seen.downtime = downtime.map(Millis::from));
        Ok(())
    }

    /// Carries out `step` once the disks belong to the VM.
    fn after_switch(&mut self, step: ImportStep) -> SourceResult {
        let (context, files) = (self.context, &self.context.copier.vms);
        if step == ImportStep::Revert && self.has_never_run()? {
            context.is_usable.send_replace(false);
            context.report(|seen| seen.is_switched = false);
            return self.withdraw();
        }
        files.install_restore(context.vm).map_err(storage)?;
        if !*context.is_usable.borrow() {
            files.mark_state_changed(context.vm).map_err(storage)?;
        }
        let was_running = self.record.cutover.is_some_and(|cutover| cutover.was_running);
        context.report(|seen| (seen.is_switched, seen.is_source_running) = (true, was_running));
        context.is_usable.send_replace(true);
        if step == ImportStep::Release {
            let source = self.connect()?;
            source
                .disable_autostart(&self.import().source_id)
                .and(self.remove_snapshots(&*source))?;
            files::remove_all(&self.dir)?;
        }
        Ok(())
    }

    /// Waits until the guest has run here, or is certain not to start. Two copies must never run.
    fn has_never_run(&mut self) -> SourceResult<bool> {
        let mut quiet = Duration::ZERO;
        while quiet < START_DELAY_MAX && !self.record.has_run {
            let is_quiet =
                !self.note_run()? && self.context.input.lock().vm.target == TargetState::Stopped;
            quiet = if is_quiet { quiet + RETRY_DELAY_MIN } else { Duration::ZERO };
            self.context.sleep(RETRY_DELAY_MIN)?;
        }
        Ok(!self.record.has_run)
    }

    /// Starts the source's guest again, if a cutover has stopped it.
    fn roll_back(&mut self) -> SourceResult {
        let Some(CutoverRecord { was_running, began_at }) = self.record.cutover else {
            return Ok(());
        };
        if was_running {
            let waited = clock::since_boot().checked_sub(began_at.into()).unwrap_or(Duration::MAX);
            self.restart_source(waited < Duration::from(self.import().shutdown_timeout))?;
        }
        self.context.report(|seen| seen.is_source_running = was_running);
        self.record.cutover = None;
        // Removing a file needs no space.
        Ok(self.save().or_else(|_| files::remove(&self.dir.join(RECORD)))?)
    }

    /// With `is_patient`, a guest that still runs is taken to be shutting down.
    fn restart_source(&mut self, is_patient: bool) -> SourceResult {
        let restart = || {
            let (source, vm) = (self.connect()?, &self.import().source_id);
            let is_running = source::find(&*source, vm)?.is_running;
            match is_running && is_patient {
                true => Err(SourceError::Unavailable("it is still shutting down".to_owned())),
                false => source.start(vm).map(|()| is_running),
            }
        };
        self.record.is_stopping = restart().map_err(|error| {
            SourceError::Unavailable(format!("cannot start the guest on the source again: {error}"))
        })?;
        Ok(())
    }

    /// Leaves the source as it was. The copy goes with the VM.
    fn withdraw(&mut self) -> SourceResult {
        if self.record.is_stopping && self.record.cutover.is_none() {
            self.restart_source(false)?;
        }
        self.roll_back()?;
        if self.record.has_snapshots {
            self.remove_snapshots(&*self.connect()?)?;
        }
        self.disks.clear();
        self.context.copier.vms.install_restore(self.context.vm).map(drop).map_err(storage)
    }

    fn remove_snapshots(&self, source: &dyn Source) -> SourceResult {
        source.remove_checkpoints(&self.import().source_id, &self.snapshot_prefix())
    }
}

/// Whether a retry may succeed without a person's help.
const fn is_passing(error: &SourceError) -> bool {
    !matches!(error, SourceError::Refused(_) | SourceError::Local(_))
}
