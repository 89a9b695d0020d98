//! Peer-to-peer live migration with libvirt.
//!
//! The two libvirt daemons and the two QEMU processes communicate through Unix sockets that the
//! agents tunnel. `VIR_MIGRATE_PAUSED` prevents split brain: without it, libvirt resumes the guest
//! on the destination before the source confirms, and a lost message leaves both running.

#![allow(unsafe_code)]

use std::ffi::c_int;
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_agent_core::migration::source::{MigrationMode, SourceStatus};
use novacron_protocol::migration::{MigrationProgress, MigrationSocket};
use novacron_protocol::{Bitrate, ByteCount, Millis, VmId};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use virt::domain::{
    Domain, DomainPausedReason, DomainShutoffReason, DomainState, DomainStateReason,
    DomainStateReasonEnum, MigrateParameters,
};
use virt::enumutil::Enum;
use virt::error::{Error, ErrorNumber};
use virt::sys;

use super::connection::Connection;
use super::qemu::QemuMonitor;
use super::stats::for_each_number;
use super::{CallError, CallResult, Libvirt, PIDS_DIR, adjust, disk_counters, network, ownership};
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskCopy, DiskLocation, StorageResult};
use crate::hypervisor::domain_xml::source;
use crate::hypervisor::migrations::{
    GuestLocation, MigrationDriver, MigrationRoute, SnapshotMetadata,
};
use crate::hypervisor::{DomainDisk, HypervisorError, HypervisorResult, NicLink, path_map};

/// Time allowed for an aborted migration to end. It usually takes milliseconds, but libvirt waits
/// up to 15 s for QEMU.
const ABORT_LIMIT: Duration = Duration::from_secs(20);
const ABORT_PAUSE: Duration = Duration::from_millis(50);
/// The shortest dirty-rate measurement period that libvirt supports.
const DIRTY_RATE_SECONDS: c_int = 1;
/// QEMU 9.0, the first version with the commit "physmem: Fix migration dirty bitmap coherency with
/// TCG memory access".
const TCG_DIRTY_TRACKING_FIXED: u32 = 9_000_000;
/// libvirt daemon sockets, with the modular `virtqemud` first. Both may exist after an upgrade.
const CONTROL_SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];

impl MigrationDriver for Libvirt {
    fn send(
        &self,
        vm: VmId,
        guest: MigrationMode,
        route: &MigrationRoute,
    ) -> HypervisorResult<Duration> {
        // Use a separate connection: while one call blocks, libvirt's client may delay other calls
        // on the same connection.
        let connection = self.open(Arc::new(|_| {}))?;
        connection.send(vm, guest, route).map_err(|error| match error {
            // The local libvirtd is still connected, so do not report it as unreachable. A
            // connection error here refers to the migration destination.
            CallError::Libvirt(error) if connection.is_alive() => {
                HypervisorError::Refused(error.message().to_owned())
            }
            other => other.classify(&connection),
        })
    }

    fn guest_location(&self, vm: VmId) -> HypervisorResult<GuestLocation> {
        self.call(|connection| connection.guest_location(vm))
    }

    fn process(&self, vm: VmId) -> HypervisorResult<OwnedFd> {
        let name = self.call(|connection| Ok(connection.domain(vm)?.name()?))?;
        let noted = fs::read_to_string(Path::new(PIDS_DIR).join(format!("{name}.pid")));
        let pid = noted.ok().and_then(|text| text.trim().parse().ok()).and_then(Pid::from_raw);
        let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        process.ok_or(HypervisorError::NotFound)
    }

    fn has_arrived(&self, vm: VmId) -> HypervisorResult<bool> {
        self.call(|connection| {
            // An incoming domain is paused with the reason "migration". libvirt changes the reason
            // to "user" after it has reported success to the source.
            let (_, reason) = connection.domain(vm)?.state()?;
            Ok(matches!(
                reason,
                Enum::Known(DomainStateReason::Paused(why)) if why.is(DomainPausedReason::User)
            ))
        })
    }

    fn abort(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| abort(&connection.domain(vm)?))
    }

    fn allow_downtime(&self, vm: VmId, downtime: Duration) -> HypervisorResult<()> {
        let downtime_ms = u64::try_from(downtime.as_millis()).unwrap_or(u64::MAX);
        self.call(|connection| {
            Ok(connection.domain(vm)?.migrate_set_max_downtime(downtime_ms, 0).map(drop)?)
        })
    }

    fn hold_for_mirrors(&self, vm: VmId) -> HypervisorResult<bool> {
        self.call(|connection| connection.hold_for_mirrors(vm))
    }

    fn release_after_mirrors(&self, vm: VmId, mirrors: usize) -> HypervisorResult<bool> {
        self.call(|connection| {
            let qemu = QemuMonitor(&connection.domain(vm)?);
            let have_started = qemu.mirrors_started()? >= mirrors;
            if have_started {
                qemu.resume()?;
            }
            Ok(have_started)
        })
    }

    fn written(&self, vm: VmId) -> HypervisorResult<ByteCount> {
        let disks = self.call(|connection| disk_counters(&connection.domain(vm)?))?;
        Ok(ByteCount(disks.iter().filter_map(|disk| disk.written_bytes).sum()))
    }

    fn write_through(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| QemuMonitor(&connection.domain(vm)?).write_through())
    }

    fn progress(&self, vm: VmId) -> HypervisorResult<Option<MigrationProgress>> {
        self.call(|connection| {
            let job = JobStats::of(&connection.domain(vm)?, 0)?;
            Ok(job.sends_guest().then(|| job.progress()))
        })
    }

    fn measure_dirty_rate(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| measure_dirty_rate(&connection.domain(vm)?))
    }

    fn dirty_rate(&self, vm: VmId) -> HypervisorResult<Option<Bitrate>> {
        self.call(|connection| {
            let record = connection.stats_of(vm, sys::VIR_DOMAIN_STATS_DIRTYRATE)?;
            Ok(record.and_then(|record| record.dirty_rate()))
        })
    }

    fn reclaim(&self, vm: VmId, guest: MigrationMode) -> HypervisorResult<SourceStatus> {
        self.call(|connection| connection.reclaim(vm, guest))
    }

    fn activate_disks(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| match connection.domain(vm)? {
            domain if domain.state()?.0 == DomainState::Paused.into() => {
                QemuMonitor(&domain).activate_disks()
            }
            _ => Ok(()),
        })
    }

    fn move_disk(
        &self,
        vm: VmId,
        copy: &DiskCopy,
        observer: &dyn CopyObserver,
        commit: &dyn Fn() -> StorageResult<()>,
    ) -> HypervisorResult<()> {
        self.call(|it| it.move_disk(vm, copy, &self.copy_pauses, observer, commit))
    }

    fn end_block_copies(&self, vm: VmId) -> HypervisorResult<Vec<DiskLocation>> {
        self.call(|connection| connection.end_block_copies(vm))
    }

    fn export_snapshots(&self, vm: VmId) -> HypervisorResult<Vec<SnapshotMetadata>> {
        self.call(|connection| connection.export_snapshots(vm))
    }

    fn undefine_snapshots(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| connection.undefine_snapshots(vm))
    }

    fn redefine_snapshots(&self, vm: VmId, all: &[SnapshotMetadata]) -> HypervisorResult<()> {
        self.call(|connection| connection.redefine_snapshots(vm, all))
    }

    fn resolve_link(&self, link: &NicLink) -> HypervisorResult<NicLink> {
        self.call(|connection| network::resolve_link(connection, link, self.bridge.as_ref()))
    }

    fn control_socket(&self) -> PathBuf {
        let named = self.uri.split(['?', '&']).find_map(|part| part.strip_prefix("socket="));
        let found = CONTROL_SOCKETS.into_iter().find(|path| Path::new(path).exists());
        PathBuf::from(named.or(found).unwrap_or(CONTROL_SOCKETS[1]))
    }
}

impl Connection {
    /// Runs the migration and returns its downtime.
    fn send(&self, vm: VmId, guest: MigrationMode, route: &MigrationRoute) -> CallResult<Duration> {
        let domain = self.domain(vm)?;
        if guest == MigrationMode::Cold {
            ownership::grant(&domain, &domain.xml_desc(0)?)?;
            domain.create_with_flags(sys::VIR_DOMAIN_START_PAUSED)?;
        }
        if guest == MigrationMode::Paused && QemuMonitor(&domain).must_run_before_migration()? {
            domain.resume()?;
            domain.suspend()?;
        }
        let xml = domain.xml_desc(0)?;
        if let Some(why) = adjust::difference(&xml, &route.disks) {
            return Err(CallError::Refused(why.to_owned()));
        }
        let described = |flags| -> CallResult<String> {
            let secrets = sys::VIR_DOMAIN_XML_SECURE | sys::VIR_DOMAIN_XML_MIGRATABLE;
            Ok(path_map::translate(&domain.xml_desc(flags | secrets)?, &route.links))
        };
        let uri = |socket| format!("unix://{}", route.socket(socket).display());
        let control = route.socket(MigrationSocket::Control);
        let other = format!("qemu+unix:///system?socket={}", control.display());
        let migrate_disks = targets_of(&xml, route.copied_disks());
        let storage = storage_flags(route, &migrate_disks);
        let parameters = MigrateParameters {
            uri: Some(uri(MigrationSocket::Memory)),
            disks_uri: (!migrate_disks.is_empty()).then(|| uri(MigrationSocket::Disks)),
            migrate_disks,
            dest_xml: Some(described(0)?),
            persist_xml: Some(described(sys::VIR_DOMAIN_XML_INACTIVE)?),
            parallel_connections: route.multifd.map(|count| count.get().into()),
            ..MigrateParameters::default()
        };
        let flags = sys::VIR_MIGRATE_LIVE
            | sys::VIR_MIGRATE_PEER2PEER
            | sys::VIR_MIGRATE_PAUSED
            | sys::VIR_MIGRATE_PERSIST_DEST
            | storage
            | sys::VIR_MIGRATE_AUTO_CONVERGE
            | sys::VIR_MIGRATE_ABORT_ON_ERROR
            | route.multifd.map_or(0, |_| sys::VIR_MIGRATE_PARALLEL);
        let stops_first = guest == MigrationMode::Live && self.misses_writes(&xml)?;
        let stopped = Instant::now();
        if stops_first {
            tracing::warn!(%vm, "pausing guest for the whole migration: QEMU before 9.0 loses memory writes under TCG");
            domain.suspend()?;
        }
        domain.migrate_to_uri3(Some(&other), parameters, flags)?;
        if stops_first {
            return Ok(stopped.elapsed());
        }
        let job = JobStats::of(&domain, sys::VIR_DOMAIN_JOB_STATS_COMPLETED).unwrap_or_default();
        Ok(job.progress.downtime_expected.into())
    }

    fn hold_for_mirrors(&self, vm: VmId) -> CallResult<bool> {
        let domain = self.domain(vm)?;
        let may_write = domain.state()?.0 == DomainState::Running.into();
        if !may_write || !QemuMonitor(&domain).version()?.misses_early_writes() {
            return Ok(false);
        }
        domain.suspend()?;
        if self.guest_location(vm)? != GuestLocation::Switchover {
            // The migration ended just before the guest was paused above. Resume the guest here,
            // because the migration's own cleanup may have finished already.
            domain.resume()?;
            return Err(CallError::Refused("the migration has already ended".to_owned()));
        }
        Ok(true)
    }

    fn guest_location(&self, vm: VmId) -> CallResult<GuestLocation> {
        let domain = self.domain(vm)?;
        let (_, reason) = domain.state()?;
        Ok(match &reason {
            // If QEMU's dirty page tracking is unreliable, `send` pauses the guest for the whole
            // migration and measures that downtime. Do not report such a guest as moved, so that
            // the caller waits for `send` and gets the correct downtime.
            reason if was_sent(reason) && !self.misses_writes(&domain.xml_desc(0)?)? => {
                GuestLocation::Destination
            }
            Enum::Known(DomainStateReason::Paused(why))
                if why.is(DomainPausedReason::Migration) =>
            {
                GuestLocation::Switchover
            }
            _ => GuestLocation::Source,
        })
    }

    /// Returns whether a live migration would corrupt this guest's memory. In QEMU versions older
    /// than [`TCG_DIRTY_TRACKING_FIXED`], software emulation (TCG) fails to mark some written pages
    /// as dirty. KVM is not affected.
    fn misses_writes(&self, xml: &str) -> CallResult<bool> {
        let is_emulated = adjust::attribute(xml, "domain", "type") == Some("qemu");
        Ok(is_emulated && self.hypervisor_version()? < TCG_DIRTY_TRACKING_FIXED)
    }

    fn reclaim(&self, vm: VmId, guest: MigrationMode) -> CallResult<SourceStatus> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(SourceStatus::Off),
            other => other?,
        };
        let deadline = Instant::now() + ABORT_LIMIT;
        while JobStats::of(&domain, 0)?.sends_guest() {
            if Instant::now() > deadline {
                return Err(CallError::Refused(
                    "timed out aborting an earlier migration".to_owned(),
                ));
            }
            // Ignore the error: aborting fails if the migration job has just ended.
            let _ = abort(&domain);
            std::thread::sleep(ABORT_PAUSE);
        }
        let (state, reason) = domain.state()?;
        if state == DomainState::Paused.into() {
            // A cold migration starts the domain paused, which libvirt reports as the pause reason
            // "user". A running guest that a migration paused has the reason "migration" instead.
            let is_user_pause = matches!(
                &reason,
                Enum::Known(DomainStateReason::Paused(why)) if why.is(DomainPausedReason::User)
            );
            if guest == MigrationMode::Cold && is_user_pause {
                domain.destroy()?;
                return Ok(SourceStatus::Off);
            }
            if guest != MigrationMode::Paused {
                self.resume(vm)?;
            }
            return Ok(SourceStatus::Alive);
        }
        let is_alive = state == DomainState::Running.into() || state == DomainState::Blocked.into();
        Ok(match was_sent(&reason) {
            _ if is_alive => SourceStatus::Alive,
            true => SourceStatus::Sent,
            false => SourceStatus::Off,
        })
    }
}

/// Returns the target names, such as `vda`, that `disks` have in the domain `xml`.
pub(crate) fn targets_of<'a>(
    xml: &str,
    disks: impl Iterator<Item = &'a DomainDisk>,
) -> Vec<String> {
    let locations = Vec::from_iter(disks.map(|disk| &disk.location));
    let is_copied = |disk: &&str| source::of_disk(disk).is_some_and(|at| locations.contains(&&at));
    let copied = adjust::disks(xml).filter(is_copied);
    copied.filter_map(|disk| adjust::attribute(disk, "target", "dev")).map(str::to_owned).collect()
}

fn storage_flags(route: &MigrationRoute, copied: &[String]) -> u32 {
    let copy = match route.disks.iter().any(|disk| disk.is_linked) {
        // With an empty list of disks, libvirt would copy every shared disk onto itself.
        _ if copied.is_empty() => 0,
        // The destination lacks the backing files of an adopted disk, so their data must be sent.
        true => sys::VIR_MIGRATE_NON_SHARED_DISK,
        false => sys::VIR_MIGRATE_NON_SHARED_INC,
    };
    // libvirt recognizes only some file systems as shared. The pool's token proves that both hosts
    // see the same files, and QEMU drops the destination's page cache when it takes a disk over.
    copy | if route.disks.iter().any(|disk| disk.is_shared) { sys::VIR_MIGRATE_UNSAFE } else { 0 }
}

/// Whether the domain is off because it migrated. libvirt sets this reason only after the
/// destination confirms.
fn was_sent(reason: &DomainStateReasonEnum) -> bool {
    matches!(
        reason,
        Enum::Known(DomainStateReason::Shutoff(why)) if why.is(DomainShutoffReason::Migrated)
    )
}

fn abort(domain: &Domain) -> CallResult<()> {
    // SAFETY: `domain` keeps the pointer valid.
    if unsafe { sys::virDomainAbortJob(domain.as_ptr()) } < 0 {
        return Err(Error::last_error().into());
    }
    Ok(())
}

/// Starts a dirty-rate measurement by page sampling, which does not slow the guest.
fn measure_dirty_rate(domain: &Domain) -> CallResult<()> {
    let by_samples = sys::VIR_DOMAIN_DIRTYRATE_MODE_PAGE_SAMPLING;
    // SAFETY: `domain` keeps the pointer valid.
    let status = unsafe {
        sys::virDomainStartDirtyRateCalc(domain.as_ptr(), DIRTY_RATE_SECONDS, by_samples)
    };
    if status < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

/// Statistics of a libvirt domain job.
#[derive(Debug, Default)]
struct JobStats {
    operation: u64,
    progress: MigrationProgress,
    page_bytes: u64,
    dirty_pages_per_s: u64,
}

impl JobStats {
    /// Reads the statistics of the current job, or of the job that `flags` select.
    fn of(domain: &Domain, flags: u32) -> CallResult<Self> {
        let (mut kind, mut count) = (0, 0);
        let mut params: sys::virTypedParameterPtr = std::ptr::null_mut();
        // SAFETY: `domain` keeps the pointer valid. libvirt stores a newly allocated list in
        // `params`, which is freed below.
        let result = unsafe {
            sys::virDomainGetJobStats(
                domain.as_ptr(),
                &raw mut kind,
                &raw mut params,
                &raw mut count,
                flags,
            )
        };
        if result < 0 {
            let error = CallError::from(Error::last_error());
            // An inactive domain has no job.
            let idle = error.is(ErrorNumber::OperationInvalid);
            return if idle { Ok(Self::default()) } else { Err(error) };
        }
        let mut job = Self::default();
        if !params.is_null() {
            // SAFETY: libvirt returned `count` parameters.
            unsafe { for_each_number(params, count, |name, value| job.take(name, value)) };
            // SAFETY: we own the parameter list and no longer use it.
            unsafe { sys::virTypedParamsFree(params, count) };
        }
        Ok(job)
    }

    /// Stores one value of libvirt's job statistics; see `VIR_DOMAIN_JOB_*` in libvirt-domain.h.
    fn take(&mut self, name: &str, value: u64) {
        let progress = &mut self.progress;
        match name {
            "operation" => self.operation = value,
            "time_elapsed" => progress.elapsed = Millis(value),
            "downtime" => progress.downtime_expected = Millis(value),
            "disk_total" => progress.disk_total = ByteCount(value),
            "disk_remaining" => progress.disk_left = ByteCount(value),
            "memory_total" => progress.memory_total = ByteCount(value),
            "memory_remaining" => progress.memory_left = ByteCount(value),
            "memory_processed" => progress.memory_sent = ByteCount(value),
            "memory_bps" => progress.bandwidth = Bitrate(value.saturating_mul(8)),
            "memory_iteration" => {
                progress.rounds = u32::try_from(value).unwrap_or(u32::MAX);
            }
            "memory_page_size" => self.page_bytes = value,
            "memory_dirty_rate" => self.dirty_pages_per_s = value,
            _ => {}
        }
    }

    fn sends_guest(&self) -> bool {
        self.operation == u64::from(sys::VIR_DOMAIN_JOB_OPERATION_MIGRATION_OUT)
    }

    fn progress(&self) -> MigrationProgress {
        let dirty_rate = self.dirty_pages_per_s.saturating_mul(self.page_bytes).saturating_mul(8);
        MigrationProgress { dirty_rate: Bitrate(dirty_rate), ..self.progress }
    }
}
