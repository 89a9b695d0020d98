//! Parses one domain's record from libvirt's bulk statistics.

#![allow(unsafe_code)]

use std::ffi::CStr;
use std::time::Duration;

use novacron_agent_core::telemetry::VmCounters;
use novacron_agent_core::{DomainInfo, DomainState, ShutoffReason};
use novacron_protocol::{Bitrate, ByteCount, VmId};
use uuid::Uuid;
use virt::sys;

/// The domain statistics that the agent uses. Values that the driver omits are 0 or `None`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct StatsRecord {
    pub(super) id: VmId,
    /// A `virDomainState` value.
    pub(super) state: u64,
    pub(super) state_reason: u64,
    pub(super) cpu_time_ns: u64,
    /// RSS of the QEMU process, or the guest's memory size if the driver has no bulk statistics.
    pub(super) memory_kib: u64,
    balloon_kib: u64,
    /// Disk and network counters, summed over all devices.
    io: VmCounters,
    dirty_mib_per_s: Option<u64>,
}

impl StatsRecord {
    pub(super) fn new(id: VmId) -> Self {
        Self {
            id,
            state: 0,
            state_reason: 0,
            cpu_time_ns: 0,
            memory_kib: 0,
            balloon_kib: 0,
            io: VmCounters::default(),
            dirty_mib_per_s: None,
        }
    }

    /// Stores one value of libvirt's domain statistics. I/O counters are summed over all disks and
    /// NICs.
    fn take(&mut self, name: &str, value: u64) {
        let add = |sum: &mut u64| *sum = sum.saturating_add(value);
        match name {
            "state.state" => self.state = value,
            "state.reason" => self.state_reason = value,
            "cpu.time" => self.cpu_time_ns = value,
            "balloon.rss" => self.memory_kib = value,
            "balloon.current" => self.balloon_kib = value,
            // libvirt reports the memory dirty rate, in MiB/s, only after it has been measured.
            "dirtyrate.megabytes_per_second" => self.dirty_mib_per_s = Some(value),
            _ => match name.rsplit_once('.') {
                Some((head, "bytes")) if head.ends_with(".rd") => {
                    add(self.io.disk_read_bytes.get_or_insert(0));
                }
                Some((head, "bytes")) if head.ends_with(".wr") => {
                    add(self.io.disk_write_bytes.get_or_insert(0));
                }
                Some((head, "bytes")) if head.ends_with(".rx") => add(&mut self.io.net_rx_bytes),
                Some((head, "bytes")) if head.ends_with(".tx") => add(&mut self.io.net_tx_bytes),
                _ => {}
            },
        }
    }

    pub(super) fn domain(&self) -> DomainInfo {
        let state = match u32::try_from(self.state).unwrap_or(sys::VIR_DOMAIN_NOSTATE) {
            sys::VIR_DOMAIN_SHUTOFF | sys::VIR_DOMAIN_CRASHED => DomainState::Off,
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
        let memory_kib = if self.memory_kib > 0 { self.memory_kib } else { self.balloon_kib };
        VmCounters {
            cpu_time_ns: self.cpu_time_ns,
            memory_bytes: memory_kib.saturating_mul(1024),
            ..self.io
        }
    }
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
    // SAFETY: a record has `nparams` parameters.
    unsafe { for_each_number(record.params, record.nparams, |name, value| read.take(name, value)) };
    Some(read)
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

    #[test]
    fn numbered_disks_and_interfaces_are_added_up() {
        let mut record = StatsRecord::new(VmId::from_uuid(Uuid::nil()));
        assert_eq!(record.counters().disk_read_bytes, None, "an omitted counter is not 0");
        for (name, value) in [
            ("state.state", 1),
            ("cpu.time", 7),
            ("balloon.current", 100),
            ("block.count", 2),
            ("block.0.rd.bytes", 10),
            ("block.1.rd.bytes", 5),
            ("block.1.wr.bytes", 3),
            ("block.1.rd.reqs", 99),
            ("net.0.rx.bytes", u64::MAX),
            ("net.1.rx.bytes", 1),
            ("net.0.tx.bytes", 2),
        ] {
            record.take(name, value);
        }
        let counters = VmCounters {
            cpu_time_ns: 7,
            memory_bytes: 100 << 10,
            disk_read_bytes: Some(15),
            disk_write_bytes: Some(3),
            net_rx_bytes: u64::MAX,
            net_tx_bytes: 2,
        };
        assert_eq!(record.counters(), counters);
        assert_eq!(record.domain().state, DomainState::On);
        record.take("state.state", 3);
        assert_eq!(record.domain().state, DomainState::Paused);
        record.take("state.reason", 5);
        assert_eq!(record.domain().state, DomainState::Blocked, "for an I/O error");
        record.take("state.state", 4);
        assert_eq!(record.domain().state, DomainState::Terminating);
        record.take("balloon.rss", 50);
        assert_eq!(record.counters().memory_bytes, 50 << 10);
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
