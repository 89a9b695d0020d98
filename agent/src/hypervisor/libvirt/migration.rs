//! Live migration, as libvirt does it between two daemons.
//!
//! The sending daemon talks to the receiving one by itself (peer to peer), through a socket that this
//! agent carries to the other host; so do the two QEMUs. `VIR_MIGRATE_PAUSED` is what makes it safe:
//! libvirt alone lets the guest run on the other host before it has heard that it has ended here, and
//! when that word gets lost, both run.

#![allow(unsafe_code)]

use std::ffi::{CStr, c_int};
use std::fs;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use novacron_agent_core::vm::journey::{Guest, Here};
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
use super::qemu::Qemu;
use super::stats::number;
use super::{CallError, Libvirt, adjust, network};
use crate::guard::PIDS_DIR;
use crate::hypervisor::migrations::{Migrations, Route, Whereabouts};
use crate::hypervisor::{CardLink, HypervisorError};
use crate::migration::{cards, places};

/// A migration that was called off ends within milliseconds; libvirt waits up to 15 s for QEMU.
const ABORT_LIMIT: Duration = Duration::from_secs(20);
const ABORT_PAUSE: Duration = Duration::from_millis(50);
/// The shortest time that libvirt measures for.
const DIRTY_RATE_SECONDS: c_int = 1;
/// QEMU 9.0, as libvirt writes versions. Its change "physmem: Fix migration dirty bitmap coherency with TCG
/// memory access" tells what was wrong.
const SEES_ALL_WRITES: u32 = 9_000_000;
/// Sockets of libvirt's daemons, the one for QEMU alone first; both may be there after an upgrade.
const CONTROL_SOCKETS: [&str; 2] = ["/run/libvirt/virtqemud-sock", "/run/libvirt/libvirt-sock"];

impl Migrations for Libvirt {
    fn send(&self, vm: VmId, guest: Guest, route: &Route) -> Result<Duration, HypervisorError> {
        // On a connection of its own: while one call waits, libvirt's client may not send another before a third comes.
        let connection = self.open(Arc::new(|_| {}))?;
        let default = network::default_name(self.bridge.as_ref());
        connection.send(vm, guest, route, default).map_err(|error| match error {
            // It may speak of the other daemon's connection, and not of ours.
            CallError::Libvirt(error) if connection.is_alive() => {
                HypervisorError::Refused(error.message().to_owned())
            }
            other => other.classify(&connection),
        })
    }

    fn whereabouts(&self, vm: VmId) -> Result<Whereabouts, HypervisorError> {
        self.call(|connection| connection.whereabouts(vm))
    }

    fn process(&self, vm: VmId) -> Result<OwnedFd, HypervisorError> {
        let name = self.call(|connection| Ok(connection.domain(vm)?.name()?))?;
        let noted = fs::read_to_string(Path::new(PIDS_DIR).join(format!("{name}.pid")));
        let pid = noted.ok().and_then(|text| text.trim().parse().ok()).and_then(Pid::from_raw);
        let process = pid.and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        process.ok_or(HypervisorError::NotFound)
    }

    fn has_arrived(&self, vm: VmId) -> Result<bool, HypervisorError> {
        self.call(|connection| {
            // Until it has told the other daemon that all is well, libvirt gives the migration as the reason.
            let (_, reason) = connection.domain(vm)?.state()?;
            Ok(matches!(
                reason,
                Enum::Known(DomainStateReason::Paused(why)) if why.is(DomainPausedReason::User)
            ))
        })
    }

    fn abort(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| abort(&connection.domain(vm)?))
    }

    fn allow_downtime(&self, vm: VmId, downtime: Duration) -> Result<(), HypervisorError> {
        let downtime_ms = u64::try_from(downtime.as_millis()).unwrap_or(u64::MAX);
        self.call(|connection| {
            Ok(connection.domain(vm)?.migrate_set_max_downtime(downtime_ms, 0).map(drop)?)
        })
    }

    fn hold_for_mirrors(&self, vm: VmId) -> Result<usize, HypervisorError> {
        self.call(|connection| connection.hold_for_mirrors(vm))
    }

    fn release_after_mirrors(&self, vm: VmId, mirrors: usize) -> Result<bool, HypervisorError> {
        self.call(|connection| {
            let qemu = Qemu(&connection.domain(vm)?);
            let have_begun = qemu.mirrors_begun()? >= mirrors;
            if have_begun {
                qemu.resume()?;
            }
            Ok(have_begun)
        })
    }

    fn written(&self, vm: VmId) -> Result<ByteCount, HypervisorError> {
        let record =
            self.call(|connection| connection.stats_of(vm, sys::VIR_DOMAIN_STATS_BLOCK))?;
        Ok(ByteCount(record.ok_or(HypervisorError::NotFound)?.counters().disk_write_bytes))
    }

    fn write_through(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| Qemu(&connection.domain(vm)?).write_through())
    }

    fn progress(&self, vm: VmId) -> Result<Option<MigrationProgress>, HypervisorError> {
        self.call(|connection| {
            let job = Job::of(&connection.domain(vm)?, 0)?;
            Ok(job.sends_guest().then(|| job.progress()))
        })
    }

    fn measure_dirty_rate(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| measure_dirty_rate(&connection.domain(vm)?))
    }

    fn dirty_rate(&self, vm: VmId) -> Result<Option<Bitrate>, HypervisorError> {
        self.call(|connection| {
            let record = connection.stats_of(vm, sys::VIR_DOMAIN_STATS_DIRTYRATE)?;
            Ok(record.and_then(|record| record.dirty_rate()))
        })
    }

    fn reclaim(&self, vm: VmId, guest: Guest) -> Result<Here, HypervisorError> {
        self.call(|connection| connection.reclaim(vm, guest))
    }

    fn plug(&self, link: &CardLink) -> Result<CardLink, HypervisorError> {
        self.call(|connection| network::plug(connection, link, self.bridge.as_ref()))
    }

    fn control_socket(&self) -> PathBuf {
        let named = self.uri.split(['?', '&']).find_map(|part| part.strip_prefix("socket="));
        let found = CONTROL_SOCKETS.into_iter().find(|path| Path::new(path).exists());
        PathBuf::from(named.or(found).unwrap_or(CONTROL_SOCKETS[1]))
    }
}

impl Connection {
    /// `default` is the bridge or network that cards are on which ask for none.
    fn send(
        &self,
        vm: VmId,
        guest: Guest,
        route: &Route,
        default: &str,
    ) -> Result<Duration, CallError> {
        let domain = self.domain(vm)?;
        if guest == Guest::Off {
            domain.create_with_flags(sys::VIR_DOMAIN_START_PAUSED)?;
        }
        let xml = domain.xml_desc(0)?;
        if let Some(why) = adjust::difference(&xml, &route.disks) {
            return Err(CallError::Refused(why.to_owned()));
        }
        let described = |flags| -> Result<String, CallError> {
            let secrets = sys::VIR_DOMAIN_XML_SECURE | sys::VIR_DOMAIN_XML_MIGRATABLE;
            let xml = places::translate(&domain.xml_desc(flags | secrets)?, &route.places);
            cards::replug(&xml, default, &route.cards)
                .map_err(|error| CallError::Refused(error.to_string()))
        };
        let uri = |socket| format!("unix://{}", route.socket(socket).display());
        let control = route.socket(MigrationSocket::Control);
        let other = format!("qemu+unix:///system?socket={}", control.display());
        let parameters = MigrateParameters {
            uri: Some(uri(MigrationSocket::Memory)),
            disks_uri: Some(uri(MigrationSocket::Disks)),
            dest_xml: Some(described(0)?),
            persist_xml: Some(described(sys::VIR_DOMAIN_XML_INACTIVE)?),
            parallel_connections: route.multifd.map(|count| count.get().into()),
            ..MigrateParameters::default()
        };
        let flags = sys::VIR_MIGRATE_LIVE
            | sys::VIR_MIGRATE_PEER2PEER
            | sys::VIR_MIGRATE_PAUSED
            | sys::VIR_MIGRATE_PERSIST_DEST
            | sys::VIR_MIGRATE_NON_SHARED_INC
            | sys::VIR_MIGRATE_AUTO_CONVERGE
            | sys::VIR_MIGRATE_ABORT_ON_ERROR
            | route.multifd.map_or(0, |_| sys::VIR_MIGRATE_PARALLEL);
        let stops_first = guest == Guest::Running && self.misses_writes(&xml)?;
        let stopped = Instant::now();
        if stops_first {
            tracing::warn!(%vm, "this QEMU loses writes of emulated guests that run meanwhile: it stands still");
            domain.suspend()?;
        }
        domain.migrate_to_uri3(Some(&other), parameters, flags)?;
        if stops_first {
            return Ok(stopped.elapsed());
        }
        let job = Job::of(&domain, sys::VIR_DOMAIN_JOB_STATS_COMPLETED).unwrap_or_default();
        Ok(job.progress.downtime_expected.into())
    }

    fn hold_for_mirrors(&self, vm: VmId) -> Result<usize, CallError> {
        let domain = self.domain(vm)?;
        let is_mirrored = |disk: &&str| {
            disk.contains("<source ")
                && !disk.contains("<readonly/>")
                && !disk.contains("<shareable/>")
        };
        let mirrors = adjust::disks(&domain.xml_desc(0)?).filter(is_mirrored).count();
        let may_write = mirrors > 0 && domain.state()?.0 == DomainState::Running.into();
        if !may_write || !Qemu(&domain).version()?.misses_early_writes() {
            return Ok(0);
        }
        domain.suspend()?;
        if self.whereabouts(vm)? != Whereabouts::Halted {
            // Whoever cleared up after it may have found the guest running still.
            domain.resume()?;
            return Err(CallError::Refused("the migration has ended meanwhile".to_owned()));
        }
        Ok(mirrors)
    }

    fn whereabouts(&self, vm: VmId) -> Result<Whereabouts, CallError> {
        let domain = self.domain(vm)?;
        let (_, reason) = domain.state()?;
        Ok(match &reason {
            // Only who sends it knows how long one has stood still that did so all the while.
            reason if was_sent(reason) && !self.misses_writes(&domain.xml_desc(0)?)? => {
                Whereabouts::Left
            }
            Enum::Known(DomainStateReason::Paused(why))
                if why.is(DomainPausedReason::Migration) =>
            {
                Whereabouts::Halted
            }
            _ => Whereabouts::Here,
        })
    }

    /// Whether the guest described by `xml` would arrive damaged if it ran while it is sent. Emulators before
    /// [`SEES_ALL_WRITES`] do not notice all that such a guest writes; with KVM the kernel does.
    fn misses_writes(&self, xml: &str) -> Result<bool, CallError> {
        let is_emulated = adjust::attribute(xml, "domain", "type") == Some("qemu");
        Ok(is_emulated && self.hypervisor_version()? < SEES_ALL_WRITES)
    }

    fn reclaim(&self, vm: VmId, guest: Guest) -> Result<Here, CallError> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(Here::Off),
            other => other?,
        };
        let deadline = Instant::now() + ABORT_LIMIT;
        while Job::of(&domain, 0)?.sends_guest() {
            if Instant::now() > deadline {
                return Err(CallError::Refused("an earlier migration does not end".to_owned()));
            }
            // Refused when it has just ended.
            let _ = abort(&domain);
            std::thread::sleep(ABORT_PAUSE);
        }
        let (state, reason) = domain.state()?;
        if state == DomainState::Paused.into() {
            // libvirt's own reason for a guest that was running is the migration.
            let was_started_paused = matches!(
                &reason,
                Enum::Known(DomainStateReason::Paused(why)) if why.is(DomainPausedReason::User)
            );
            if guest == Guest::Off && was_started_paused {
                domain.destroy()?;
                return Ok(Here::Off);
            }
            self.resume(vm)?;
            return Ok(Here::Alive);
        }
        let is_alive = state == DomainState::Running.into() || state == DomainState::Blocked.into();
        Ok(match was_sent(&reason) {
            _ if is_alive => Here::Alive,
            true => Here::Sent,
            false => Here::Off,
        })
    }
}

/// Whether a domain is off for this reason: all of it is on another host. libvirt gives it only after the other
/// daemon has said so.
fn was_sent(reason: &DomainStateReasonEnum) -> bool {
    matches!(
        reason,
        Enum::Known(DomainStateReason::Shutoff(why)) if why.is(DomainShutoffReason::Migrated)
    )
}

fn abort(domain: &Domain) -> Result<(), CallError> {
    // SAFETY: the domain is alive as long as `domain`.
    if unsafe { sys::virDomainAbortJob(domain.as_ptr()) } < 0 {
        return Err(Error::last_error().into());
    }
    Ok(())
}

/// By pages picked at random, whose content is looked at twice: that holds up no guest.
fn measure_dirty_rate(domain: &Domain) -> Result<(), CallError> {
    let by_samples = sys::VIR_DOMAIN_DIRTYRATE_MODE_PAGE_SAMPLING;
    // SAFETY: the domain is alive as long as `domain`.
    let begun = unsafe {
        sys::virDomainStartDirtyRateCalc(domain.as_ptr(), DIRTY_RATE_SECONDS, by_samples)
    };
    if begun < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

/// What libvirt does with a domain in the background.
#[derive(Debug, Default)]
struct Job {
    operation: u64,
    progress: MigrationProgress,
    page_bytes: u64,
    dirty_pages_per_s: u64,
}

impl Job {
    /// The job that `flags` mean: the one under way, unless they say otherwise.
    fn of(domain: &Domain, flags: u32) -> Result<Self, CallError> {
        let (mut kind, mut count) = (0, 0);
        let mut params: sys::virTypedParameterPtr = std::ptr::null_mut();
        // SAFETY: the domain is alive as long as `domain`; libvirt writes the list that it made to
        // `params`, and that is freed below.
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
            // A domain that is off does nothing.
            let idle = error.is(ErrorNumber::OperationInvalid);
            return if idle { Ok(Self::default()) } else { Err(error) };
        }
        let mut job = Self::default();
        if !params.is_null() {
            job.read(params, count);
            // SAFETY: it was made for us and is read to its end.
            unsafe { sys::virTypedParamsFree(params, count) };
        }
        Ok(job)
    }

    fn read(&mut self, params: sys::virTypedParameterPtr, count: c_int) {
        // SAFETY: libvirt gave `count` parameters, whose names end with a NUL.
        let params =
            unsafe { std::slice::from_raw_parts(params, usize::try_from(count).unwrap_or(0)) };
        for param in params {
            // SAFETY: as above.
            let name = unsafe { CStr::from_ptr(param.field.as_ptr()) };
            if let (Ok(name), Some(value)) = (name.to_str(), number(param)) {
                self.take(name, value);
            }
        }
    }

    /// Takes one named number, as libvirt-domain.h describes it at `VIR_DOMAIN_JOB_...`.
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
