//! Changes the I/O limits of a running guest's disk, for which the `virt` crate has no safe API.

#![allow(unsafe_code)]

use std::ffi::CString;

use novacron_protocol::vm::IoLimits;
use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use crate::hypervisor::domain_xml;

/// Applies `limits` to the disk `target`, unless its live XML, `disk_xml`, already has them.
pub(super) fn set(
    domain: &Domain,
    target: &str,
    disk_xml: &str,
    limits: IoLimits,
) -> Result<(), Error> {
    let settings = domain_xml::iotune(limits);
    let is_current = |(name, value): &(&str, u64)| match value {
        0 => !disk_xml.contains(&format!("<{name}>")),
        _ => disk_xml.contains(&format!("<{name}>{value}<")),
    };
    if settings.iter().all(is_current) {
        return Ok(());
    }
    let c_string = |text: &str| CString::new(text).expect("XML contains no NUL");
    let target = c_string(target);
    let mut params: sys::virTypedParameterPtr = std::ptr::null_mut();
    let (mut count, mut capacity) = (0, 0);
    let is_built = settings.into_iter().all(|(name, value)| {
        let name = c_string(name);
        // SAFETY: the three variables describe one list, which libvirt grows. It copies `name`.
        unsafe {
            sys::virTypedParamsAddULLong(
                &raw mut params,
                &raw mut count,
                &raw mut capacity,
                name.as_ptr(),
                value,
            ) == 0
        }
    });
    let live = sys::VIR_DOMAIN_AFFECT_LIVE;
    // SAFETY: `domain` and `target` outlive the call, and `params` has `count` entries.
    let is_set = is_built
        && unsafe {
            sys::virDomainSetBlockIoTune(domain.as_ptr(), target.as_ptr(), params, count, live) == 0
        };
    let result = if is_set { Ok(()) } else { Err(Error::last_error()) };
    // SAFETY: we own the parameter list and no longer use it.
    unsafe { sys::virTypedParamsFree(params, count) };
    result
}
