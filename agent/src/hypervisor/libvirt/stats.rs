//! Reads one domain's statistics: its record from libvirt's bulk call, and its disk counters.

#![allow(unsafe_code)]

use std::collections::BTreeMap;
use std::ffi::{CStr, CString};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use novacron_agent_core::telemetry::{DiskCounters, NicCounters, VmCounters};
use novacron_agent_core::{DomainInfo, DomainState, ShutoffReason};
use novacron_protocol::{Bitrate, ByteCount, Timestamp, VmId};
use uuid::Uuid;
use virt::domain::Domain;
use virt::error::Error;
use virt::sys;

use super::{CallError, CallResult};

/// The domain statistics that the agent uses. Values that the driver omits are 0 or `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StatsRecord {
    pub(super) id: VmId,
    /// A `virDomainState` value.
    pub(super) state: u64,
    pub(super) state_reason: u64,
    /// libvirt's numeric domain id, which changes whenever the domain starts.
    pub(super) domain_id: u32,
    /// CPU time of the whole QEMU process, including its I/O and migration threads.
    pub(super) process_time_ns: Option<u64>,
    /// The values that need no further processing.
    pub(super) usage: VmCounters,
    memory_max_bytes: Option<u64>,
    /// The guest's `MemTotal`.
    guest_total_bytes: Option<u64>,
    /// The guest's `MemAvailable`.
    guest_usable_bytes: Option<u64>,
    nics: BTreeMap<u32, NicCounters>,
    dirty_mib_per_s: Option<u64>,
}

impl StatsRecord {
    pub(super) fn new(id: VmId) -> Self {
        Self {
            id,
            state: 0,
            state_reason: 0,
            domain_id: 0,
            process_time_ns: None,
            usage: VmCounters::default(),
            memory_max_bytes: None,
            guest_total_bytes: None,
            guest_usable_bytes: None,
            nics: BTreeMap::new(),
            dirty_mib_per_s: None,
        }
    }

    /// Stores one number of libvirt's domain statistics.
    fn take(&mut self, name: &str, value: u64) {
        let add = |sum: &mut Option<u64>| *sum = Some(sum.unwrap_or(0).saturating_add(value));
        // Balloon sizes are in KiB.
        let bytes = value.checked_mul(1024);
        match name {
            "state.state" => self.state = value,
            "state.reason" => self.state_reason = value,
            "cpu.time" => self.process_time_ns = Some(value),
            "vcpu.current" => self.usage.cpus = Some(value),
            "balloon.rss" => self.usage.memory_rss_bytes = bytes.filter(|bytes| *bytes > 0),
            "balloon.current" => self.usage.memory_size_bytes = bytes,
            "balloon.maximum" => self.memory_max_bytes = bytes,
            "balloon.available" => self.guest_total_bytes = bytes,
            "balloon.usable" => self.guest_usable_bytes = bytes,
            "balloon.last-update" => {
                self.usage.memory_reported_at = value.checked_mul(1000).map(Timestamp);
            }
            // libvirt reports the memory dirty rate, in MiB/s, only after it has been measured.
            "dirtyrate.megabytes_per_second" => self.dirty_mib_per_s = Some(value),
            _ => match split_indexed(name) {
                Some(("vcpu", _, "time")) => add(&mut self.usage.cpu_time_ns),
                Some(("vcpu", _, "delay")) => add(&mut self.usage.cpu_steal_ns),
                Some(("net", index, field)) => self.take_nic(index, field, value),
                _ => {}
            },
        }
    }

    fn take_nic(&mut self, index: u32, field: &str, value: u64) {
        // libvirt names a NIC after its tap device, which changes with every start and migration.
        let named = || NicCounters { device: format!("net{index}"), ..NicCounters::default() };
        let nic = self.nics.entry(index).or_insert_with(named);
        match field {
            "rx.bytes" => nic.rx_bytes = Some(value),
            "rx.pkts" => nic.rx_packets = Some(value),
            "rx.drop" => nic.rx_drops = Some(value),
            "tx.bytes" => nic.tx_bytes = Some(value),
            "tx.pkts" => nic.tx_packets = Some(value),
            "tx.drop" => nic.tx_drops = Some(value),
            _ => {}
        }
    }

    /// Whether no other call was using the domain's monitor. libvirt omits the resident size otherwise.
    pub(super) fn was_idle(&self) -> bool {
        self.usage.memory_rss_bytes.is_some()
    }

    pub(super) fn domain(&self) -> DomainInfo {
        let state = match u32::try_from(self.state).unwrap_or(sys::VIR_DOMAIN_NOSTATE) {
            sys::VIR_DOMAIN_SHUTOFF | sys::VIR_DOMAIN_CRASHED => DomainState::Off,
            sys::VIR_DOMAIN_PAUSED
                if self.state_reason == u64::from(sys::VIR_DOMAIN_PAUSED_STARTING_UP) =>
            {
                DomainState::Starting
            }
            sys::VIR_DOMAIN_PAUSED if self.is_held() => DomainState::Blocked,
            sys::VIR_DOMAIN_PAUSED | sys::VIR_DOMAIN_PMSUSPENDED => DomainState::Paused,
            sys::VIR_DOMAIN_SHUTDOWN => DomainState::Terminating,
            _ => DomainState::On,
        };
        let shutoff_reason =
            if state == DomainState::Off { self.shutoff_reason() } else { ShutoffReason::Unknown };
        DomainInfo { shutoff_reason, ..DomainInfo::new(self.id, state) }
    }

    /// Returns the reason why an inactive domain stopped.
    fn shutoff_reason(&self) -> ShutoffReason {
        if self.state == u64::from(sys::VIR_DOMAIN_CRASHED) {
            return ShutoffReason::Crashed;
        }
        match u32::try_from(self.state_reason).unwrap_or_default() {
            sys::VIR_DOMAIN_SHUTOFF_SHUTDOWN => ShutoffReason::PoweredOff,
            sys::VIR_DOMAIN_SHUTOFF_DESTROYED => ShutoffReason::ForcedOff,
            sys::VIR_DOMAIN_SHUTOFF_CRASHED => ShutoffReason::Crashed,
            sys::VIR_DOMAIN_SHUTOFF_SAVED => ShutoffReason::Saved,
            _ => ShutoffReason::Unknown,
        }
    }

    /// Whether the hypervisor paused the guest on its own, for example after an I/O error.
    fn is_held(&self) -> bool {
        let reason = u32::try_from(self.state_reason).unwrap_or_default();
        let user_reasons = [
            sys::VIR_DOMAIN_PAUSED_UNKNOWN,
            sys::VIR_DOMAIN_PAUSED_USER,
            sys::VIR_DOMAIN_PAUSED_FROM_SNAPSHOT,
        ];
        !user_reasons.contains(&reason)
    }

    /// Returns the guest's last measured memory dirty rate.
    pub(super) fn dirty_rate(&self) -> Option<Bitrate> {
        Some(ByteCount::mib(self.dirty_mib_per_s?) / Duration::from_secs(1))
    }

    pub(super) fn counters(&self) -> VmCounters {
        let used = self.guest_total_bytes.zip(self.guest_usable_bytes);
        let used = used.and_then(|(total, usable)| total.checked_sub(usable));
        // Counters also stop being comparable if the source of the CPU time changes, or if
        // unplugging a NIC renumbers the others.
        let mut run = DefaultHasher::new();
        (self.domain_id, self.usage.cpu_time_ns.is_some(), self.nics.len()).hash(&mut run);
        VmCounters {
            run: run.finish(),
            is_paused: self.state == u64::from(sys::VIR_DOMAIN_PAUSED),
            // libvirt has no vCPU times if an emulated guest's vCPUs share one thread.
            cpu_time_ns: self.usage.cpu_time_ns.or(self.process_time_ns),
            // The guest is not trusted to report a possible value.
            memory_used_bytes: used.filter(|used| Some(*used) <= self.memory_max_bytes),
            disks: Vec::new(),
            nics: self.nics.values().cloned().collect(),
            ..self.usage
        }
    }
}

/// Splits a name such as `net.0.rx.bytes` into its group, index and field.
fn split_indexed(name: &str) -> Option<(&str, u32, &str)> {
    let (group, rest) = name.split_once('.')?;
    let (index, field) = rest.split_once('.')?;
    Some((group, index.parse().ok()?, field))
}

/// Converts a raw libvirt domain statistics record. Returns `None` if the domain's UUID cannot be
/// read.
///
/// # Safety
///
/// `record` must come from libvirt and must not have been freed.
pub(super) unsafe fn read(record: sys::virDomainStatsRecordPtr) -> Option<StatsRecord> {
    let mut uuid = [0_u8; 16];
    // SAFETY: the record and its domain are alive; a UUID has 16 bytes (VIR_UUID_BUFLEN).
    let record = unsafe {
        let record = &*record;
        if sys::virDomainGetUUID(record.dom, uuid.as_mut_ptr()) != 0 {
            return None;
        }
        record
    };
    let mut read = StatsRecord::new(VmId::from_uuid(Uuid::from_bytes(uuid)));
    // SAFETY: the domain is alive, and a record has `nparams` parameters.
    unsafe {
        read.domain_id = sys::virDomainGetID(record.dom);
        for_each_number(record.params, record.nparams, |name, value| read.take(name, value));
    }
    Some(read)
}

/// Returns the I/O counters of a running domain's disk, such as `vda`, without touching its storage.
///
/// libvirt's bulk statistics also ask for each disk's allocation. QEMU answers that in its main
/// loop, with a blocking read from an RBD image or an `fstat` on NFS, so the whole guest would
/// freeze while the storage does not respond (`findings/qemu-rbd-query-reads.sh`).
pub(super) fn counters_of_disk(domain: &Domain, target: &str) -> CallResult<DiskCounters> {
    /// `REMOTE_DOMAIN_BLOCK_STATS_PARAMETERS_MAX` of libvirt's protocol.
    const CAPACITY: u8 = 16;
    let name = CString::new(target).map_err(|error| CallError::Refused(error.to_string()))?;
    let mut disk = DiskCounters { device: target.to_owned(), ..DiskCounters::default() };
    let mut take = |name: &str, value| match name {
        "rd_bytes" => disk.read_bytes = Some(value),
        "wr_bytes" => disk.written_bytes = Some(value),
        "rd_operations" => disk.reads = Some(value),
        "wr_operations" => disk.writes = Some(value),
        "rd_total_times" => disk.read_time_ns = Some(value),
        "wr_total_times" => disk.write_time_ns = Some(value),
        _ => {}
    };
    // SAFETY: zeros are a valid parameter. libvirt fills at most `count` of them and stores how
    // many it filled. They are all numbers, so nothing needs to be freed.
    unsafe {
        let mut params: [sys::virTypedParameter; CAPACITY as usize] = std::mem::zeroed();
        let (params, mut count) = (params.as_mut_ptr(), i32::from(CAPACITY));
        let domain = domain.as_ptr();
        if sys::virDomainBlockStatsFlags(domain, name.as_ptr(), params, &raw mut count, 0) < 0 {
            return Err(Error::last_error().into());
        }
        for_each_number(params, count, &mut take);
    }
    Ok(disk)
}

/// Passes the name and value of each numeric parameter to `take`.
///
/// # Safety
///
/// `params` must point to `count` parameters from libvirt.
pub(super) unsafe fn for_each_number(
    params: sys::virTypedParameterPtr,
    count: i32,
    mut take: impl FnMut(&str, u64),
) {
    for index in 0..usize::try_from(count).unwrap_or(0) {
        // SAFETY: `index` is within the list.
        let param = unsafe { &*params.add(index) };
        // SAFETY: libvirt's parameter names are NUL-terminated.
        let name = unsafe { CStr::from_ptr(param.field.as_ptr()) };
        if let (Ok(name), Some(value)) = (name.to_str(), number(param)) {
            take(name, value);
        }
    }
}

fn number(param: &sys::virTypedParameter) -> Option<u64> {
    let type_ = u32::try_from(param.type_).ok()?;
    // SAFETY: the type tag identifies the initialized union field.
    unsafe {
        match type_ {
            sys::VIR_TYPED_PARAM_INT => u64::try_from(param.value.i).ok(),
            sys::VIR_TYPED_PARAM_UINT => Some(u64::from(param.value.ui)),
            sys::VIR_TYPED_PARAM_LLONG => u64::try_from(param.value.l).ok(),
            sys::VIR_TYPED_PARAM_ULLONG => Some(param.value.ul),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_of(values: &[(&str, u64)]) -> StatsRecord {
        let mut record = StatsRecord::new(VmId::from_uuid(Uuid::nil()));
        for (name, value) in values {
            record.take(name, *value);
        }
        record
    }

    #[test]
    fn nics_are_numbered_and_omitted_counters_are_not_zero() {
        let nics = record_of(&[("net.count", 2), ("net.1.rx.drop", 4)]).counters().nics;
        let expected =
            NicCounters { device: "net1".into(), rx_drops: Some(4), ..Default::default() };
        assert_eq!(nics, [expected]);
    }

    #[test]
    fn cpu_time_excludes_qemu_threads_if_vcpu_times_are_known() {
        let process = record_of(&[("cpu.time", 90)]).counters();
        let values =
            [("cpu.time", 90), ("vcpu.0.time", 5), ("vcpu.1.time", 2), ("vcpu.1.delay", 1)];
        let vcpus = record_of(&values).counters();
        assert_eq!((process.cpu_time_ns, process.cpu_steal_ns), (Some(90), None));
        assert_eq!((vcpus.cpu_time_ns, vcpus.cpu_steal_ns), (Some(7), Some(1)));
        assert_ne!(process.run, vcpus.run);
    }

    #[test]
    fn impossible_guest_memory_is_omitted() {
        for (total, usable, used) in
            [(100, 70, Some(30 << 10)), (100, 101, None), (900, 1, None), (u64::MAX, 1, None)]
        {
            let values = [
                ("balloon.maximum", 128),
                ("balloon.available", total),
                ("balloon.usable", usable),
            ];
            assert_eq!(record_of(&values).counters().memory_used_bytes, used);
        }
    }

    #[test]
    fn state_and_dirty_rate_are_parsed() {
        let mut record = record_of(&[("state.state", 1)]);
        assert_eq!(record.domain().state, DomainState::On);
        record.take("state.state", 3);
        assert_eq!(record.domain().state, DomainState::Paused);
        record.take("state.reason", 5);
        assert_eq!(record.domain().state, DomainState::Blocked, "for an I/O error");
        record.take("state.state", 4);
        assert_eq!(record.domain().state, DomainState::Terminating);
        assert_eq!(record.dirty_rate(), None);
        record.take("dirtyrate.megabytes_per_second", 3);
        assert_eq!(record.dirty_rate(), Some(Bitrate(3 << 23)));
    }

    #[test]
    fn shutoff_reasons_are_distinguished() {
        let mut record = StatsRecord::new(VmId::from_uuid(Uuid::nil()));
        record.take("state.state", 5);
        for (reason, shutoff_reason) in [
            (0, ShutoffReason::Unknown),
            (1, ShutoffReason::PoweredOff),
            (2, ShutoffReason::ForcedOff),
            (3, ShutoffReason::Crashed),
            (5, ShutoffReason::Saved),
        ] {
            record.take("state.reason", reason);
            let expected = (DomainState::Off, shutoff_reason);
            assert_eq!((record.domain().state, record.domain().shutoff_reason), expected);
        }
    }
}
