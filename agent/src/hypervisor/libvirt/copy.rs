//! Point-in-time copies of a running domain's disks.
//!
//! libvirt mirrors each disk to its copy until they are in sync. The guest agent, if present, then
//! freezes the file systems, and the guest is paused for a few milliseconds while all mirrors are
//! detached, so the copies are mutually consistent. Some QEMU versions also need a pause while the
//! mirrors start. The domain never switches to the copies, so a failure cannot lose data.

#![allow(unsafe_code)]

mod pivot;
mod target_links;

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

use super::adjust::{attribute, disks};
use super::connection::Connection;
use super::qemu::QemuMonitor;
use super::{CallError, CallResult, guest_agent, ownership};
use crate::disk::{DiskCopy, DiskLocation, mirror_target};
use crate::hypervisor::domain_xml::source;
use crate::hypervisor::migrations::{MIRROR_START_FAILED, MIRROR_START_TIMEOUT};
use crate::hypervisor::xml::XmlWriter;
use target_links::TargetLinks;

/// Polling interval for mirror progress.
const POLL: Duration = Duration::from_millis(100);
/// Polling interval for mirror progress while the guest is paused.
const POLL_WHILE_PAUSED: Duration = Duration::from_millis(2);
/// Time allowed for disk mirrors to catch up with the guest's writes. It applies once before the
/// guest is paused and again while it is paused.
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
    fn while_paused(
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
    pub(super) fn copy_disks(
        &self,
        vm: VmId,
        copies: &[DiskCopy],
        copy_pauses: &CopyPauses,
        should_abort: &dyn Fn() -> bool,
    ) -> CallResult<Vec<DiskCopy>> {
        let domain = match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => return Ok(copies.to_vec()),
            other => other?,
        };
        if !domain.is_active()? {
            return Ok(copies.to_vec());
        }
        let xml = domain.xml_desc(0)?;
        end_mirrors(&domain, &xml)?;
        if copies.is_empty() {
            // A previous agent process may have exited while the guest's file systems were frozen.
            guest_agent::thaw_if_connected(&domain);
            return Ok(Vec::new());
        }
        let is_open = |copy: &DiskCopy| disk_at(&xml, &copy.from.resolve().0).is_some();
        let (mut open, closed): (Vec<_>, Vec<_>) = copies.iter().cloned().partition(is_open);
        for copy in &mut open {
            copy.from = copy.from.resolve().0;
        }
        let _links = TargetLinks::substitute(vm, &mut open);
        self.define_secrets(&Vec::from_iter(open.iter().map(|copy| copy.to.clone())))?;
        let finish = || {
            // Freezing the guest's file systems flushed more data to disk. Mirror that data before
            // pausing the guest, to keep the pause short.
            await_synced(&domain, &open, POLL)?;
            copy_pauses.while_paused(vm, &domain, || detach_mirrors(&domain, &open))
        };
        let copied = start_copies(vm, &domain, &open, copy_pauses, should_abort)
            .and_then(|()| await_ready(&domain, &open, should_abort))
            .and_then(|()| guest_agent::with_frozen_file_systems(&domain, finish));
        if copied.is_err() {
            if !domain.is_active()? {
                return Err(CallError::Busy("the VM stopped during a disk copy".to_owned()));
            }
            end_mirrors(&domain, &domain.xml_desc(0)?)?;
        }
        copied.map(|()| closed)
    }
}

/// Starts a mirror job for each copy, with the precautions that QEMU needs to miss no data.
fn start_copies(
    vm: VmId,
    domain: &Domain,
    copies: &[DiskCopy],
    copy_pauses: &CopyPauses,
    should_abort: &dyn Fn() -> bool,
) -> CallResult<()> {
    for DiskCopy { to, base, .. } in copies {
        let Some((image, _)) = base else { continue };
        mirror_target::prepare(to, image.virtual_size.0)
            .map_err(|error| CallError::Refused(format!("cannot prepare {to}: {error}")))?;
    }
    match QemuMonitor(domain).version()?.misses_early_writes() {
        true => begin_mirrors_paused(vm, domain, copies, copy_pauses, should_abort),
        false => begin_mirrors(domain, copies),
    }
}

fn begin_mirrors(domain: &Domain, copies: &[DiskCopy]) -> CallResult<()> {
    copies.iter().try_for_each(|copy| begin_mirror(domain, copy))
}

/// Starts the disk mirror jobs with the guest paused, because some QEMU versions miss guest writes
/// while a mirror job starts.
fn begin_mirrors_paused(
    vm: VmId,
    domain: &Domain,
    copies: &[DiskCopy],
    copy_pauses: &CopyPauses,
    should_abort: &dyn Fn() -> bool,
) -> CallResult<()> {
    // Run throwaway mirror jobs first, to shorten the guest's pause while the real jobs start. When
    // a job starts, QEMU zeroes its target file unless the file has a backing image. Zeroing is
    // slow only the first time, because it must allocate the qcow2 tables.
    let bare: Vec<DiskCopy> = copies.iter().filter(|copy| copy.base.is_none()).cloned().collect();
    begin_mirrors(domain, &bare)?;
    await_started(domain, &bare, || check_not_cancelled(should_abort))?;
    bare.iter().try_for_each(|copy| end_mirror(domain, &target_of(domain, &copy.from)?))?;
    // Check for cancellation before pausing the guest. A migration may have started and cancelled
    // this copy, and libvirt would refuse to resume the migrating guest.
    check_not_cancelled(should_abort)?;
    let deadline = Instant::now() + MIRROR_START_TIMEOUT;
    copy_pauses.while_paused(vm, domain, || {
        begin_mirrors(domain, copies)?;
        await_started(domain, copies, || match Instant::now() < deadline {
            true => check_not_cancelled(should_abort),
            false => Err(CallError::Refused(MIRROR_START_FAILED.to_owned())),
        })
    })
}

fn await_started(
    domain: &Domain,
    copies: &[DiskCopy],
    check_deadline: impl Fn() -> CallResult<()>,
) -> CallResult<()> {
    while QemuMonitor(domain).mirrors_started()? < copies.len() {
        // Call `is_ready` only for its error, which reports a failed disk mirror job.
        is_ready(domain, copies)?;
        check_deadline()?;
        thread::sleep(POLL_WHILE_PAUSED);
    }
    Ok(())
}

/// Waits until every mirror is in libvirt's ready state.
fn await_ready(
    domain: &Domain,
    copies: &[DiskCopy],
    should_abort: &dyn Fn() -> bool,
) -> CallResult<()> {
    while !is_ready(domain, copies)? {
        check_not_cancelled(should_abort)?;
        thread::sleep(POLL);
    }
    Ok(())
}

fn check_not_cancelled(should_abort: &dyn Fn() -> bool) -> CallResult<()> {
    match should_abort() {
        true => Err(CallError::Busy("the disk copy was cancelled".to_owned())),
        false => Ok(()),
    }
}

fn is_ready(domain: &Domain, copies: &[DiskCopy]) -> CallResult<bool> {
    let xml = domain.xml_desc(0)?;
    copies.iter().try_fold(true, |all, copy| {
        let text = "cannot copy disk: the mirror job failed, possibly for lack of disk space";
        let ready =
            mirror_of(&xml, &copy.from).ok_or_else(|| CallError::Refused(text.to_owned()))?;
        Ok(all && ready == Some("yes"))
    })
}

/// Waits for a paused guest's disk mirrors to copy all pending data, then ends the mirror jobs.
fn detach_mirrors(domain: &Domain, copies: &[DiskCopy]) -> CallResult<()> {
    if !await_synced(domain, copies, POLL_WHILE_PAUSED)? {
        return Err(CallError::Busy("timed out waiting for disk mirrors to sync".to_owned()));
    }
    copies.iter().try_for_each(|copy| end_mirror(domain, &target_of(domain, &copy.from)?))
}

/// Waits until the mirrors have no pending data. Returns `false` on timeout, which can happen while
/// the guest writes.
fn await_synced(domain: &Domain, copies: &[DiskCopy], poll: Duration) -> CallResult<bool> {
    let deadline = Instant::now() + SYNC_TIMEOUT;
    for copy in copies {
        let target = target_of(domain, &copy.from)?;
        while !is_synced(domain, &target)? {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(poll);
        }
    }
    Ok(true)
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
    source::render(&mut xml, &copy.to, copy.is_shared);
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
