//! Runs a guest on disks whose data is still in the repository.
//!
//! Each disk is an overlay on an NBD export of the agent, and a block pull copies the data. If a
//! read fails, because the agent restarts or the repository is unreachable, QEMU pauses the guest
//! and repeats the read when the guest is resumed.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_agent_core::DomainState;
use novacron_protocol::backup::restore::BootTest;
use novacron_protocol::vm::TargetState;
use novacron_repository::{DiskReader, DiskSource as _};

use super::context::{JobContext, RestoreError, RestoreResult};
use super::image::{self, DiskLayout};
use crate::backup::server::{self, DiskServer};
use crate::disk::qemu_img;

const POLL: Duration = Duration::from_millis(500);
/// The block pull would delay each read of a booting guest. It starts when the guest has read
/// nothing for this long, or after [`BOOT_TIME_MAX`].
const IDLE_TIME: Duration = Duration::from_secs(5);
const BOOT_TIME_MAX: Duration = Duration::from_secs(60);
const LOGIN_PROMPT: &str = "login:";

/// The exports of a restore. They outlive a failed attempt, so that intact data stays readable.
pub(super) struct LiveRestore<'a> {
    job: &'a JobContext,
    /// The path and server of each disk, by name.
    disks: BTreeMap<String, (PathBuf, DiskServer)>,
}

impl<'a> LiveRestore<'a> {
    pub(super) fn new(job: &'a JobContext) -> Self {
        Self { job, disks: BTreeMap::new() }
    }

    /// Serves the disk at `path` from `reader`, which replaces any earlier reader.
    pub(super) fn serve(
        &mut self,
        reader: DiskReader,
        name: String,
        path: &Path,
    ) -> RestoreResult<()> {
        if let Some((_, server)) = self.disks.get(&name) {
            let mut state = server.state.lock();
            (state.reader, state.error) = (Arc::new(reader), None);
        } else {
            let server = DiskServer::start(server::socket_of(path)?, reader)?;
            self.disks.insert(name, (path.to_owned(), server));
        }
        Ok(())
    }

    /// Copies all remaining data into the disks, whether or not the guest runs.
    pub(super) fn complete(&self) -> RestoreResult<()> {
        self.await_idle()?;
        let size = |server: &DiskServer| server.state.lock().reader.size();
        let total_bytes = self.disks.values().map(|(_, server)| size(server)).sum();
        let mut done_bytes = 0;
        for (name, (path, server)) in &self.disks {
            let report = |bytes| self.job.advance(done_bytes + bytes, total_bytes);
            if let Err(error) = self.complete_disk(name, path, server, &report) {
                return self.check_reads().and(Err(error));
            }
            done_bytes += size(server);
        }
        self.keep_running().map(drop)
    }

    fn await_idle(&self) -> RestoreResult<()> {
        let mut booted_at = Instant::now();
        while !self.disks.is_empty() && self.job.target() == TargetState::Running {
            if !self.keep_running()? {
                booted_at = Instant::now();
            }
            let reads = self.disks.values().map(|(_, server)| server.state.lock().read_at);
            let idle = reads.fold(booted_at, Instant::max).elapsed();
            if idle >= IDLE_TIME || booted_at.elapsed() >= BOOT_TIME_MAX {
                break;
            }
            self.job.sleep(POLL)?;
        }
        Ok(())
    }

    fn complete_disk(
        &self,
        name: &str,
        path: &Path,
        server: &DiskServer,
        report: &dyn Fn(u64),
    ) -> RestoreResult<()> {
        let (job, mut is_pulling) = (self.job, false);
        let hypervisor = &job.copier.hypervisor;
        let stopped = || RestoreError::PullStopped(name.to_owned());
        while !image::is_complete(path)? {
            if !self.keep_running()? {
                is_pulling = false;
                self.complete_stopped(path, server)?;
            } else if let Some(position) = hypervisor.block()?.pull_progress(job.vm, path)? {
                report(position.0);
            } else if !qemu_img::has_backing_file(path)? {
                hypervisor.block()?.flush_disks(job.vm)?;
                image::is_complete(path)?.then_some(()).ok_or_else(stopped)?;
                break;
            } else if std::mem::replace(&mut is_pulling, true) {
                return Err(stopped());
            } else {
                // If QEMU dies from now on, the disks must be checked before the next start.
                job.is_usable.send_replace(false);
                hypervisor.block()?.start_pull(job.vm, path)?;
            }
            job.sleep(POLL)?;
        }
        Ok(File::open(path)?.sync_all()?)
    }

    /// Completes a disk without QEMU, for as long as the guest is to stay off.
    fn complete_stopped(&self, path: &Path, server: &DiskServer) -> RestoreResult<()> {
        let job = self.job;
        let must_yield = || job.stopped.is_cancelled() || job.target() == TargetState::Running;
        if must_yield() {
            return Ok(());
        }
        let reader = Arc::clone(&server.state.lock().reader);
        let layout = DiskLayout::of(&*reader)?;
        job.is_usable.send_replace(false);
        let should_abort = || must_yield() || server.state.lock().error.is_some();
        let result = image::complete_overlay(path, &layout, &should_abort);
        job.is_usable.send_replace(true);
        if must_yield() { Ok(()) } else { Ok(result?) }
    }

    /// Waits until the guest passes `test`.
    pub(super) fn await_boot(&self, test: &BootTest) -> RestoreResult<()> {
        let JobContext { vm, copier, .. } = self.job;
        while !self.keep_running()? {
            self.job.sleep(POLL)?;
        }
        let deadline = Instant::now() + Duration::from(test.timeout);
        let text = test.expect.as_deref().unwrap_or(LOGIN_PROMPT);
        while Instant::now() < deadline {
            self.job.sleep(POLL)?;
            self.keep_running()?;
            let console = copier.vms.console_tail(*vm, u32::MAX).unwrap_or_default();
            if String::from_utf8_lossy(&console).contains(text)
                || (test.expect.is_none()
                    && copier.hypervisor.guest().and_then(|guest| guest.identity(*vm)).is_ok())
            {
                return Ok(());
            }
        }
        let alternative = if test.expect.is_none() { " or start its guest agent" } else { "" };
        let condition = format!("print {text:?} on its serial console{alternative}");
        Err(RestoreError::NotBooted(condition, test.timeout))
    }

    /// Resumes a guest that a read error has paused, or allows a stopped one to start. Returns
    /// whether the domain is active.
    ///
    /// QEMU 10 reconnects in the background, so the first read after an agent restart fails again.
    fn keep_running(&self) -> RestoreResult<bool> {
        self.check_reads()?;
        let (vm, hypervisor) = (self.job.vm, &self.job.copier.hypervisor);
        let state = hypervisor.domains()?.iter().find(|it| it.id == vm).map(|it| it.state);
        if state == Some(DomainState::Blocked) && self.job.target() != TargetState::Paused {
            // This fails for a domain that is only starting up.
            let _ = hypervisor.resume(vm);
        }
        let is_active = !matches!(state, None | Some(DomainState::Off));
        let is_usable = *self.job.is_usable.borrow();
        if !is_active && !is_usable {
            for (path, server) in self.disks.values() {
                if !qemu_img::has_backing_file(path)? && !image::is_complete(path)? {
                    image::set_backing(path, &server::uri(&server.socket))?;
                }
            }
            self.job.is_usable.send_replace(true);
        }
        Ok(is_active)
    }

    fn check_reads(&self) -> RestoreResult<()> {
        let error = self.disks.values().find_map(|(_, server)| server.state.lock().error.take());
        error.map_or(Ok(()), |error| Err(error.into()))
    }
}
