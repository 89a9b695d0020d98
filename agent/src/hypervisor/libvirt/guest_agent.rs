//! Requests to the QEMU guest agent, `qemu-ga`.
//!
//! The guest agent may be absent and is untrusted, so every request has a short timeout. Shutdown
//! falls back to the ACPI power button.

#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::{CStr, c_int};
use std::net::IpAddr;
use std::path::Path;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use novacron_daemon::Clock;
use novacron_protocol::VmId;
use novacron_protocol::vm::GuestIdentity;
use parking_lot::{Condvar, Mutex};
use uuid::Uuid;
use virt::connect::Connect;
use virt::domain::{Domain, DomainState};
use virt::error::{Error, ErrorNumber};
use virt::sys;

use super::connection::Connection;
use super::{CallError, CallResult};
use crate::{arp, files};

/// Maximum concurrent shutdowns through guest agents. Each occupies one of libvirtd's 20 worker
/// threads for up to a minute.
const POWERING_OFF_MAX: usize = 8;
/// Timeout for guest agent queries, which only read local files.
const QUERY_TIMEOUT_S: i32 = 2;
/// Timeout for a file system freeze, which flushes the guest's dirty pages.
const FREEZE_TIMEOUT_S: i32 = 10;
/// Initial backoff between attempts to thaw the guest's file systems.
const THAW_PAUSE_MIN: Duration = Duration::from_secs(1);
const THAW_PAUSE_MAX: Duration = Duration::from_secs(60);
const OS_NAME: &str = "os.pretty-name";
/// Fragment of the live XML that shows that the guest agent is connected.
const AGENT_CONNECTED: &str = "name='org.qemu.guest_agent.0' state='connected'";
const AGENT_DISCONNECTED: &str = "name='org.qemu.guest_agent.0' state='disconnected'";
/// Stack size of the shutdown, clock and thaw threads, which only wait for libvirt.
const STACK_BYTES: usize = 256 << 10;
/// Minimum lag, in seconds, at which a guest's clock is corrected, so that a short pause does not
/// disturb NTP.
const CLOCK_LAG_MIN_S: i64 = 2;
const CLOCK_ATTEMPTS: usize = 10;
const CLOCK_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Connection {
    pub(super) fn addresses(&self, vm: VmId) -> CallResult<Vec<IpAddr>> {
        let domain = self.domain(vm)?;
        let xml = domain.xml_desc(0)?;
        let is_own = |mac: Option<&str>| mac.is_some_and(|mac| xml.contains(&format!("'{mac}'")));
        let query = |source| -> Result<Vec<IpAddr>, Error> {
            let mut nics = domain.interface_addresses(source, 0)?;
            // Skip interfaces that exist only inside the guest, such as container bridges, unless
            // no NIC of the domain has an address.
            if nics.iter().any(|nic| is_own(nic.hwaddr.as_deref()) && !nic.addrs.is_empty()) {
                nics.retain(|nic| is_own(nic.hwaddr.as_deref()));
            }
            let all = nics.iter().flat_map(|nic| &nic.addrs).filter_map(|it| it.addr.parse().ok());
            Ok(GuestIdentity::identity("", "", all).addresses)
        };
        let from_agent = |_: &Domain| query(sys::VIR_DOMAIN_INTERFACE_ADDRESSES_SRC_AGENT);
        if xml.contains(AGENT_CONNECTED)
            && let Ok(found) = with_agent_timeout(&domain, QUERY_TIMEOUT_S, from_agent)
        {
            return Ok(found);
        }
        let leased = query(sys::VIR_DOMAIN_INTERFACE_ADDRESSES_SRC_LEASE).unwrap_or_default();
        Ok(if leased.is_empty() { arp_addresses(|mac| is_own(Some(mac))) } else { leased })
    }

    /// Advances the clock of a guest that was paused or reverted, if it has a guest agent. Works in
    /// the background, so that an unresponsive guest delays no operation.
    pub(super) fn sync_clock(&self, vm: VmId) {
        let Ok(domain) = self.domain(vm) else { return };
        let sync = move || {
            for _ in 0..CLOCK_ATTEMPTS {
                let xml = domain.xml_desc(0).unwrap_or_default();
                // After a migration, the channel may become connected only once the guest runs.
                if xml.contains(AGENT_CONNECTED) {
                    match with_agent_timeout(&domain, QUERY_TIMEOUT_S, advance_clock) {
                        Ok(()) => return,
                        Err(error) => tracing::debug!(%vm, %error, "cannot set the guest's clock"),
                    }
                } else if !xml.contains(AGENT_DISCONNECTED) {
                    return;
                }
                thread::sleep(CLOCK_RETRY_DELAY);
            }
        };
        let thread = thread::Builder::new().name("clock".to_owned()).stack_size(STACK_BYTES);
        if let Err(error) = thread.spawn(sync) {
            tracing::warn!(%vm, %error, "cannot set the guest's clock");
        }
    }

    pub(super) fn identity(&self, vm: VmId) -> CallResult<GuestIdentity> {
        Ok(with_agent_timeout(&self.domain(vm)?, QUERY_TIMEOUT_S, |domain| {
            // Query the hostname first, because it fails fastest if there is no guest agent.
            let hostname = domain.hostname(sys::VIR_DOMAIN_GET_HOSTNAME_AGENT)?;
            // Ignore errors from the OS and IP address queries, which some guest agents do not
            // support.
            let os = os_name(domain).unwrap_or_default();
            let source = sys::VIR_DOMAIN_INTERFACE_ADDRESSES_SRC_AGENT;
            let nics = domain.interface_addresses(source, 0).unwrap_or_default();
            let addresses = nics.iter().flat_map(|nic| &nic.addrs);
            let addresses = addresses.filter_map(|address| address.addr.parse().ok());
            Ok(GuestIdentity::identity(&hostname, &os, addresses))
        })?)
    }
}

/// Returns the resolved addresses in the host's ARP table whose MAC address passes `is_wanted`.
/// Reads the table directly, because libvirt 9.0's own ARP lookup fails on Linux 7.3.
fn arp_addresses(is_wanted: impl Fn(&str) -> bool) -> Vec<IpAddr> {
    let entries = arp::table().into_iter().filter(|it| is_wanted(&it.mac.to_string()));
    Vec::from_iter(BTreeSet::from_iter(entries.map(|it| IpAddr::V4(it.address))))
}

/// Sets the guest's clock to the host's time if it is behind.
fn advance_clock(domain: &Domain) -> Result<(), Error> {
    let (guest_s, _) = domain.time(0)?;
    let now = Duration::from_millis(Clock::start().timestamp().0);
    let now_s = now.as_secs().cast_signed();
    if now_s.saturating_sub(guest_s) < CLOCK_LAG_MIN_S {
        return Ok(());
    }
    domain.set_time(now_s, now.subsec_nanos().cast_signed(), 0)
}

/// libvirt ids of the domains whose guest agent has a shutdown request in progress. A domain gets a
/// new id at each start.
pub(super) type PendingShutdowns = Arc<Mutex<BTreeSet<u32>>>;

/// Requests a shutdown through the guest agent, falling back to the ACPI power button.
pub(super) fn shut_down(uri: &str, domain: &Domain, pending: &PendingShutdowns) -> CallResult<()> {
    let Some(id) = domain.id().filter(|_| is_agent_connected(domain)) else {
        return Ok(press_power_button(domain)?);
    };
    let (uri, guest, shared) = (uri.to_owned(), domain.clone(), Arc::clone(pending));
    let request_shutdown = move || {
        if let Err(error) = shut_down_via_agent(&uri, &guest) {
            tracing::debug!(%error, "shutdown through the guest agent failed");
            if let Err(error) = press_power_button(&guest) {
                tracing::warn!(%error, "cannot press the guest's ACPI power button");
            }
        }
        shared.lock().remove(&id);
    };
    let thread = thread::Builder::new().name("shutdown".to_owned()).stack_size(STACK_BYTES);
    let mut ids = pending.lock();
    if ids.contains(&id) || (ids.len() < POWERING_OFF_MAX && thread.spawn(request_shutdown).is_ok())
    {
        ids.insert(id);
        return Ok(());
    }
    drop(ids);
    Ok(press_power_button(domain)?)
}

/// Runs `work` with the guest's file systems frozen, if its guest agent supports that.
pub(super) fn with_frozen_file_systems<T>(domain: &Domain, work: impl FnOnce() -> T) -> T {
    if !is_running(domain) || !is_agent_connected(domain) {
        return work();
    }
    let frozen = freeze(domain);
    let done = work();
    match frozen {
        Err(error) if !is_unresponsive(&error) => {
            tracing::debug!(%error, "cannot freeze guest file systems; the copy is only crash-consistent");
        }
        // Thaw after a timeout too, because the freeze may still take effect.
        _ => thaw(domain),
    }
    done
}

/// Freezes the guest's file systems if its guest agent can, and returns whether it did. The file
/// `marker` exists while they may be frozen, so that they are thawed after a crash too.
pub(super) fn mark_and_freeze(domain: &Domain, marker: &Path) -> CallResult<bool> {
    if !is_running(domain) || !is_agent_connected(domain) {
        return Ok(false);
    }
    std::fs::write(marker, []).map_err(marker_error)?;
    let Err(error) = freeze(domain) else { return Ok(true) };
    tracing::info!(%error, "cannot freeze guest file systems; the copy is only crash-consistent");
    // After a timeout or the loss of libvirtd, the freeze may still take effect.
    if !is_unresponsive(&error) && domain.state().is_ok() {
        files::remove(marker).map_err(marker_error)?;
    }
    Ok(false)
}

/// Undoes [`mark_and_freeze`]. Fails and keeps `marker` if the request may not have been sent.
pub(super) fn thaw_if_marked(domain: &Domain, marker: &Path) -> CallResult<()> {
    if !marker.exists() {
        return Ok(());
    }
    let was_running = is_running(domain);
    thaw(domain);
    if !was_running || !is_running(domain) {
        let why = "cannot thaw the guest's file systems until it runs and libvirt responds";
        return Err(CallError::Busy(why.to_owned()));
    }
    files::remove(marker).map_err(marker_error)
}

fn marker_error(error: std::io::Error) -> CallError {
    CallError::Refused(format!("cannot record whether the guest is frozen: {error}"))
}

fn is_running(domain: &Domain) -> bool {
    domain.state().is_ok_and(|(state, _)| state == DomainState::Running.into())
}

fn freeze(domain: &Domain) -> Result<(), Error> {
    // SAFETY: `domain` keeps the pointer valid; a null list selects all file systems.
    let freeze = |domain: &Domain| {
        checked(unsafe { sys::virDomainFSFreeze(domain.as_ptr(), std::ptr::null_mut(), 0, 0) })
    };
    with_agent_timeout(domain, FREEZE_TIMEOUT_S, freeze)
}

/// Thaws the guest's file systems, retrying in the background until the guest agent responds. A
/// guest that stays frozen hangs.
fn thaw(domain: &Domain) {
    if !thaw_times_out(domain) {
        return;
    }
    let guest = domain.clone();
    let persist = move || {
        let mut pause = THAW_PAUSE_MIN;
        while guest.is_active().unwrap_or(false) && thaw_times_out(&guest) {
            thread::sleep(pause);
            pause = THAW_PAUSE_MAX.min(2 * pause);
        }
    };
    let thread = thread::Builder::new().name("thaw".to_owned()).stack_size(STACK_BYTES);
    if let Err(error) = thread.spawn(persist) {
        tracing::error!(%error, "cannot retry thawing guest file systems; thaw them inside the guest");
    }
}

/// Tries to thaw the guest's file systems. Returns `true` if the request to the guest agent timed
/// out.
fn thaw_times_out(domain: &Domain) -> bool {
    // SAFETY: `domain` outlives the call, and a null list selects all file systems.
    let thaw = |domain: &Domain| {
        checked(unsafe { sys::virDomainFSThaw(domain.as_ptr(), std::ptr::null_mut(), 0, 0) })
    };
    let thawed = with_agent_timeout(domain, FREEZE_TIMEOUT_S, thaw);
    thawed.is_err_and(|error| is_unresponsive(&error))
}

/// Whether `error` is a guest agent timeout, as opposed to a rejection.
fn is_unresponsive(error: &Error) -> bool {
    use ErrorNumber::{AgentCommandTimeout, AgentUnresponsive, AgentUnsynced, OperationTimeout};
    let timeouts = [AgentCommandTimeout, AgentUnresponsive, AgentUnsynced, OperationTimeout];
    timeouts.iter().any(|number| error.code() == (*number).into())
}

/// Converts a libvirt return code to a `Result`.
fn checked(result: c_int) -> Result<(), Error> {
    if result < 0 { Err(Error::last_error()) } else { Ok(()) }
}

pub(super) fn is_agent_connected(domain: &Domain) -> bool {
    domain.xml_desc(0).is_ok_and(|xml| xml.contains(AGENT_CONNECTED))
}

/// Shuts the guest down through its guest agent and blocks until it is off.
fn shut_down_via_agent(uri: &str, domain: &Domain) -> Result<(), Error> {
    // Use a separate connection, because this call can block for a minute.
    let connect = Connect::open(Some(uri))?;
    let find = || connect.lookup_domain_by_uuid(domain.uuid()?);
    let own = find()?;
    let responded = with_agent_timeout(&own, QUERY_TIMEOUT_S, |own| {
        own.hostname(sys::VIR_DOMAIN_GET_HOSTNAME_AGENT)
    });
    match responded.and_then(|_| own.shutdown_flags(sys::VIR_DOMAIN_SHUTDOWN_GUEST_AGENT)) {
        // Despite the error, the guest did shut down, because its libvirt domain id has changed.
        // Report success, or the caller would fall back to the ACPI power button and could shut
        // down a guest that has since restarted.
        Err(_) if find()?.id() != own.id() => Ok(()),
        other => other,
    }
}

fn press_power_button(domain: &Domain) -> Result<(), Error> {
    let unsupported = [ErrorNumber::InvalidArg, ErrorNumber::ArgumentUnsupported];
    match domain.shutdown_flags(sys::VIR_DOMAIN_SHUTDOWN_ACPI_POWER_BTN) {
        Err(error) if unsupported.iter().any(|number| error.code() == (*number).into()) => {
            domain.shutdown()
        }
        other => other,
    }
}

/// Runs a guest agent request with a timeout in seconds. The timeout is a per-domain setting, so
/// the default (no timeout) is restored for other libvirt clients.
fn with_agent_timeout<T>(
    domain: &Domain,
    timeout_s: i32,
    request: impl FnOnce(&Domain) -> Result<T, Error>,
) -> Result<T, Error> {
    let _lock = TimeoutLock::acquire(domain.uuid()?);
    set_agent_timeout(domain, timeout_s)?;
    let response = request(domain);
    // Restoring the guest agent timeout fails only if the domain no longer exists.
    let _ = set_agent_timeout(domain, sys::VIR_DOMAIN_AGENT_RESPONSE_TIMEOUT_BLOCK);
    response
}

/// Exclusive use of a domain's guest agent timeout. Without it, a request that ends would remove
/// the timeout of a concurrent one.
struct TimeoutLock(Uuid);

static LOCKED_DOMAINS: Mutex<BTreeSet<Uuid>> = Mutex::new(BTreeSet::new());
static DOMAIN_UNLOCKED: Condvar = Condvar::new();

impl TimeoutLock {
    /// Returns `None` if the holder hangs in libvirt. The caller then proceeds without the lock,
    /// because a thaw must not wait forever.
    fn acquire(domain: Uuid) -> Option<Self> {
        let mut locked = LOCKED_DOMAINS.lock();
        let limit = Duration::from_secs(15);
        DOMAIN_UNLOCKED.wait_while_for(&mut locked, |locked| locked.contains(&domain), limit);
        if locked.insert(domain) { Some(Self(domain)) } else { None }
    }
}

impl Drop for TimeoutLock {
    fn drop(&mut self) {
        LOCKED_DOMAINS.lock().remove(&self.0);
        DOMAIN_UNLOCKED.notify_all();
    }
}

fn set_agent_timeout(domain: &Domain, seconds: i32) -> Result<(), Error> {
    // SAFETY: `domain` keeps the pointer valid.
    match unsafe { sys::virDomainAgentSetResponseTimeout(domain.as_ptr(), seconds, 0) } {
        0.. => Ok(()),
        _ => Err(Error::last_error()),
    }
}

fn os_name(domain: &Domain) -> Option<String> {
    let (mut params, mut count) = (std::ptr::null_mut(), 0);
    // SAFETY: `domain` keeps the pointer valid. libvirt stores a newly allocated list in `params`,
    // which is freed below.
    let result = unsafe {
        let wanted = sys::VIR_DOMAIN_GUEST_INFO_OS;
        sys::virDomainGetGuestInfo(domain.as_ptr(), wanted, &raw mut params, &raw mut count, 0)
    };
    if result < 0 || params.is_null() {
        return None;
    }
    // SAFETY: libvirt returned `count` parameters with NUL-terminated names and strings, which we
    // own until they are freed.
    unsafe {
        let list = std::slice::from_raw_parts(params, usize::try_from(count).unwrap_or(0));
        let is_it = |param: &&sys::virTypedParameter| {
            CStr::from_ptr(param.field.as_ptr()).to_bytes() == OS_NAME.as_bytes()
                && param.type_ == sys::VIR_TYPED_PARAM_STRING as i32
        };
        let text = |param: &sys::virTypedParameter| {
            CStr::from_ptr(param.value.s).to_string_lossy().into_owned()
        };
        let name = list.iter().find(is_it).map(text);
        sys::virTypedParamsFree(params, count);
        name
    }
}
