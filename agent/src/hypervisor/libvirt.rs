//! The driver for everything that libvirt knows: `qemu:///system`, `qemu+unix://...`, `test:///...`.
//!
//! It holds at most one connection. A call that finds none opens one; a call that finds out that
//! libvirtd went away drops it and says [`HypervisorError::Unreachable`], so that the next call
//! begins anew, events registered again. All unsafe code of the agent is in the submodules.

mod adjust;
mod connection;
mod console;
mod copy;
mod footprint;
mod foreign;
mod guest;
mod kvm;
mod migration;
mod network;
mod qemu;
mod replaced;
mod screenshot;
mod snapshots;
mod stats;

use std::collections::BTreeMap;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

use novacron_agent_core::telemetry::VmCounters;
use novacron_agent_core::{Domain, DomainState};
use novacron_protocol::domain::ForeignDomain;
use novacron_protocol::vm::{GuestIdentity, LocalName, Port, Snapshot};
use novacron_protocol::{ByteCount, Generation, Name, VcpuCount, VmId};
use tokio::sync::Semaphore;
use uuid::Uuid;
use virt::error::{Error, ErrorDomain, ErrorNumber};

use super::domain_xml::{self, DomainType};
use super::migrations::Migrations;
use super::{About, Acceleration, DomainSpec, EventSink, Hypervisor, HypervisorError, Networks};
use crate::vm_files::DiskCopy;
use connection::Connection;
use copy::Standing;
pub use footprint::keep_footprint_small;
pub(crate) use footprint::release_freed_memory;
use stats::StatsRecord;

/// Where libvirt keeps the variables of a UEFI when nobody says where.
const NVRAM_DIR: &str = "/var/lib/libvirt/qemu/nvram";

/// libvirt at one URI.
pub struct Libvirt {
    uri: String,
    acceleration: Acceleration,
    /// What cards are on that ask for nothing else, where somebody chose.
    bridge: Option<LocalName>,
    sink: EventSink,
    connection: Mutex<Option<Arc<Connection>>>,
    /// How guests are run here, once that is known.
    domain_type: Mutex<Option<DomainType>>,
    standing: Standing,
    /// One for each guest whose agent may be powering it off.
    powering_off: Arc<Semaphore>,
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
            standing: Standing::default(),
            powering_off: Arc::new(Semaphore::new(guest::POWERING_OFF_MAX)),
        }
    }

    /// The same, with a choice for network cards that ask for nothing else.
    #[must_use]
    pub fn with_default_bridge(self, bridge: Option<LocalName>) -> Self {
        Self { bridge, ..self }
    }

    /// Runs `call` on the connection, which is opened first if there is none.
    fn call<T>(
        &self,
        call: impl FnOnce(&Connection) -> Result<T, CallError>,
    ) -> Result<T, HypervisorError> {
        let connection = self.connection()?;
        call(&connection).map_err(|error| {
            let error = error.classify(&connection);
            if matches!(error, HypervisorError::Unreachable(_)) {
                self.forget(&connection);
            }
            error
        })
    }

    fn connection(&self) -> Result<Arc<Connection>, HypervisorError> {
        if let Some(connection) = self.held() {
            return Ok(connection);
        }
        // Opened without the lock: where opening hangs, the calls after it must not.
        let opened = Arc::new(self.open(Arc::clone(&self.sink))?);
        let mut held = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let connection = Arc::clone(held.get_or_insert_with(|| Arc::clone(&opened)));
        drop(held);
        footprint::release_untouched_pages();
        Ok(connection)
    }

    fn open(&self, sink: EventSink) -> Result<Connection, HypervisorError> {
        Connection::open(&self.uri, sink)
            .map_err(|error| HypervisorError::Unreachable(error.message().to_owned()))
    }

    /// The connection, unless it is known to be gone.
    fn held(&self) -> Option<Arc<Connection>> {
        let mut held = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let (live, gone) = match held.take() {
            Some(connection) if connection.is_alive() => (Some(connection), None),
            gone => (None, gone),
        };
        held.clone_from(&live);
        drop(held);
        // Closing it may take a while.
        drop(gone);
        live
    }

    fn forget(&self, lost: &Arc<Connection>) {
        let mut held = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        held.take_if(|connection| Arc::ptr_eq(connection, lost));
    }

    /// How guests are run here; remembered, because it takes a probe.
    fn domain_type(&self, connection: &Connection) -> Result<DomainType, CallError> {
        match self.known_type() {
            Some(known) => Ok(known),
            None => self.find_type(connection),
        }
    }

    fn known_type(&self) -> Option<DomainType> {
        *self.domain_type.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn find_type(&self, connection: &Connection) -> Result<DomainType, CallError> {
        let found = match self.acceleration {
            _ if self.uri.starts_with("test:") => DomainType::Test,
            Acceleration::Kvm => DomainType::Kvm,
            Acceleration::Tcg => DomainType::Tcg,
            // Two that probe at once cost a moment; one that waits for a hung one would hang too.
            Acceleration::Auto => match why_no_kvm(connection)? {
                None => DomainType::Kvm,
                Some(why) => {
                    if self.known_type().is_none() {
                        tracing::warn!(%why, "guests are emulated, which is slow: KVM does not work");
                    }
                    DomainType::Tcg
                }
            },
        };
        *self.domain_type.lock().unwrap_or_else(PoisonError::into_inner) = Some(found);
        Ok(found)
    }
}

/// KVM counts only when a guest really runs on it: on some machines there is a `/dev/kvm` that
/// opens, and even makes virtual CPUs, and then QEMU fails.
fn why_no_kvm(connection: &Connection) -> Result<Option<HypervisorError>, CallError> {
    let probe = DomainSpec::probe(VmId::from_uuid(Uuid::new_v4()));
    let probed = match connection.offers_kvm().and_then(|()| kvm::probe()) {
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

impl Hypervisor for Libvirt {
    fn about(&self) -> Result<About, HypervisorError> {
        self.call(|connection| {
            let domain_type = match self.known_type() {
                // KVM that failed may work by now: it is asked for anew whenever the host is described.
                Some(known) if known != DomainType::Tcg => known,
                _ => self.find_type(connection)?,
            };
            let node = connection.node()?;
            let name = match domain_type {
                DomainType::Kvm => "kvm",
                DomainType::Tcg => "tcg",
                DomainType::Test => "test",
            };
            Ok(About {
                description: format!("{} ({name})", connection.describe()?),
                cpus: VcpuCount(node.cpus),
                memory: ByteCount(node.memory_kib << 10),
                disk: None,
                pools: BTreeMap::new(),
                // All else is worth knowing also where the part of libvirt that has networks does not work.
                networks: network::all(connection, domain_type).unwrap_or_default(),
            })
        })
    }

    fn networks(&self) -> Result<Option<Networks>, HypervisorError> {
        self.call(|connection| network::all(connection, self.domain_type(connection)?))
    }

    fn domains(&self) -> Result<Vec<Domain>, HypervisorError> {
        self.call(|connection| {
            let records = connection.states()?;
            let with_snapshots = connection.with_snapshots()?;
            let domain = |record: &StatsRecord| {
                let (domain, has_snapshots) =
                    (record.domain(), with_snapshots.contains(&record.id));
                let is_copied =
                    domain.state == DomainState::Paused && self.standing.contains(record.id);
                let state = if is_copied { DomainState::On } else { domain.state };
                Domain { state, has_snapshots, ..domain }
            };
            Ok(records.iter().map(domain).collect())
        })
    }

    fn counters(&self) -> Result<BTreeMap<VmId, VmCounters>, HypervisorError> {
        self.call(|connection| {
            let records = connection.stats()?;
            Ok(records.iter().map(|record| (record.id, record.counters())).collect())
        })
    }

    fn define(&self, spec: &DomainSpec) -> Result<(), HypervisorError> {
        self.call(|connection| {
            if let Some(other) = connection.domain_named(spec.name.as_str())?
                && other != spec.vm
            {
                let text = format!(
                    "another domain on this host ({other}) has the name {}; it is left alone",
                    spec.name
                );
                return Err(CallError::Refused(text));
            }
            connection.check_disks(spec)?;
            let domain_type = self.domain_type(connection)?;
            let mut spec = spec.clone();
            if domain_type != DomainType::Test {
                for card in &mut spec.cards {
                    card.link = network::plug(connection, &card.link, self.bridge.as_ref())?;
                }
            }
            if let Some(path) = &spec.nvram {
                connection.take_nvram(spec.vm, Path::new(NVRAM_DIR), path)?;
            }
            connection.rename(spec.vm, spec.name.as_str())?;
            connection.define(&domain_xml::render(&spec, domain_type))
        })
    }

    fn start(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| connection.start(vm))
    }

    fn shutdown(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| {
            guest::shut_down(&self.uri, &connection.awake(vm)?, &self.powering_off)
        })
    }

    fn destroy(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| connection.destroy(vm))
    }

    fn undefine(&self, vm: VmId) -> Result<(), HypervisorError> {
        let undefined = self.call(|connection| connection.undefine(vm));
        match undefined {
            Err(HypervisorError::NotFound) => Ok(()),
            other => other,
        }
    }

    fn pause(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| connection.pause(vm))
    }

    fn resume(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| connection.resume(vm))
    }

    fn reset(&self, vm: VmId) -> Result<(), HypervisorError> {
        self.call(|connection| connection.reset(vm))
    }

    fn adjust(&self, spec: &DomainSpec) -> Result<(), HypervisorError> {
        self.call(|connection| connection.adjust(spec))
    }

    fn note_revision(&self, spec: &DomainSpec) -> Result<(), HypervisorError> {
        self.call(|connection| connection.note_revision(spec.vm, spec.revision))
    }

    fn snapshots(&self, vm: VmId) -> Result<Vec<Snapshot>, HypervisorError> {
        self.call(|connection| connection.snapshots(vm))
    }

    fn take_snapshot(&self, vm: VmId, name: &Name) -> Result<(), HypervisorError> {
        self.call(|connection| connection.take_snapshot(vm, &domain_xml::snapshot(name)))
    }

    fn revert(&self, vm: VmId, name: &Name) -> Result<Generation, HypervisorError> {
        self.call(|connection| connection.revert(vm, name.as_str()))
    }

    fn delete_snapshot(&self, vm: VmId, name: &Name) -> Result<(), HypervisorError> {
        self.call(|connection| connection.delete_snapshot(vm, name.as_str()))
    }

    fn copy_disks(
        &self,
        vm: VmId,
        disks: &[DiskCopy],
        is_vain: &dyn Fn() -> bool,
    ) -> Result<Vec<DiskCopy>, HypervisorError> {
        self.call(|connection| connection.copy_disks(vm, disks, &self.standing, is_vain))
    }

    fn open_port(&self, vm: VmId, port: Port) -> Result<UnixStream, HypervisorError> {
        self.call(|connection| match port {
            Port::Serial => console::serial(&self.uri, vm),
            Port::Vnc => console::screen(&connection.domain(vm)?),
        })
    }

    fn screenshot(&self, vm: VmId) -> Result<Vec<u8>, HypervisorError> {
        self.call(|connection| connection.screenshot(vm))
    }

    fn identity(&self, vm: VmId) -> Result<GuestIdentity, HypervisorError> {
        self.call(|connection| connection.identity(vm))
    }

    fn foreign(
        &self,
        is_wanted: &dyn Fn(VmId) -> bool,
    ) -> Result<Vec<ForeignDomain>, HypervisorError> {
        self.call(|connection| connection.foreign(self.domain_type(connection)?, is_wanted))
    }

    fn definition(&self, vm: VmId) -> Result<String, HypervisorError> {
        self.call(|connection| connection.definition(vm))
    }

    fn live_definition(&self, vm: VmId) -> Result<Option<String>, HypervisorError> {
        self.call(|connection| connection.live_definition(vm))
    }

    /// The client of a connection on which a call hangs is not trusted with another.
    fn handle_hang(&self) {
        let mut held = self.connection.lock().unwrap_or_else(PoisonError::into_inner);
        let hung = held.take();
        drop(held);
        drop(hung);
    }

    fn migrations(&self) -> Option<&dyn Migrations> {
        (!self.uri.starts_with("test:")).then_some(self)
    }

    fn needs_images(&self) -> bool {
        !self.uri.starts_with("test:")
    }
}

impl std::fmt::Debug for Libvirt {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Libvirt").field("uri", &self.uri).finish_non_exhaustive()
    }
}

/// Why a call on a connection did not work.
#[derive(Debug)]
enum CallError {
    Libvirt(Error),
    Refused(String),
    Busy(String),
    Unreachable(String),
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self::Libvirt(error)
    }
}

impl CallError {
    fn is(&self, number: ErrorNumber) -> bool {
        matches!(self, Self::Libvirt(error) if error.code() == number.into())
    }

    /// Sorts errors by what the caller should do. When libvirtd goes away during a call, the code may be
    /// anything; the dead connection gives it away. An error of the RPC layer on a live one speaks of
    /// another daemon that libvirtd needs and does not reach, such as virtlogd.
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
