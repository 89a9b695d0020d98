//! Copies of the disks of a domain that runs.
//!
//! libvirt mirrors each disk into its copy until both are the same, writes of the guest included. Then the guest
//! writes out what its file systems have in memory, if there is an agent in it, and stands still for as long as it
//! takes to part them all, some milliseconds, so that they are of one moment.
//! Under some versions of QEMU it also stands still while the mirrors begin.
//! The domain itself stays on its own disks throughout: whatever breaks, it has lost nothing.

#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::CString;
use std::mem::MaybeUninit;
use std::path::Path;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use novacron_protocol::VmId;
use virt::domain::{Domain, DomainState};
use virt::error::{Error, ErrorNumber};
use virt::sys;

use super::CallError;
use super::adjust::{attribute, disks};
use super::connection::Connection;
use super::guest;
use super::qemu::Qemu;
use crate::hypervisor::migrations::{BEGUN_WITHIN, NOT_BEGUN};
use crate::hypervisor::xml::{Xml, escape};
use crate::vm_files::DiskCopy;

/// How often a copy is looked at.
const POLL: Duration = Duration::from_millis(100);
/// The same while the guest stands still.
const POLL_STANDING: Duration = Duration::from_millis(2);
/// How long a guest's disks may take for the last of it, while it runs and while it stands still.
const EVEN_WITHIN: Duration = Duration::from_secs(10);

/// Guests that stand still for a copy of their disks. To everybody else they run: whoever saw them paused would
/// let them go on too early.
#[derive(Debug, Default)]
pub(super) struct Standing(Mutex<BTreeSet<VmId>>);

impl Standing {
    pub(super) fn contains(&self, vm: VmId) -> bool {
        self.vms().contains(&vm)
    }

    /// Does `work` while the guest stands still.
    fn hold(
        &self,
        vm: VmId,
        domain: &Domain,
        work: impl FnOnce() -> Result<(), CallError>,
    ) -> Result<(), CallError> {
        let runs = || domain.state().map(|(state, _)| state == DomainState::Running.into());
        let work = || {
            work()?;
            match runs()? {
                true => {
                    Err(CallError::Busy("it was resumed while it had to stand still".to_owned()))
                }
                false => Ok(()),
            }
        };
        if !runs()? {
            return work();
        }
        self.vms().insert(vm);
        let done = domain.suspend().map_err(CallError::from).and_then(|()| work());
        // Where this fails twice, the guest is seen to be paused from now on, as if somebody had done that.
        let _ = domain.resume().or_else(|_| domain.resume());
        self.vms().remove(&vm);
        done
    }

    fn vms(&self) -> MutexGuard<'_, BTreeSet<VmId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Connection {
    pub(super) fn copy_disks(
        &self,
        vm: VmId,
        copies: &[DiskCopy],
        standing: &Standing,
        is_vain: &dyn Fn() -> bool,
    ) -> Result<Vec<DiskCopy>, CallError> {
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
            // Whoever made the copy that was given up may have ended while they were frozen.
            guest::thaw_left(&domain);
            return Ok(Vec::new());
        }
        let is_open = |copy: &DiskCopy| disk_at(&xml, &copy.from).is_some();
        let (open, closed): (Vec<_>, Vec<_>) = copies.iter().cloned().partition(is_open);
        let parted = || {
            // What the guest has just written out, it need not stand still for.
            await_even(&domain, &open, POLL)?;
            standing.hold(vm, &domain, || part(&domain, &open))
        };
        let begun = match Qemu(&domain).version()?.misses_early_writes() {
            true => begin_standing(vm, &domain, &open, standing, is_vain),
            false => begin_mirrors(&domain, &open),
        };
        let copied = begun
            .and_then(|()| await_ready(&domain, &open, is_vain))
            .and_then(|()| guest::quieted(&domain, parted));
        if copied.is_err() {
            if !domain.is_active()? {
                return Err(CallError::Busy("it went off while its disks were copied".to_owned()));
            }
            end_mirrors(&domain, &domain.xml_desc(0)?)?;
        }
        copied.map(|()| closed)
    }
}

fn begin_mirrors(domain: &Domain, copies: &[DiskCopy]) -> Result<(), CallError> {
    copies.iter().try_for_each(|copy| begin_mirror(domain, copy))
}

/// The same while the guest stands still, until each mirror sees what it writes.
fn begin_standing(
    vm: VmId,
    domain: &Domain,
    copies: &[DiskCopy],
    standing: &Standing,
    is_vain: &dyn Fn() -> bool,
) -> Result<(), CallError> {
    // QEMU first zeroes a copy that stands on no image. Most of that time goes into making its tables, so a first try,
    // for which the guest runs, has them made.
    let bare: Vec<DiskCopy> = copies.iter().filter(|copy| copy.base.is_none()).cloned().collect();
    begin_mirrors(domain, &bare)?;
    await_begun(domain, &bare, || check_wanted(is_vain))?;
    bare.iter().try_for_each(|copy| end_mirror(domain, &copy.from))?;
    // As when the guest has begun to migrate: libvirt would not let it go on.
    check_wanted(is_vain)?;
    let deadline = Instant::now() + BEGUN_WITHIN;
    standing.hold(vm, domain, || {
        begin_mirrors(domain, copies)?;
        await_begun(domain, copies, || match Instant::now() < deadline {
            true => check_wanted(is_vain),
            false => Err(CallError::Refused(NOT_BEGUN.to_owned())),
        })
    })
}

fn await_begun(
    domain: &Domain,
    copies: &[DiskCopy],
    check_patience: impl Fn() -> Result<(), CallError>,
) -> Result<(), CallError> {
    while Qemu(domain).mirrors_begun()? < copies.len() {
        // Fails when one has ended.
        is_ready(domain, copies)?;
        check_patience()?;
        thread::sleep(POLL_STANDING);
    }
    Ok(())
}

/// Returns when each copy is the same as its disk, and stays so.
fn await_ready(
    domain: &Domain,
    copies: &[DiskCopy],
    is_vain: &dyn Fn() -> bool,
) -> Result<(), CallError> {
    while !is_ready(domain, copies)? {
        check_wanted(is_vain)?;
        thread::sleep(POLL);
    }
    Ok(())
}

fn check_wanted(is_vain: &dyn Fn() -> bool) -> Result<(), CallError> {
    match is_vain() {
        true => Err(CallError::Busy("nobody wants the copy any more".to_owned())),
        false => Ok(()),
    }
}

fn is_ready(domain: &Domain, copies: &[DiskCopy]) -> Result<bool, CallError> {
    let xml = domain.xml_desc(0)?;
    copies.iter().try_fold(true, |all, copy| {
        let text = "a disk could not be copied, as when there is no room for it";
        let ready =
            mirror_of(&xml, &copy.from).ok_or_else(|| CallError::Refused(text.to_owned()))?;
        Ok(all && ready == Some("yes"))
    })
}

/// Parts copies and disks, which nobody writes to.
fn part(domain: &Domain, copies: &[DiskCopy]) -> Result<(), CallError> {
    if !await_even(domain, copies, POLL_STANDING)? {
        return Err(CallError::Busy("its disks take too long for the last of it".to_owned()));
    }
    copies.iter().try_for_each(|copy| end_mirror(domain, &copy.from))
}

/// Waits until nothing is left to be copied, which may never be while a guest writes. Says whether it is so.
fn await_even(domain: &Domain, copies: &[DiskCopy], poll: Duration) -> Result<bool, CallError> {
    let deadline = Instant::now() + EVEN_WITHIN;
    for copy in copies {
        while !is_even(domain, &copy.from)? {
            if Instant::now() > deadline {
                return Ok(false);
            }
            thread::sleep(poll);
        }
    }
    Ok(true)
}

/// Ends all mirrors of a domain; their copies are of no use.
fn end_mirrors(domain: &Domain, xml: &str) -> Result<(), CallError> {
    for disk in disks(xml).filter(|disk| disk.contains("<mirror ")) {
        if let Some(target) = attribute(disk, "target", "dev") {
            end_mirror(domain, Path::new(target))?;
        }
    }
    Ok(())
}

/// Whether the copy of the disk at `path` is ready to be parted from it, in libvirt's word; `None` without a
/// copy.
fn mirror_of<'a>(xml: &'a str, path: &Path) -> Option<Option<&'a str>> {
    let disk = disk_at(xml, path)?;
    disk.contains("<mirror ").then(|| attribute(disk, "mirror", "ready"))
}

fn disk_at<'a>(xml: &'a str, path: &Path) -> Option<&'a str> {
    let path = escape(&path.to_string_lossy());
    disks(xml).find(|disk| attribute(disk, "source", "file") == Some(&path))
}

fn begin_mirror(domain: &Domain, copy: &DiskCopy) -> Result<(), CallError> {
    let mut xml = Xml::default();
    xml.open("disk", &[("type", "file")]);
    xml.empty("driver", &[("type", "qcow2")]);
    xml.empty("source", &[("file", &copy.to.to_string_lossy())]);
    xml.close("disk");
    let (disk, xml) = (text(&copy.from)?, CString::new(xml.into_text()).map_err(Error::from)?);
    let flags = sys::VIR_DOMAIN_BLOCK_COPY_SHALLOW
        | sys::VIR_DOMAIN_BLOCK_COPY_REUSE_EXT
        | sys::VIR_DOMAIN_BLOCK_COPY_TRANSIENT_JOB;
    // SAFETY: the domain is alive as long as `domain`, both texts during the call; there are no parameters.
    let begun = unsafe {
        sys::virDomainBlockCopy(
            domain.as_ptr(),
            disk.as_ptr(),
            xml.as_ptr(),
            std::ptr::null_mut(),
            0,
            flags,
        )
    };
    if begun < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

/// Whether nothing is left to be copied of the disk at `path`.
fn is_even(domain: &Domain, path: &Path) -> Result<bool, CallError> {
    let disk = text(path)?;
    let mut info = MaybeUninit::<sys::virDomainBlockJobInfo>::zeroed();
    // SAFETY: as above; libvirt writes to `info`, which is plain numbers.
    let info = unsafe {
        let found =
            sys::virDomainGetBlockJobInfo(domain.as_ptr(), disk.as_ptr(), info.as_mut_ptr(), 0);
        if found < 0 {
            return Err(Error::last_error().into());
        }
        info.assume_init()
    };
    Ok(info.cur == info.end)
}

/// Ends the mirror of a disk, which is a path or a name such as `vda`. A copy that was ready has by then all that
/// the disk has.
fn end_mirror(domain: &Domain, disk: &Path) -> Result<(), CallError> {
    let disk = text(disk)?;
    // SAFETY: as above.
    let ended = unsafe { sys::virDomainBlockJobAbort(domain.as_ptr(), disk.as_ptr(), 0) };
    if ended < 0 { Err(Error::last_error().into()) } else { Ok(()) }
}

fn text(path: &Path) -> Result<CString, CallError> {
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
        let path = Path::new("/vms/a/disk.qcow2");
        assert_eq!(mirror_of(&disk(""), path), None);
        assert_eq!(mirror_of(&disk(&mirror("")), path), Some(None));
        assert_eq!(mirror_of(&disk(&mirror(" ready='yes'")), path), Some(Some("yes")));
        assert_eq!(mirror_of(&disk(&mirror("")), Path::new("/vms/b/disk.qcow2")), None);
    }
}
