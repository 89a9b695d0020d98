//! A libvirt connection and its event callbacks.
//!
//! The `virt` crate has no safe wrappers for events, the close callback or freeing bulk statistics,
//! so those use unsafe FFI.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::{c_char, c_int, c_void};
use std::mem::transmute;
use std::sync::{Once, OnceLock};
use std::time::Duration;

use novacron_protocol::VmId;
use novacron_protocol::host::HostPlatform;
use uuid::Uuid;
use virt::connect::Connect;
use virt::domain::{Domain, DomainState};
use virt::error::{Error, ErrorNumber};
use virt::stream::Stream;
use virt::sys;

use super::stats::{self, StatsRecord};
use super::{CallError, CallResult, ownership};
use crate::hypervisor::domain_xml::{ARCH, DomainType, MACHINE};
use crate::hypervisor::{EventSink, HypervisorEvent, platform};

/// An open libvirt connection. Dropping it deregisters its callbacks and closes it.
pub(super) struct Connection {
    connect: Connect,
    /// Ids of the registered event callbacks.
    registrations: Vec<c_int>,
}

/// Host CPUs and memory as reported by libvirt.
pub(super) struct NodeInfo {
    pub(super) cpus: u32,
    pub(super) memory_kib: u64,
}

/// libvirtd is considered dead after 3 missed keepalives, 5 s apart. Without this, a call could
/// block forever.
const KEEPALIVE_INTERVAL_S: i32 = 5;
const KEEPALIVE_COUNT: u32 = 3;

/// How long a test guest must keep running for KVM to count as working.
const PROBE_DURATION: Duration = Duration::from_millis(200);

impl Connection {
    pub(super) fn open(uri: &str, sink: EventSink) -> Result<Self, Error> {
        start_event_loop()?;
        let connect = Connect::open(Some(uri))?;
        let mut connection = Self { connect, registrations: Vec::new() };
        // Some drivers, such as `test:`, support neither keepalives nor a close callback.
        let _ = connection.connect.set_keep_alive(KEEPALIVE_INTERVAL_S, KEEPALIVE_COUNT);
        connection.watch_close(&sink);
        connection.watch_domains(&sink)?;
        Ok(connection)
    }

    pub(super) fn is_alive(&self) -> bool {
        self.connect.is_alive().unwrap_or(false)
    }

    pub(super) fn node(&self) -> CallResult<NodeInfo> {
        let node = self.connect.node_info()?;
        Ok(NodeInfo { cpus: node.cpus, memory_kib: node.memory })
    }

    /// Returns a version string such as `QEMU 7.2.0 via libvirt 9.0.0`.
    pub(super) fn describe(&self) -> CallResult<String> {
        let version = |number: u32| {
            format!("{}.{}.{}", number / 1_000_000, number / 1_000 % 1_000, number % 1_000)
        };
        let hypervisor = self.connect.driver_type()?;
        let of_hypervisor = version(self.connect.hyp_version()?);
        let of_libvirt = version(self.connect.lib_version()?);
        Ok(format!("{hypervisor} {of_hypervisor} via libvirt {of_libvirt}"))
    }

    /// Returns the hypervisor version in libvirt's encoding: 7.2.9 is 7,002,009.
    pub(super) fn hypervisor_version(&self) -> CallResult<u32> {
        Ok(self.connect.hyp_version()?)
    }

    /// Checks that libvirt's capabilities include KVM domains.
    pub(super) fn offers_kvm(&self) -> Result<(), String> {
        match self.connect.domain_capabilities(None, None, None, Some("kvm"), 0) {
            Ok(_) => Ok(()),
            Err(error) => Err(format!("libvirt does not offer KVM: {}", error.message())),
        }
    }

    /// Whether any guest is running under KVM.
    pub(super) fn has_kvm_guest(&self) -> CallResult<bool> {
        self.has_kvm_domain(sys::VIR_CONNECT_LIST_DOMAINS_RUNNING, |_| true)
    }

    /// Whether one of NovaCron's own VMs is defined for KVM.
    pub(super) fn has_own_kvm_definition(&self) -> CallResult<bool> {
        self.has_kvm_domain(sys::VIR_CONNECT_LIST_DOMAINS_PERSISTENT, |xml| {
            xml.contains(crate::hypervisor::domain_xml::NAMESPACE)
        })
    }

    fn has_kvm_domain(&self, flags: u32, matches: fn(&str) -> bool) -> CallResult<bool> {
        let domains = self.connect.list_all_domains(flags)?;
        let mut definitions = domains.iter().filter_map(|domain| domain.xml_desc(0).ok());
        Ok(definitions.any(|xml| xml.starts_with("<domain type='kvm'") && matches(&xml)))
    }

    /// Returns the CPUs, machine types and firmware on offer, or `None` for the test driver.
    pub(super) fn platform(&self, domain_type: DomainType) -> CallResult<Option<HostPlatform>> {
        if domain_type == DomainType::Test {
            return Ok(None);
        }
        let kind = Some(domain_type.as_str());
        let domain = self.connect.domain_capabilities(None, Some(ARCH), Some(MACHINE), kind, 0)?;
        let expand = |cpu: &str| -> CallResult<String> {
            Ok(self.connect.baseline_cpu(&[cpu], sys::VIR_CONNECT_BASELINE_CPU_EXPAND_FEATURES)?)
        };
        platform::read(&self.connect.capabilities()?, &domain, expand).map(Some)
    }

    /// Ids and states of all domains.
    pub(super) fn states(&self) -> CallResult<Vec<StatsRecord>> {
        match self.all_stats(sys::VIR_DOMAIN_STATS_STATE, 0) {
            Err(error) if error.is(ErrorNumber::NoSupport) => self.each_info(0),
            other => other,
        }
    }

    /// All domains that have snapshots, in one call.
    pub(super) fn snapshot_counts(&self) -> CallResult<BTreeMap<VmId, u32>> {
        let found = self.connect.list_all_domains(sys::VIR_CONNECT_LIST_DOMAINS_HAS_SNAPSHOT)?;
        // A domain can be undefined between the two calls.
        let count = |domain: Domain| {
            Ok((VmId::from_uuid(domain.uuid()?), domain.num_snapshots(0).unwrap_or(1)))
        };
        found.into_iter().map(count).collect()
    }

    /// Returns the counters of all active domains, without waiting for busy ones. Those of disks
    /// come from [`stats::counters_of_disk`].
    pub(super) fn stats(&self) -> CallResult<Vec<StatsRecord>> {
        let groups = sys::VIR_DOMAIN_STATS_STATE
            | sys::VIR_DOMAIN_STATS_CPU_TOTAL
            | sys::VIR_DOMAIN_STATS_VCPU
            | sys::VIR_DOMAIN_STATS_BALLOON
            | sys::VIR_DOMAIN_STATS_INTERFACE;
        // libvirt 9.0 and 11.3 report libvirtd's own CPU time for a domain that is shut off.
        let active = sys::VIR_CONNECT_GET_ALL_DOMAINS_STATS_ACTIVE;
        let flags = active | sys::VIR_CONNECT_GET_ALL_DOMAINS_STATS_NOWAIT;
        match self.all_stats(groups, flags) {
            Err(error) if error.is(ErrorNumber::NoSupport) => {
                self.each_info(sys::VIR_CONNECT_LIST_DOMAINS_ACTIVE)
            }
            other => other,
        }
    }

    /// Starts a transient domain, checks that it keeps running, and destroys it.
    pub(super) fn try_run(&self, xml: &str) -> CallResult<()> {
        let domain = self.start_transient(xml)?;
        // A short wait is enough: if KVM is broken, the domain stops within its first instructions.
        std::thread::sleep(PROBE_DURATION);
        let state = domain.state();
        domain.destroy()?;
        match state? {
            (state, _) if state == DomainState::Running.into() => Ok(()),
            _ => Err(CallError::Refused("the KVM test guest stopped immediately".to_owned())),
        }
    }

    /// Starts a domain that libvirt destroys when this connection closes.
    pub(super) fn start_transient(&self, xml: &str) -> CallResult<Domain> {
        Ok(self.connect.create_domain_xml(xml, sys::VIR_DOMAIN_START_AUTODESTROY)?)
    }

    pub(super) fn domain_named(&self, name: &str) -> CallResult<Option<VmId>> {
        match self.connect.lookup_domain_by_name(name) {
            Ok(domain) => Ok(Some(VmId::from_uuid(domain.uuid()?))),
            Err(error) if error.code() == ErrorNumber::NoDomain.into() => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the names of all libvirt networks, including inactive ones.
    pub(super) fn networks(&self) -> CallResult<Vec<String>> {
        let networks = self.connect.list_all_networks(0)?;
        networks.iter().map(|network| Ok(network.name()?)).collect()
    }

    /// Starts the libvirt network `name` if needed. Returns `false` if it does not exist.
    pub(super) fn activate_network(&self, name: &str) -> CallResult<bool> {
        let network = match self.connect.lookup_network_by_name(name) {
            Ok(network) => network,
            Err(error) if error.code() == ErrorNumber::NoNetwork.into() => return Ok(false),
            Err(error) => return Err(error.into()),
        };
        if !network.is_active()? {
            network.create()?;
        }
        Ok(true)
    }

    pub(super) fn define(&self, xml: &str) -> CallResult<()> {
        let domain = self.connect.define_domain_xml(xml)?;
        // An adopted domain may have autostart set, but only the agent may start VMs.
        if domain.autostart()? {
            domain.set_autostart(false)?;
        }
        Ok(())
    }

    pub(super) fn define_secret(&self, xml: &str, value: &[u8]) -> CallResult<()> {
        Ok(self.connect.define_secret_xml(xml, 0)?.set_value(value, 0)?)
    }

    /// Renames the domain if it exists, because libvirt rejects a redefinition under another name.
    pub(super) fn rename(&self, vm: VmId, name: &str) -> CallResult<()> {
        match self.domain(vm) {
            Err(error) if error.is(ErrorNumber::NoDomain) => Ok(()),
            domain => match domain? {
                domain if domain.name()? == name => Ok(()),
                domain => Ok(domain.rename(name, 0)?),
            },
        }
    }

    /// Returns the domain capabilities XML for a machine type.
    pub(super) fn machine_capabilities(&self, machine: Option<&str>) -> CallResult<String> {
        Ok(self.connect.domain_capabilities(None, None, machine, None, 0)?)
    }

    pub(super) fn start(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        ownership::grant(&domain, &domain.xml_desc(0)?)?;
        match domain.create() {
            Err(_) if domain.is_active().unwrap_or(false) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Returns the domain, resuming it first if needed, because a paused guest ignores the power
    /// button.
    pub(super) fn awake(&self, vm: VmId) -> CallResult<Domain> {
        let domain = self.domain(vm)?;
        let state = domain.state()?.0;
        if [DomainState::Paused, DomainState::PMSuspended].iter().any(|it| state == (*it).into()) {
            wake(&domain)?;
        }
        Ok(domain)
    }

    pub(super) fn destroy(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        match domain.destroy() {
            Err(_) if matches!(domain.is_active(), Ok(false)) => Ok(()),
            other => Ok(other?),
        }
    }

    /// Undefines a domain and removes its managed save, snapshot and checkpoint metadata. The
    /// NVRAM and TPM state stay, so that they can be kept or deleted together with the VM's disks.
    pub(super) fn undefine(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        // Undefining a running domain would only make it transient, so it would keep running while
        // the agent deletes its files.
        if domain.is_active()? {
            return Err(CallError::Refused("cannot undefine a running domain".to_owned()));
        }
        let mut flags = sys::VIR_DOMAIN_UNDEFINE_MANAGED_SAVE
            | sys::VIR_DOMAIN_UNDEFINE_SNAPSHOTS_METADATA
            | sys::VIR_DOMAIN_UNDEFINE_CHECKPOINTS_METADATA
            | sys::VIR_DOMAIN_UNDEFINE_KEEP_NVRAM;
        // An adopted domain may lack the `persistent_state` attribute. libvirt 8.9 added this flag.
        if self.connect.lib_version()? >= 8_009_000 {
            flags |= sys::VIR_DOMAIN_UNDEFINE_KEEP_TPM;
        }
        let unsupported = [ErrorNumber::InvalidArg, ErrorNumber::ArgumentUnsupported];
        match domain.undefine_flags(flags) {
            Err(error) if unsupported.iter().any(|number| error.code() == (*number).into()) => {
                Ok(domain.undefine()?)
            }
            other => Ok(other?),
        }
    }

    pub(super) fn pause(&self, vm: VmId) -> CallResult<()> {
        Ok(self.domain(vm)?.suspend()?)
    }

    pub(super) fn resume(&self, vm: VmId) -> CallResult<()> {
        let domain = self.domain(vm)?;
        match wake(&domain) {
            Err(_) if domain.state()?.0 == DomainState::Running.into() => Ok(()),
            other => Ok(other?),
        }
    }

    pub(super) fn reset(&self, vm: VmId) -> CallResult<()> {
        Ok(self.domain(vm)?.reset()?)
    }

    pub(super) fn domain(&self, vm: VmId) -> CallResult<Domain> {
        Ok(self.connect.lookup_domain_by_uuid(vm.as_uuid())?)
    }

    /// Lists all domains, including unmanaged ones.
    pub(super) fn domains(&self) -> CallResult<Vec<Domain>> {
        Ok(self.connect.list_all_domains(0)?)
    }

    /// Creates a blocking libvirt data stream.
    pub(super) fn stream(&self) -> CallResult<Stream> {
        Ok(Stream::new(&self.connect, 0)?)
    }

    /// Returns the selected statistics groups of one domain.
    pub(super) fn stats_of(&self, vm: VmId, groups: u32) -> CallResult<Option<StatsRecord>> {
        let domain = self.domain(vm)?;
        let mut records: *mut sys::virDomainStatsRecordPtr = std::ptr::null_mut();
        // SAFETY: `domain` outlives the call and the list is null-terminated. On success libvirt
        // stores a list that we own in `records`.
        let records = unsafe {
            let mut domains = [domain.as_ptr(), std::ptr::null_mut()];
            let count =
                sys::virDomainListGetStats(domains.as_mut_ptr(), groups, &raw mut records, 0);
            take_records(count, records)?
        };
        Ok(records.into_iter().next())
    }

    fn all_stats(&self, groups: u32, flags: u32) -> CallResult<Vec<StatsRecord>> {
        let mut records: *mut sys::virDomainStatsRecordPtr = std::ptr::null_mut();
        // SAFETY: the connection stays open while `self` exists. On success, libvirt stores a list
        // of `count` records, which we own, in `records`.
        unsafe {
            let connect = self.connect.as_ptr();
            let count = sys::virConnectGetAllDomainStats(connect, groups, &raw mut records, flags);
            take_records(count, records)
        }
    }

    /// Queries each domain separately, for libvirt drivers without bulk statistics. Such drivers
    /// run in-process, so the extra calls are cheap.
    fn each_info(&self, flags: u32) -> CallResult<Vec<StatsRecord>> {
        let mut records = Vec::new();
        for domain in self.connect.list_all_domains(flags)? {
            let id = VmId::from_uuid(domain.uuid()?);
            let mut record = StatsRecord::new(id);
            let (state, _) = domain.state()?;
            record.state = u64::from(state.to_raw());
            if state != DomainState::Shutoff.into() {
                let info = domain.info()?;
                record.domain_id = domain.id().unwrap_or_default();
                record.process_time_ns = Some(info.cpu_time);
                record.usage.cpus = Some(info.nr_virt_cpu.into());
                record.usage.memory_size_bytes = info.memory.checked_mul(1024);
            }
            records.push(record);
        }
        Ok(records)
    }

    fn watch_domains(&mut self, sink: &EventSink) -> Result<(), Error> {
        type Any = sys::virConnectDomainEventGenericCallback;
        let lifecycle: sys::virConnectDomainEventCallback = Some(on_lifecycle);
        let device: sys::virConnectDomainEventDeviceAddedCallback = Some(on_device);
        // SAFETY: each callback has the signature of its event, and libvirt-domain.h requires this
        // cast. The device-added and device-removed signatures are identical.
        unsafe {
            let lifecycle = transmute::<sys::virConnectDomainEventCallback, Any>(lifecycle);
            let device = transmute::<sys::virConnectDomainEventDeviceAddedCallback, Any>(device);
            self.register(sys::VIR_DOMAIN_EVENT_ID_LIFECYCLE, lifecycle, sink)?;
            self.register(sys::VIR_DOMAIN_EVENT_ID_DEVICE_ADDED, device, sink)?;
            self.register(sys::VIR_DOMAIN_EVENT_ID_DEVICE_REMOVED, device, sink)
        }
    }

    /// Registers `callback` for the libvirt domain event `event`.
    ///
    /// # Safety
    ///
    /// `callback` must have the signature that libvirt uses for `event`, and must treat its last
    /// argument as a pointer to an [`EventSink`].
    unsafe fn register(
        &mut self,
        event: sys::virDomainEventID,
        callback: sys::virConnectDomainEventGenericCallback,
        sink: &EventSink,
    ) -> Result<(), Error> {
        let opaque = Box::into_raw(Box::new(EventSink::clone(sink)));
        // SAFETY: if the callback is registered, libvirt owns `opaque` and frees it through
        // `free_sink`. Otherwise it is freed here.
        unsafe {
            let id = sys::virConnectDomainEventRegisterAny(
                self.connect.as_ptr(),
                std::ptr::null_mut(),
                event as c_int,
                callback,
                opaque.cast(),
                Some(free_sink),
            );
            if id < 0 {
                drop(Box::from_raw(opaque));
                return Err(Error::last_error());
            }
            self.registrations.push(id);
        }
        Ok(())
    }

    /// Registers the close callback. In-process drivers do not support it and never disconnect.
    fn watch_close(&self, sink: &EventSink) {
        let opaque = Box::into_raw(Box::new(EventSink::clone(sink)));
        // SAFETY: if the callback is registered, libvirt owns `opaque` and frees it through
        // `free_sink`. Otherwise it is freed here.
        unsafe {
            let registered = sys::virConnectRegisterCloseCallback(
                self.connect.as_ptr(),
                Some(on_close),
                opaque.cast(),
                Some(free_sink),
            );
            if registered < 0 {
                drop(Box::from_raw(opaque));
            }
        }
    }
}

/// Resumes a paused guest, or wakes one that suspended itself.
fn wake(domain: &Domain) -> Result<(), Error> {
    match domain.state()?.0 {
        state if state == DomainState::PMSuspended.into() => domain.pm_wakeup(0),
        _ => domain.resume(),
    }
}

/// Converts a statistics list from libvirt and frees it.
///
/// # Safety
///
/// `records` and `count` must come from the same libvirt call, and the list must not be used or
/// freed afterwards.
unsafe fn take_records(
    count: c_int,
    records: *mut sys::virDomainStatsRecordPtr,
) -> CallResult<Vec<StatsRecord>> {
    let Ok(count) = usize::try_from(count) else { return Err(Error::last_error().into()) };
    if records.is_null() {
        return Ok(Vec::new());
    }
    // SAFETY: `records` has `count` pointers that stay valid until the list is freed, and
    // `stats::read` keeps no references to them.
    unsafe {
        let list = std::slice::from_raw_parts(records, count);
        let read = list.iter().filter_map(|record| stats::read(*record)).collect();
        sys::virDomainStatsRecordListFree(records);
        Ok(read)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // SAFETY: the connection is still open, and deregistering a missing callback is harmless.
        // Each registration holds a reference that would otherwise keep the connection open.
        unsafe {
            for id in self.registrations.drain(..) {
                sys::virConnectDomainEventDeregisterAny(self.connect.as_ptr(), id);
            }
            sys::virConnectUnregisterCloseCallback(self.connect.as_ptr(), Some(on_close));
        }
    }
}

unsafe extern "C" fn on_lifecycle(
    _connect: sys::virConnectPtr,
    domain: sys::virDomainPtr,
    event: c_int,
    _detail: c_int,
    opaque: *mut c_void,
) -> c_int {
    // SAFETY: libvirt passes a domain that is valid during the call, and the registered sink as
    // `opaque`.
    unsafe {
        if event == sys::VIR_DOMAIN_EVENT_DEFINED as c_int {
            emit_event(domain, opaque, HypervisorEvent::Changed);
        }
        emit_event(domain, opaque, HypervisorEvent::Domain);
    }
    0
}

unsafe extern "C" fn on_device(
    _connect: sys::virConnectPtr,
    domain: sys::virDomainPtr,
    _alias: *const c_char,
    opaque: *mut c_void,
) {
    // SAFETY: libvirt passes a domain that is valid during the call, and the registered sink as
    // `opaque`.
    unsafe { emit_event(domain, opaque, HypervisorEvent::Changed) }
}

/// Reports `event` for `domain` to `sink`.
///
/// # Safety
///
/// `domain` must be a valid libvirt domain pointer, and `sink` must point to an [`EventSink`].
unsafe fn emit_event(
    domain: sys::virDomainPtr,
    sink: *mut c_void,
    event: fn(VmId) -> HypervisorEvent,
) {
    let mut uuid = [0_u8; 16];
    // SAFETY: the buffer has `VIR_UUID_BUFLEN` (16) bytes.
    unsafe {
        if sys::virDomainGetUUID(domain, uuid.as_mut_ptr()) == 0 {
            (*sink.cast::<EventSink>())(event(VmId::from_uuid(Uuid::from_bytes(uuid))));
        }
    }
}

unsafe extern "C" fn on_close(_connect: sys::virConnectPtr, _reason: c_int, opaque: *mut c_void) {
    // SAFETY: `opaque` is the sink registered with this callback.
    let sink = unsafe { &*opaque.cast::<EventSink>() };
    sink(HypervisorEvent::Lost);
}

unsafe extern "C" fn free_sink(opaque: *mut c_void) {
    // SAFETY: libvirt calls this function once per registered callback, with the `Box` pointer
    // passed at registration.
    drop(unsafe { Box::from_raw(opaque.cast::<EventSink>()) });
}

/// Starts libvirt's process-wide event loop, which must run before the first connection opens.
fn start_event_loop() -> Result<(), Error> {
    static QUIET: Once = Once::new();
    static LOOP: OnceLock<Result<(), String>> = OnceLock::new();
    QUIET.call_once(virt::error::clear_error_callback);
    let started = LOOP.get_or_init(|| {
        virt::event::event_register_default_impl().map_err(|error| error.message().to_owned())?;
        std::thread::Builder::new()
            .name("libvirt-events".to_owned())
            .spawn(|| {
                // An error affects only one watched file descriptor, so keep libvirt's event loop
                // running.
                loop {
                    let _ = virt::event::event_run_default_impl();
                }
            })
            .map(drop)
            .map_err(|error| error.to_string())
    });
    started.clone().map_err(|_| Error::last_error())
}
