//! The libvirt driver, for URIs such as `qemu:///system`, `qemu+unix://...` and `test:///...`.
//!
//! The driver opens one shared connection on demand. A call that finds libvirtd gone drops the
//! connection and returns [`HypervisorError::Unreachable`]; the next call reconnects and registers
//! for events again. The unsafe FFI code is in the submodules.

mod adjust;
mod backup;
mod connection;
mod console;
mod copy;
mod guest_access;
mod guest_agent;
mod host_devices;
mod kvm;
mod migration;
mod native;
mod network;
mod ownership;
mod qemu;
mod replaced;
mod screenshot;
mod snapshots;
mod stats;
mod unmanaged;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use connection::Connection;
use copy::CopyPauses;
pub(crate) use migration::targets_of;
use novacron_agent_core::telemetry::{DiskCounters, VmCounters};
use novacron_agent_core::{DomainInfo, DomainState};
use novacron_daemon::trace;
use novacron_protocol::host::HostNetworks;
use novacron_protocol::vm::guest_access::{GuestRequest, GuestResponse};
use novacron_protocol::vm::unmanaged::UnmanagedDomain;
use novacron_protocol::vm::{ConsoleKind, GuestIdentity, VmSnapshot};
use novacron_protocol::{ByteCount, Generation, LocalName, Name, VcpuCount, VmId};
use parking_lot::Mutex;
use stats::StatsRecord;
use uuid::Uuid;
use virt::domain::{Domain, DomainPausedReason, DomainStateReason};
use virt::enumutil::Enum;
use virt::error::{Error, ErrorDomain, ErrorNumber};

use super::block::BlockDriver;
use super::domain_xml::{self, DomainType};
use super::guest::GuestDriver;
use super::migrations::MigrationDriver;
use super::snapshots::SnapshotDriver;
use super::usb::{self, UsbAddress};
use super::{
    Acceleration, DomainSpec, EventSink, HostInfo, Hypervisor, HypervisorError, HypervisorResult,
    unsupported,
};
use crate::disk::native::FenceStep;
use crate::disk::tracking::{BitmapEdit, DiskBitmaps, ExportPlan};
use crate::disk::{DiskLocation, StorageError, link};
use crate::encryption;

/// Directory in which libvirt writes a `*.pid` file for each running QEMU domain.
pub(crate) const PIDS_DIR: &str = "/run/libvirt/qemu";

/// Where libvirt's system instance keeps the memory of saved guests.
const SAVE_DIR: &str = "/var/lib/libvirt/qemu/save";

/// How long a call waits for the KVM probe of another.
const PROBE_WAIT: Duration = Duration::from_secs(120);

/// Driver for one libvirt URI.
#[derive(derive_more::Debug)]
#[debug("Libvirt {{ uri: {uri:?}, .. }}")]
pub struct Libvirt {
    uri: String,
    acceleration: Acceleration,
    /// Configured default bridge for NICs that name no network.
    bridge: Option<LocalName>,
    sink: EventSink,
    connection: Mutex<Option<Arc<Connection>>>,
    /// The domain type (KVM or TCG), cached after the first probe.
    domain_type: Mutex<Option<DomainType>>,
    /// Held during the first probe. After a boot, every VM would otherwise start its own probe guest.
    probing: Mutex<()>,
    copy_pauses: CopyPauses,
    /// Limits how many shutdown requests to QEMU guest agents (`qemu-ga`) run at once.
    powering_off: guest_agent::PendingShutdowns,
}

impl Libvirt {
    pub fn new(uri: &str, acceleration: Acceleration, sink: EventSink) -> Self {
        Self {
            uri: uri.to_owned(),
            acceleration,
            bridge: None,
            sink,
            connection: Mutex::new(None),
            domain_type: Mutex::new(None),
            probing: Mutex::new(()),
            copy_pauses: CopyPauses::default(),
            powering_off: Arc::default(),
        }
    }

    /// Sets the default bridge for NICs that name no network.
    #[must_use]
    pub fn with_default_bridge(self, bridge: Option<LocalName>) -> Self {
        Self { bridge, ..self }
    }

    /// Starts `spec` as a transient domain, checks that it keeps running, and destroys it.
    pub(crate) fn try_run(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| {
            connection.try_run(&domain_xml::render(spec, self.domain_type(connection)?))
        })
    }

    /// Checks that a guest runs with KVM, whichever acceleration is configured.
    pub(crate) fn probe_kvm(&self) -> HypervisorResult<()> {
        self.call(why_no_kvm)?.map_or(Ok(()), Err)
    }

    /// Runs `call` on the connection, which is opened first if there is none.
    fn call<T>(&self, call: impl FnOnce(&Connection) -> CallResult<T>) -> HypervisorResult<T> {
        let span = trace::child("libvirt call");
        let connection = self.connection()?;
        call(&connection).map_err(|error| {
            let error = error.classify(&connection);
            trace::fail(&span, &error);
            if matches!(error, HypervisorError::Unreachable(_)) {
                self.forget(&connection);
            }
            error
        })
    }

    fn connection(&self) -> HypervisorResult<Arc<Connection>> {
        if let Some(connection) = self.live_connection() {
            return Ok(connection);
        }
        // Connect without holding the lock, so that a hung attempt does not block later calls.
        let opened = Arc::new(self.open(Arc::clone(&self.sink))?);
        let mut held = self.connection.lock();
        Ok(Arc::clone(held.get_or_insert_with(|| Arc::clone(&opened))))
    }

    fn open(&self, sink: EventSink) -> HypervisorResult<Connection> {
        Connection::open(&self.uri, sink)
            .map_err(|error| HypervisorError::Unreachable(error.message().to_owned()))
    }

    /// Returns the shared libvirt connection, or `None` if there is none or it has died.
    fn live_connection(&self) -> Option<Arc<Connection>> {
        let mut held = self.connection.lock();
        let (live, gone) = match held.take() {
            Some(connection) if connection.is_alive() => (Some(connection), None),
            gone => (None, gone),
        };
        held.clone_from(&live);
        drop(held);
        // Close the dead connection outside the lock, because closing can block.
        drop(gone);
        live
    }

    fn forget(&self, lost: &Arc<Connection>) {
        let mut held = self.connection.lock();
        held.take_if(|connection| Arc::ptr_eq(connection, lost));
    }

    /// Returns the domain type, probing for KVM on the first call.
    fn domain_type(&self, connection: &Connection) -> CallResult<DomainType> {
        if let Some(known) = self.known_type() {
            return Ok(known);
        }
        // A slow probe must not block its callers forever, and a second one would slow it further.
        let Some(_probing) = self.probing.try_lock_for(PROBE_WAIT) else {
            return Err(CallError::Busy("the test of KVM has not finished".to_owned()));
        };
        self.known_type().map_or_else(|| self.find_type(connection), Ok)
    }

    fn known_type(&self) -> Option<DomainType> {
        *self.domain_type.lock()
    }

    fn find_type(&self, connection: &Connection) -> CallResult<DomainType> {
        let found = match self.acceleration {
            _ if self.uri.starts_with("test:") => DomainType::Test,
            Acceleration::Kvm => DomainType::Kvm,
            Acceleration::Tcg => DomainType::Tcg,
            // libvirt lists no domains while the probe starts, which can fail an upgrade's health check.
            Acceleration::Auto if connection.has_kvm_guest()? => DomainType::Kvm,
            // QEMU passed the probe before that VM was defined. Another would delay the VMs after every boot.
            Acceleration::Auto
                if connection.has_own_kvm_definition()? && can_use_kvm(connection).is_ok() =>
            {
                DomainType::Kvm
            }
            Acceleration::Auto => match why_no_kvm(connection)? {
                None => DomainType::Kvm,
                Some(why) => {
                    if self.known_type().is_none() {
                        tracing::warn!(%why, "KVM does not work; falling back to slow software emulation");
                    }
                    DomainType::Tcg
                }
            },
        };
        *self.domain_type.lock() = Some(found);
        Ok(found)
    }
}

/// Checks that the kernel and libvirt offer KVM, without starting a guest.
fn can_use_kvm(connection: &Connection) -> Result<(), String> {
    connection.offers_kvm().and_then(|()| kvm::probe())
}

/// Returns the reason why KVM is unusable, if any. Starts a probe guest, because on some machines
/// `/dev/kvm` opens and creates vCPUs but QEMU still fails.
fn why_no_kvm(connection: &Connection) -> CallResult<Option<HypervisorError>> {
    let probe = DomainSpec::probe(VmId::from_uuid(Uuid::new_v4()));
    let probed = match can_use_kvm(connection) {
        Ok(()) => connection.try_run(&domain_xml::render(&probe, DomainType::Kvm)),
        Err(detail) => Err(CallError::Refused(detail)),
    };
    match probed.map_err(|error| error.classify(connection)) {
        Ok(()) => Ok(None),
        Err(HypervisorError::Unreachable(detail)) => Err(CallError::Unreachable(detail)),
        Err(HypervisorError::Busy(detail)) => Err(CallError::Busy(detail)),
        Err(why) => Ok(Some(why)),
    }
}

/// Returns the I/O counters of each disk of a running domain, except for empty drives.
fn disk_counters(domain: &Domain) -> CallResult<Vec<DiskCounters>> {
    let xml = domain.xml_desc(0)?;
    let loaded = adjust::disks(&xml).filter(|disk| disk.contains("<source "));
    let targets = loaded.filter_map(|disk| adjust::attribute(disk, "target", "dev"));
    targets.map(|target| stats::counters_of_disk(domain, target)).collect()
}

impl Hypervisor for Libvirt {
    fn host_info(&self) -> HypervisorResult<HostInfo> {
        self.call(|connection| {
            let domain_type = match self.known_type() {
                // After a fallback to TCG, probe again, because KVM may have been fixed.
                Some(DomainType::Tcg) => self.find_type(connection)?,
                _ => self.domain_type(connection)?,
            };
            let node = connection.node()?;
            let name = match domain_type {
                DomainType::Kvm => "kvm",
                DomainType::Tcg => "tcg",
                DomainType::Test => "test",
            };
            Ok(HostInfo {
                description: format!("{} ({name})", connection.describe()?),
                cpus: VcpuCount(node.cpus),
                memory: ByteCount(node.memory_kib << 10),
                disk: None,
                platform: connection.platform(domain_type)?.map(Box::new),
                pools: BTreeMap::new(),
                // Report the other resources even if libvirt's network driver is down.
                networks: network::all(connection, domain_type).unwrap_or_default(),
            })
        })
    }

    fn networks(&self) -> HypervisorResult<Option<HostNetworks>> {
        self.call(|connection| network::all(connection, self.domain_type(connection)?))
    }

    fn domains(&self) -> HypervisorResult<Vec<DomainInfo>> {
        self.call(|connection| {
            let records = connection.states()?;
            let counts = connection.snapshot_counts()?;
            let domain = |record: &StatsRecord| {
                let (domain, snapshots) =
                    (record.domain(), counts.get(&record.id).copied().unwrap_or_default());
                let is_copied =
                    domain.state == DomainState::Paused && self.copy_pauses.contains(record.id);
                let state = if is_copied { DomainState::On } else { domain.state };
                DomainInfo { state, snapshots, ..domain }
            };
            Ok(records.iter().map(domain).collect())
        })
    }

    fn counters(&self) -> HypervisorResult<BTreeMap<VmId, VmCounters>> {
        self.call(|connection| {
            let counters = |record: &StatsRecord| {
                // A busy domain would delay the others, and one may stop between the calls.
                let domain = record.was_idle().then(|| connection.domain(record.id));
                let disks = domain.and_then(|domain| disk_counters(&domain.ok()?).ok());
                (record.id, VmCounters { disks: disks.unwrap_or_default(), ..record.counters() })
            };
            Ok(connection.stats()?.iter().map(counters).collect())
        })
    }

    fn define(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| {
            if let Some(other) = connection.domain_named(spec.name.as_str())?
                && other != spec.vm
            {
                let text = format!(
                    "another domain on this host ({other}) already has the name {}",
                    spec.name
                );
                return Err(CallError::Refused(text));
            }
            connection.check_disks(spec)?;
            connection.claim_disks(spec.vm, spec.epoch, &spec.locations())?;
            let domain_type = self.domain_type(connection)?;
            let mut spec = spec.clone();
            if domain_type != DomainType::Test {
                for nic in &mut spec.nics {
                    nic.link = network::resolve_link(connection, &nic.link, self.bridge.as_ref())?;
                }
            }
            if let Some(path) = &spec.nvram {
                // An adopted guest writes to its original variable store until it stops.
                link::replace_with_copy(path).map_err(|error| {
                    CallError::Refused(format!("cannot import UEFI variables: {error}"))
                })?;
            }
            connection.rename(spec.vm, spec.name.as_str())?;
            connection.define(&domain_xml::render(&spec, domain_type))
        })
    }

    fn start_transient(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| {
            let xml = domain_xml::render(spec, self.domain_type(connection)?);
            connection.start_transient(&xml).map(drop)
        })
    }

    fn start(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| {
            connection.with_host_devices(vm, || match native::is_claimed(vm) {
                true => self.copy_pauses.report_running(vm, || connection.start_recorded(vm)),
                false => connection.start(vm),
            })
        })
    }

    fn shutdown(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| {
            guest_agent::shut_down(&self.uri, &connection.awake(vm)?, &self.powering_off)
        })
    }

    fn destroy(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| connection.destroy(vm))
    }

    fn undefine(&self, vm: VmId) -> HypervisorResult<()> {
        let undefined = self.call(|connection| connection.undefine(vm));
        match undefined {
            Ok(()) | Err(HypervisorError::NotFound) => {
                native::forget(vm);
                Ok(())
            }
            other => other,
        }
    }

    fn pause(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| connection.pause(vm))
    }

    fn save(&self, vm: VmId) -> HypervisorResult<()> {
        // libvirtd serves only five calls per connection at once, and a save can take minutes.
        let connection = self.open(Arc::new(|_| {}))?;
        // libvirt truncates an existing file, which then stays encrypted.
        if encryption::applies_to(vm) && !self.is_saved(vm)? {
            let name = self.call(|connection| Ok(connection.domain(vm)?.name()?))?;
            encryption::create_file(&Path::new(SAVE_DIR).join(format!("{name}.save")), Some(vm))
                .map_err(|error| {
                    HypervisorError::Refused(format!("cannot encrypt the guest's memory: {error}"))
                })?;
        }
        let saved = connection.domain(vm).and_then(|domain| {
            // A freeze flushes the guest's page cache, which is lost if the memory is discarded.
            guest_agent::with_frozen_file_systems(&domain, || {});
            Ok(domain.managed_save(0)?)
        });
        saved.map_err(|error| error.classify(&connection))
    }

    fn is_saved(&self, vm: VmId) -> HypervisorResult<bool> {
        match self.call(|connection| Ok(connection.domain(vm)?.has_managed_save(0)?)) {
            Err(HypervisorError::NotFound) => Ok(false),
            other => other,
        }
    }

    fn discard_saved(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| Ok(connection.domain(vm)?.managed_save_remove(0)?))
    }

    fn resume(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| {
            connection.complete_start(vm)?;
            connection.resume(vm).inspect(|()| connection.sync_clock(vm))
        })
    }

    fn retry_io(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| match connection.domain(vm)?.state()? {
            (_, Enum::Known(DomainStateReason::Paused(why)))
                if why.is(DomainPausedReason::IOError) =>
            {
                connection.make_room(vm).and(connection.resume(vm))
            }
            _ => Ok(()),
        })
    }

    fn reset(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| connection.reset(vm))
    }

    fn adjust(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| connection.adjust(spec, self.bridge.as_ref()))
    }

    fn usb_devices(&self, vm: VmId) -> HypervisorResult<Option<Vec<UsbAddress>>> {
        self.call(|connection| {
            Ok(connection.live_definition(vm)?.as_deref().map(usb::attached).transpose()?)
        })
    }

    fn attach_usb(&self, vm: VmId, device: UsbAddress) -> HypervisorResult<()> {
        self.call(|connection| {
            let domain = connection.domain(vm)?;
            // The guest may come from a snapshot that predates its USB devices.
            if !usb::has_controller(&domain.xml_desc(0)?) {
                let why = "the guest was started without USB devices; restart the VM";
                return Err(CallError::Refused(why.to_owned()));
            }
            domain.attach_device_flags(&device.to_xml(), virt::sys::VIR_DOMAIN_AFFECT_LIVE)?;
            Ok(())
        })
    }

    fn detach_usb(&self, vm: VmId, device: UsbAddress) -> HypervisorResult<()> {
        self.call(|connection| {
            let domain = connection.domain(vm)?;
            domain.detach_device_flags(&device.to_xml(), virt::sys::VIR_DOMAIN_AFFECT_LIVE)?;
            Ok(())
        })
    }

    fn addresses(&self, vm: VmId) -> HypervisorResult<Vec<IpAddr>> {
        self.call(|connection| connection.addresses(vm))
    }

    fn unmanaged_domains(
        &self,
        is_wanted: &dyn Fn(VmId) -> bool,
    ) -> HypervisorResult<Vec<UnmanagedDomain>> {
        self.call(|connection| connection.unmanaged(self.domain_type(connection)?, is_wanted))
    }

    fn definition(&self, vm: VmId) -> HypervisorResult<String> {
        self.call(|connection| connection.definition(vm))
    }

    fn live_definition(&self, vm: VmId) -> HypervisorResult<Option<String>> {
        self.call(|connection| connection.live_definition(vm))
    }

    /// Drops the shared connection, because a hung call may block others on it.
    fn handle_hang(&self) {
        let hung = self.connection.lock().take();
        // Close the connection outside the lock, because closing can block.
        drop(hung);
    }

    fn snapshots(&self) -> HypervisorResult<&dyn SnapshotDriver> {
        Ok(self)
    }

    fn block(&self) -> HypervisorResult<&dyn BlockDriver> {
        Ok(self)
    }

    fn guest(&self) -> HypervisorResult<&dyn GuestDriver> {
        Ok(self)
    }

    fn migrations(&self) -> HypervisorResult<&dyn MigrationDriver> {
        if self.uri.starts_with("test:") { Err(unsupported("migration")) } else { Ok(self) }
    }

    fn needs_images(&self) -> bool {
        !self.uri.starts_with("test:")
    }
}

impl SnapshotDriver for Libvirt {
    fn record_revision(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| connection.record_revision(spec.vm, spec.revision))
    }

    fn list(&self, vm: VmId) -> HypervisorResult<Vec<VmSnapshot>> {
        self.call(|connection| connection.snapshots(vm))
    }

    fn take(&self, vm: VmId, name: &Name) -> HypervisorResult<()> {
        self.call(|connection| {
            let taken =
                connection.take_snapshot(vm, &domain_xml::snapshot(name), &self.copy_pauses);
            // QEMU pauses the guest while it saves the memory.
            connection.sync_clock(vm);
            taken
        })
    }

    fn revert(&self, spec: &DomainSpec, name: &Name) -> HypervisorResult<Generation> {
        self.call(|connection| {
            connection.revert(spec, name.as_str()).inspect(|_| connection.sync_clock(spec.vm))
        })
    }

    fn delete(&self, vm: VmId, name: &Name) -> HypervisorResult<()> {
        self.call(|connection| connection.delete_snapshot(vm, name.as_str()))
    }
}

impl BlockDriver for Libvirt {
    fn start_pull(&self, vm: VmId, disk: &Path) -> HypervisorResult<()> {
        self.call(|connection| copy::start_pull(&connection.domain(vm)?, disk))
    }

    fn pull_progress(&self, vm: VmId, disk: &Path) -> HypervisorResult<Option<ByteCount>> {
        let job = self.call(|connection| copy::block_job(&connection.domain(vm)?, disk))?;
        Ok(job.map(|job| ByteCount(job.cur)))
    }

    fn claim_disks(&self, vm: VmId, epoch: u64, disks: &[DiskLocation]) -> HypervisorResult<()> {
        self.call(|connection| connection.claim_disks(vm, epoch, disks))
    }

    fn share_disks(&self, vm: VmId, epoch: u64, disks: &[DiskLocation]) -> HypervisorResult<()> {
        self.call(|connection| connection.open_access(FenceStep::Share, vm, epoch, disks))
    }

    fn record_writers(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| connection.record_writers(vm))
    }

    fn check_disks(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.call(|connection| connection.check_disks(spec))
    }

    fn open_disks(&self, vm: VmId) -> HypervisorResult<BTreeMap<DiskLocation, DiskBitmaps>> {
        self.call(|connection| connection.open_disks(vm))
    }

    fn edit_bitmaps(
        &self,
        vm: VmId,
        disk: &DiskBitmaps,
        edit: &BitmapEdit,
    ) -> HypervisorResult<()> {
        self.call(|connection| connection.edit_bitmaps(vm, disk, edit))
    }

    fn begin_export(&self, vm: VmId, plan: &ExportPlan) -> HypervisorResult<bool> {
        self.call(|connection| connection.begin_export(vm, plan))
    }

    fn end_export(&self, vm: VmId, freeze_marker: &Path) -> HypervisorResult<()> {
        self.call(|connection| connection.end_export(vm, freeze_marker))
    }

    fn flush_disks(&self, vm: VmId) -> HypervisorResult<()> {
        self.call(|connection| qemu::QemuMonitor(&connection.domain(vm)?).flush_disks())
    }
}

impl GuestDriver for Libvirt {
    fn enable_memory_reports(&self, vm: VmId, period_s: u16) -> HypervisorResult<()> {
        // A change to the persistent definition would count as drift.
        let live = virt::sys::VIR_DOMAIN_MEM_LIVE;
        self.call(|connection| {
            Ok(connection.domain(vm)?.set_memory_stats_period(period_s.into(), live)?)
        })
    }

    fn open_port(&self, vm: VmId, port: ConsoleKind) -> HypervisorResult<UnixStream> {
        match port {
            ConsoleKind::Serial => self.call(|_| console::serial(&self.uri, vm)),
            ConsoleKind::Vnc => self.call(|connection| console::screen(&connection.domain(vm)?)),
            ConsoleKind::Port(_) => {
                Err(HypervisorError::Refused(format!("a {port} is not a console")))
            }
        }
    }

    fn screenshot(&self, vm: VmId) -> HypervisorResult<Vec<u8>> {
        self.call(|connection| connection.screenshot(vm))
    }

    fn access_guest(&self, vm: VmId, request: GuestRequest) -> HypervisorResult<GuestResponse> {
        self.call(|connection| guest_access::perform(&connection.domain(vm)?, request))
    }

    fn identity(&self, vm: VmId) -> HypervisorResult<GuestIdentity> {
        self.call(|connection| connection.identity(vm))
    }
}

/// Failure of a libvirt call, before its conversion to a [`HypervisorError`].
#[derive(Debug)]
enum CallError {
    Libvirt(Error),
    Refused(String),
    Busy(String),
    Unreachable(String),
}

/// Result of an operation that can fail with [`CallError`].
type CallResult<T> = Result<T, CallError>;

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self::Libvirt(error)
    }
}

impl From<StorageError> for CallError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Unavailable(text) => Self::Busy(text),
            StorageError::Refused(text) => Self::Refused(text),
        }
    }
}

impl From<roxmltree::Error> for CallError {
    fn from(error: roxmltree::Error) -> Self {
        Self::Refused(format!("cannot parse libvirt's XML: {error}"))
    }
}

impl CallError {
    fn is(&self, number: ErrorNumber) -> bool {
        matches!(self, Self::Libvirt(error) if error.code() == number.into())
    }

    /// Converts this error to the [`HypervisorError`] that tells the caller whether to retry.
    ///
    /// A dead libvirtd is detected by checking `connection`, because the error code is arbitrary in
    /// that case. If the connection is alive, an RPC error means that libvirtd cannot reach another
    /// daemon, such as virtlogd.
    fn classify(self, connection: &Connection) -> HypervisorError {
        let error = match self {
            Self::Refused(text) => return HypervisorError::Refused(text),
            Self::Busy(text) => return HypervisorError::Busy(text),
            Self::Unreachable(text) => return HypervisorError::Unreachable(text),
            Self::Libvirt(error) => error,
        };
        let text = error.message().to_owned();
        let is = |number: ErrorNumber| error.code() == number.into();
        let rpc = error.domain() == ErrorDomain::Rpc.into();
        if is(ErrorNumber::NoDomain) {
            HypervisorError::NotFound
        } else if is(ErrorNumber::InvalidConn) || !connection.is_alive() {
            HypervisorError::Unreachable(text)
        } else if rpc || is(ErrorNumber::OperationTimeout) || is(ErrorNumber::ResourceBusy) {
            HypervisorError::Busy(text)
        } else {
            HypervisorError::Refused(text)
        }
    }
}

#[cfg(test)]
mod tests;
