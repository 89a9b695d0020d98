//! Block jobs of a running domain: moving a disk by a mirror, and pulling in a backing file.
//!
//! For a move, the guest is paused from before the pivot until the caller has recorded it durably.
//! During that time both disks have the same content, so a crash loses no write, whichever one is used
//! next. Some QEMU versions also need a pause while the mirror starts.

#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::CString;
use std::mem::MaybeUninit;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::VmId;
use parking_lot::Mutex;
use virt::domain::{Domain, DomainState};
use virt::error::{Error, ErrorNumber};
use virt::sys;

use super::adjust::{attribute, disks, grow_device};
use super::connection::Connection;
use super::qemu::QemuMonitor;
use super::{CallError, CallResult, ownership};
use crate::disk::progress::CopyObserver;
use crate::disk::{DiskCopy, DiskLocation, StorageResult, mirror_target};
use crate::hypervisor::DomainDisk;
use crate::hypervisor::domain_xml::source;
use crate::hypervisor::migrations::{MIRROR_START_FAILED, MIRROR_START_TIMEOUT};
use crate::hypervisor::xml::XmlWriter;

/// Polling interval for mirror progress.
const POLL: Duration = Duration::from_millis(100);
/// Polling interval for mirror progress while the guest is paused.
const POLL_WHILE_PAUSED: Duration = Duration::from_millis(2);
/// Time allowed for a mirror to catch up with the guest's writes before the guest is paused.
const SYNC_TIMEOUT: Duration = Duration::from_secs(10);

/// Guests that are paused for a disk copy. The driver reports them as running, so that the
/// reconciler does not resume them too early.
#[derive(Debug, Default)]
pub(super) struct CopyPauses(Mutex<BTreeSet<VmId>>);

impl CopyPauses {
    pub(super) fn contains(&self, vm: VmId) -> bool {
        self.0.lock().contains(&vm)
    }

    /// Reports the guest as running while `work` keeps it paused.
    pub(super) fn report_running<T>(&self, vm: VmId, work: impl FnOnce() -> T) -> T {
        self.0.lock().insert(vm);
        let result = work();
        self.0.lock().remove(&vm);
        result
    }

    /// Runs `work` with the guest paused.
    pub(super) fn while_paused(
        &self,
        vm: VmId,
        domain: &Domain,
        work: impl FnOnce() -> CallResult<()>,
    ) -> CallResult<()> {
        let runs = || domain.state().map(|(state, _)| state == DomainState::Running.into());
        let work = || {
            work()?;
            match runs()? {
                true => Err(CallError::Busy("the guest was resumed during a disk copy".to_owned())),
                false => Ok(()),
            }
        };
        if !runs()? {
            return work();
        }
        self.0.lock().insert(vm);
        let done = domain.suspend().map_err(CallError::from).and_then(|()| work());
        // Try twice to resume the guest. If both attempts fail, the guest stays paused. The VM's
        // reconciler then handles it as if a user had run `virsh suspend`.
        let _ = domain.resume().or_else(|_| domain.resume());
        self.0.lock().remove(&vm);
        done
    }
}

impl Connection {
    /// See [`crate::hypervisor::migrations::MigrationDriver::end_block_copies`].
    pub(super) fn end_block_copies(&self, vm: VmId) -> CallResult<Vec<DiskLocation>> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(Vec::new()),
            other => other?,
        };
        if !domain.is_active()? {
            return Ok(Vec::new());
        }
        end_mirrors(&domain, &domain.xml_desc(0)?)?;
        Ok(disks(&domain.xml_desc(0)?).filter_map(source::of_disk).collect())
    }

    /// See [`crate::hypervisor::migrations::MigrationDriver::move_disk`].
    pub(super) fn move_disk(
        &self,
        vm: VmId,
        copy: &DiskCopy,
        pauses: &CopyPauses,
        observer: &dyn CopyObserver,
        commit: &dyn Fn() -> StorageResult<()>,
    ) -> CallResult<()> {
        let domain = self.domain(vm)?;
        let xml = domain.xml_desc(0)?;
        let cache = disk_at(&xml, &copy.from).and_then(|disk| attribute(disk, "driver", "cache"));
        // The copy would inherit the mode, and lose cached writes if the paths to its device failed.
        if copy.is_shared
            && copy.to.device().is_some()
            && !matches!(cache, Some("none" | "directsync"))
        {
            let text = "the disk uses the host's page cache; stop the VM to move it onto a SAN";
            return Err(CallError::Refused(text.to_owned()));
        }
        QemuMonitor(&domain).activate_disks()?;
        let mirror =
            Mirror { domain: &domain, disk: target_of(&domain, &copy.from)?, copy, observer };
        mirror.match_sizes()?;
        mirror.start(vm, pauses)?;
        mirror.await_ready()?;
        self.record_writers(vm)?;
        // The pivot copies the rest, so a guest that keeps writing only makes its pause longer.
        let deadline = Instant::now() + SYNC_TIMEOUT;
        while !is_synced(&domain, &mirror.disk)? && Instant::now() < deadline {
            thread::sleep(POLL);
        }
        mirror.check_not_cancelled()?;
        let was_running = domain.state()?.0 == DomainState::Running.into();
        if was_running {
            domain.suspend()?;
        }
        pivot(&domain, copy)?;
        commit()?;
        if was_running {
            domain.resume()?;
        }
        Ok(())
    }
}

/// The mirror job of one disk.
struct Mirror<'a> {
    domain: &'a Domain,
    /// The disk's target name, such as `vda`.
    disk: PathBuf,
    copy: &'a DiskCopy,
    observer: &'a dyn CopyObserver,
}

impl Mirror<'_> {
    /// Grows the guest's disk if the pool has made the copy larger. QEMU mirrors only equal sizes.
    fn match_sizes(&self) -> CallResult<()> {
        let (DiskCopy { from, to, .. }, target) = (self.copy, self.disk.to_string_lossy());
        let size = to.size()?;
        if self.domain.block_info(&target, 0)?.capacity < size.0 {
            let size = grow_device(from, size)?;
            self.domain.block_resize(&target, size.0, sys::VIR_DOMAIN_BLOCK_RESIZE_BYTES)?;
        }
        Ok(())
    }

    /// Starts the job, with the precautions that QEMU needs to miss no data.
    fn start(&self, vm: VmId, pauses: &CopyPauses) -> CallResult<()> {
        let (domain, DiskCopy { to, base, .. }) = (self.domain, self.copy);
        if let Some((image, _)) = base {
            mirror_target::prepare(to, image.virtual_size.0)
                .map_err(|error| CallError::Refused(format!("cannot prepare {to}: {error}")))?;
        }
        if !QemuMonitor(domain).version()?.misses_early_writes() {
            return begin_mirror(domain, self.copy);
        }
        // QEMU zeroes a target without a backing image when the job starts. That is slow only the first
        // time, so a throwaway job shortens the guest's pause.
        if base.is_none() {
            self.begin_and_await_start(None)?;
            end_mirror(domain, &self.disk)?;
        }
        // A migration may have cancelled this copy, and libvirt would refuse to resume its guest.
        self.check_not_cancelled()?;
        let deadline = Instant::now() + MIRROR_START_TIMEOUT;
        pauses.while_paused(vm, domain, || self.begin_and_await_start(Some(deadline)))
    }

    fn begin_and_await_start(&self, deadline: Option<Instant>) -> CallResult<()> {
        begin_mirror(self.domain, self.copy)?;
        while QemuMonitor(self.domain).mirrors_started()? == 0 {
            // Only the error matters, which reports a failed job.
            self.is_ready()?;
            if deadline.is_some_and(|deadline| Instant::now() > deadline) {
                return Err(CallError::Refused(MIRROR_START_FAILED.to_owned()));
            }
            self.check_not_cancelled()?;
            thread::sleep(POLL_WHILE_PAUSED);
        }
        Ok(())
    }

    fn await_ready(&self) -> CallResult<()> {
        while !self.is_ready()? {
            if let Some(job) = block_job(self.domain, &self.disk)?.filter(|job| job.end > 0) {
                self.observer.report(job.cur as f64 / job.end as f64);
            }
            self.check_not_cancelled()?;
            thread::sleep(POLL);
        }
        Ok(())
    }

    fn check_not_cancelled(&self) -> CallResult<()> {
        match self.observer.should_abort() {
            true => Err(CallError::Busy("the disk copy was cancelled".to_owned())),
            false => Ok(()),
        }
    }

    fn is_ready(&self) -> CallResult<bool> {
        let text = "cannot copy disk: the mirror job failed, possibly for lack of disk space";
        let xml = self.domain.xml_desc(0)?;
        let ready =
            mirror_of(&xml, &self.copy.from).ok_or_else(|| CallError::Refused(text.to_owned()))?;
        Ok(ready == Some("yes"))
    }
}

fn pivot(domain: &Domain, copy: &DiskCopy) -> CallResult<()> {
    abort_job(domain, &target_of(domain, &copy.from)?, sys::VIR_DOMAIN_BLOCK_JOB_ABORT_PIVOT)?;
    let has_switched = domain.is_active()? && disk_at(&domain.xml_desc(0)?, &copy.to).is_some();
    let failed = || CallError::Refused("the guest did not switch to the copy".to_owned());
    has_switched.then_some(()).ok_or_else(failed)
}

/// Aborts all mirror jobs of a domain, leaving their copies unusable.
fn end_mirrors(domain: &Domain, xml: &str) -> CallResult<()> {
    for disk in disks(xml).filter(|disk| disk.contains("<mirror ")) {
        if let Some(target) = attribute(disk, "target", "dev") {
            end_mirror(domain, Path::new(target))?;
        }
    }
    Ok(())
}

/// Returns the `ready` attribute of the disk's mirror, or `None` if it has none.
fn mirror_of<'a>(xml: &'a str, location: &DiskLocation) -> Option<Option<&'a str>> {
    let disk = disk_at(xml, location)?;
    disk.contains("<mirror ").then(|| attribute(disk, "mirror", "ready"))
}

fn disk_at<'a>(xml: &'a str, location: &DiskLocation) -> Option<&'a str> {
    disks(xml).find(|disk| source::of_disk(disk).as_ref() == Some(location))
}

/// Returns the target name of a disk, such as `vda`.
fn target_of(domain: &Domain, location: &DiskLocation) -> CallResult<PathBuf> {
    let xml = domain.xml_desc(0)?;
    let target = disk_at(&xml, location).and_then(|disk| attribute(disk, "target", "dev"));
    let missing = || CallError::Busy(format!("the guest has no disk {location}"));
    target.map(PathBuf::from).ok_or_else(missing)
}

fn begin_mirror(domain: &Domain, copy: &DiskCopy) -> CallResult<()> {
    let mut xml = XmlWriter::default();
    xml.open("disk", &[("type", source::disk_type(&copy.to))]);
    xml.empty("driver", &[("type", copy.to.resolve().1.as_str())]);
    source::render(
        &mut xml,
        &DomainDisk { is_shared: copy.is_shared, ..DomainDisk::writable(copy.to.clone()) },
    );
    xml.close("disk");
    let disk = text(&target_of(domain, &copy.from)?)?;
    let xml = xml.into_text();
    ownership::grant(domain, &xml)?;
    let xml = CString::new(xml).map_err(Error::from)?;
    // A copy without a base must also get the data in the source's backing files.
    let flags = copy.base.as_ref().map_or(0, |_| sys::VIR_DOMAIN_BLOCK_COPY_SHALLOW)
        | sys::VIR_DOMAIN_BLOCK_COPY_REUSE_EXT
        | sys::VIR_DOMAIN_BLOCK_COPY_TRANSIENT_JOB;
    // SAFETY: the domain and both strings outlive the call, and the parameter list is empty.
    let started = unsafe {
        sys::virDomainBlockCopy(
            domain.as_ptr(),
            disk.as_ptr(),
            xml.as_ptr(),
            std::ptr::null_mut(),
            0,
            flags,
        )
    };
    if started < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

/// Whether the mirror of the disk at `path` has no pending data.
fn is_synced(domain: &Domain, path: &Path) -> CallResult<bool> {
    Ok(block_job(domain, path)?.is_none_or(|job| job.cur == job.end))
}

/// Starts a block pull of the disk at `path`.
pub(super) fn start_pull(domain: &Domain, path: &Path) -> CallResult<()> {
    let disk = text(path)?;
    // SAFETY: the domain and string outlive the call.
    let started = unsafe { sys::virDomainBlockPull(domain.as_ptr(), disk.as_ptr(), 0, 0) };
    if started < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

/// Returns the progress of the block job of the disk at `path`, if it has one.
pub(super) fn block_job(
    domain: &Domain,
    path: &Path,
) -> CallResult<Option<sys::virDomainBlockJobInfo>> {
    let disk = text(path)?;
    let mut info = MaybeUninit::<sys::virDomainBlockJobInfo>::zeroed();
    // SAFETY: the domain and string outlive the call, and `info` holds only integers.
    let info = unsafe {
        let found =
            sys::virDomainGetBlockJobInfo(domain.as_ptr(), disk.as_ptr(), info.as_mut_ptr(), 0);
        if found < 0 {
            return Err(Error::last_error().into());
        }
        (found > 0).then_some(info.assume_init())
    };
    Ok(info)
}

/// Ends the mirror job of `disk`, a path or a target such as `vda`. If the job was ready, the copy
/// is complete.
fn end_mirror(domain: &Domain, disk: &Path) -> CallResult<()> {
    abort_job(domain, disk, 0)
}

fn abort_job(domain: &Domain, disk: &Path, flags: u32) -> CallResult<()> {
    let disk = text(disk)?;
    // SAFETY: the domain and string outlive the call.
    let ended = unsafe { sys::virDomainBlockJobAbort(domain.as_ptr(), disk.as_ptr(), flags) };
    if ended < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

fn text(path: &Path) -> CallResult<CString> {
    Ok(CString::new(path.to_string_lossy().as_bytes()).map_err(Error::from)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_ready_when_libvirt_says_so() {
        let disk = |mirror: &str| {
            format!(
                "<disk type='file' device='disk'>\n<source file='/vms/a/disk.qcow2' index='1'/>\n\
                 <backingStore/>\n{mirror}<target dev='vda' bus='virtio'/>\n</disk>"
            )
        };
        let mirror = |ready| {
            format!(
                "<mirror type='file' file='/vms/b/disk.qcow2' format='qcow2' job='copy'{ready}>\n\
                 <source file='/vms/b/disk.qcow2'/>\n</mirror>\n"
            )
        };
        let path = &DiskLocation::File("/vms/a/disk.qcow2".into());
        assert_eq!(mirror_of(&disk(""), path), None);
        assert_eq!(mirror_of(&disk(&mirror("")), path), Some(None));
        assert_eq!(mirror_of(&disk(&mirror(" ready='yes'")), path), Some(Some("yes")));
        assert_eq!(
            mirror_of(&disk(&mirror("")), &DiskLocation::File("/vms/b/disk.qcow2".into())),
            None
        );
    }
}
