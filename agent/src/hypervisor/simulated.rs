//! A simulated hypervisor: `sim://?cpus=16&memory=64GiB&disk=1TiB&latency=20ms`.
//!
//! It runs no guests, so one machine can simulate a thousand hosts. Domains are saved in the
//! agent's `data_dir` on every change and survive an agent restart. The file is not fsynced, since
//! real guests do not survive a power loss either.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bincode::{Decode, Encode};
use novacron_agent_core::telemetry::{DiskCounters, NicCounters, VmCounters};
use novacron_agent_core::{DomainInfo, DomainState};
use novacron_daemon::Clock;
use novacron_protocol::encoding::record;
use novacron_protocol::{ByteCount, Name, VcpuCount, VmId};
use parking_lot::{Mutex, MutexGuard};

use super::{
    DomainSpec, EventSink, HostInfo, Hypervisor, HypervisorError, HypervisorEvent, HypervisorResult,
};
use crate::files;

/// URI prefix that selects the simulated hypervisor.
pub const SCHEME: &str = "sim:";
const FILE: &str = "simulated.bin";
const FILE_VERSION: u16 = 1;

/// A simulated hypervisor.
#[derive(derive_more::Debug)]
#[debug("Simulated {{ options: {options:?}, .. }}")]
pub struct Simulated {
    options: SimulatedOptions,
    file: PathBuf,
    sink: EventSink,
    began: Instant,
    domains: Mutex<Domains>,
}

type Domains = BTreeMap<VmId, SimulatedDomain>;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
struct SimulatedDomain {
    name: Name,
    memory: ByteCount,
    power: PowerState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
enum PowerState {
    Off,
    On,
    Paused,
}

/// Parameters parsed from the `sim://` URI.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SimulatedOptions {
    cpus: VcpuCount,
    memory: ByteCount,
    disk: ByteCount,
    latency: Duration,
}

/// CPU usage reported for each running domain, in percent of one CPU.
const CPU_SHARE_PERCENT: u64 = 5;

impl Simulated {
    /// Opens the simulated host described by `uri`, with the domains saved in `data_dir`.
    ///
    /// # Errors
    /// If the URI or the saved domains are invalid.
    pub fn open(uri: &str, data_dir: &Path, sink: EventSink) -> HypervisorResult<Self> {
        let options = SimulatedOptions::parse(uri).map_err(HypervisorError::Refused)?;
        let file = data_dir.join(FILE);
        let domains = load(&file).map_err(HypervisorError::Refused)?;
        Ok(Self { options, file, sink, began: Instant::now(), domains: Mutex::new(domains) })
    }

    /// Simulates the latency of a hypervisor call, then locks the table of simulated domains.
    fn call(&self) -> MutexGuard<'_, Domains> {
        if !self.options.latency.is_zero() {
            std::thread::sleep(self.options.latency);
        }
        self.domains.lock()
    }

    fn save(&self, domains: &Domains) -> HypervisorResult<()> {
        let refuse = |detail: String| HypervisorError::Refused(detail);
        let bytes =
            record::encode(FILE_VERSION, domains).map_err(|error| refuse(error.to_string()))?;
        files::replace(&self.file, &bytes, files::Fsync::No)
            .map_err(|error| refuse(format!("cannot write {}: {error}", self.file.display())))
    }

    /// Sets a domain's state to `to`. Fails unless its current state is in `from`.
    fn switch(&self, vm: VmId, from: &[PowerState], to: PowerState) -> HypervisorResult<()> {
        let mut domains = self.call();
        let domain = domains.get_mut(&vm).ok_or(HypervisorError::NotFound)?;
        if !from.contains(&domain.power) {
            let text = format!("the domain is {:?}", domain.power).to_lowercase();
            return Err(HypervisorError::Refused(text));
        }
        domain.power = to;
        self.save(&domains)?;
        drop(domains);
        (self.sink)(HypervisorEvent::Domain(vm));
        Ok(())
    }
}

const ANY: &[PowerState] = &[PowerState::Off, PowerState::On, PowerState::Paused];
const UP: &[PowerState] = &[PowerState::On, PowerState::Paused];

impl Hypervisor for Simulated {
    fn host_info(&self) -> HypervisorResult<HostInfo> {
        Ok(HostInfo {
            description: "simulated".to_owned(),
            cpus: self.options.cpus,
            memory: self.options.memory,
            disk: Some(self.options.disk),
            pools: BTreeMap::new(),
            networks: None,
            platform: None,
        })
    }

    fn domains(&self) -> HypervisorResult<Vec<DomainInfo>> {
        let domains = self.call();
        let state = |domain: &SimulatedDomain| match domain.power {
            PowerState::Off => DomainState::Off,
            PowerState::On => DomainState::On,
            PowerState::Paused => DomainState::Paused,
        };
        Ok(domains.iter().map(|(id, domain)| DomainInfo::new(*id, state(domain))).collect())
    }

    fn counters(&self) -> HypervisorResult<BTreeMap<VmId, VmCounters>> {
        let ran_ns = u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX);
        // Each device handles ten requests or packets per second in each direction.
        let times = |each: u64| Some(ran_ns / 100_000_000 * each);
        let now = Clock::start().system_time();
        let counters = |domain: &SimulatedDomain| VmCounters {
            run: 0,
            is_paused: domain.power == PowerState::Paused,
            cpus: Some(1),
            cpu_time_ns: Some(ran_ns / 100 * CPU_SHARE_PERCENT),
            cpu_steal_ns: Some(0),
            memory_size_bytes: Some(domain.memory.0),
            memory_rss_bytes: Some(domain.memory.0 / 4 * 3),
            memory_used_bytes: Some(domain.memory.0 / 2),
            memory_reported_at: Some(now),
            disks: vec![DiskCounters {
                device: "vda".to_owned(),
                read_bytes: times(4096),
                written_bytes: times(4096),
                reads: times(1),
                writes: times(1),
                read_time_ns: times(200_000),
                write_time_ns: times(500_000),
            }],
            nics: vec![NicCounters {
                device: "net0".to_owned(),
                rx_bytes: times(1500),
                rx_packets: times(1),
                rx_drops: Some(0),
                tx_bytes: times(1500),
                tx_packets: times(1),
                tx_drops: Some(0),
            }],
        };
        let domains = self.call();
        let running = domains.iter().filter(|(_, domain)| domain.power != PowerState::Off);
        Ok(running.map(|(id, domain)| (*id, counters(domain))).collect())
    }

    fn define(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        let mut domains = self.call();
        let taken = domains.iter().any(|(id, domain)| *id != spec.vm && domain.name == spec.name);
        if taken {
            let text = format!("another domain on this host has the name {}", spec.name);
            return Err(HypervisorError::Refused(text));
        }
        let power = domains.get(&spec.vm).map_or(PowerState::Off, |domain| domain.power);
        let domain = SimulatedDomain { name: spec.name.clone(), memory: spec.memory, power };
        domains.insert(spec.vm, domain);
        self.save(&domains)
    }

    fn start(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, ANY, PowerState::On)
    }

    fn shutdown(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, ANY, PowerState::Off)
    }

    fn destroy(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, ANY, PowerState::Off)
    }

    fn pause(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, UP, PowerState::Paused)
    }

    fn resume(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, UP, PowerState::On)
    }

    fn reset(&self, vm: VmId) -> HypervisorResult<()> {
        self.switch(vm, UP, PowerState::On)
    }

    fn undefine(&self, vm: VmId) -> HypervisorResult<()> {
        let mut domains = self.call();
        if domains.get(&vm).is_some_and(|domain| domain.power != PowerState::Off) {
            return Err(HypervisorError::Refused("cannot undefine a running domain".to_owned()));
        }
        match domains.remove(&vm) {
            Some(_) => self.save(&domains),
            None => Ok(()),
        }
    }

    fn adjust(&self, spec: &DomainSpec) -> HypervisorResult<()> {
        self.define(spec)
    }

    fn needs_images(&self) -> bool {
        false
    }
}

fn load(file: &Path) -> Result<Domains, String> {
    let bytes = match std::fs::read(file) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Domains::new()),
        Err(error) => return Err(format!("cannot read {}: {error}", file.display())),
    };
    record::decode(FILE_VERSION, &bytes).map_err(|error| {
        let file = file.display();
        format!("cannot decode simulated domains in {file} ({error}); remove it to start with none")
    })
}

impl SimulatedOptions {
    fn parse(uri: &str) -> Result<Self, String> {
        let rest = uri.strip_prefix(SCHEME).unwrap_or(uri).trim_start_matches('/');
        let mut options = Self::default();
        let query = rest.strip_prefix('?').unwrap_or(rest);
        for pair in query.split('&').filter(|pair| !pair.is_empty()) {
            options.set(pair).map_err(|detail| format!("hypervisor {uri}: {pair}: {detail}"))?;
        }
        Ok(options)
    }

    fn set(&mut self, pair: &str) -> Result<(), String> {
        let (key, value) = pair.split_once('=').ok_or("expected key=value")?;
        match key {
            "cpus" => {
                self.cpus =
                    VcpuCount(value.parse().map_err(|_| "cpus must be a number".to_owned())?);
            }
            "memory" => self.memory = value.parse().map_err(|error| format!("{error}"))?,
            "disk" => self.disk = value.parse().map_err(|error| format!("{error}"))?,
            "latency" => {
                let ms = value.strip_suffix("ms").and_then(|ms| ms.parse().ok());
                self.latency = ms
                    .map(Duration::from_millis)
                    .ok_or("latency must be in milliseconds, such as 20ms")?;
            }
            _ => return Err("the key must be cpus, memory, disk or latency".to_owned()),
        }
        Ok(())
    }
}

impl Default for SimulatedOptions {
    fn default() -> Self {
        Self {
            cpus: VcpuCount(16),
            memory: ByteCount::gib(64),
            disk: ByteCount::tib(1),
            latency: Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hypervisor::testing::{domain_spec, recorded};

    #[test]
    fn uri_sets_host_resources() {
        let options = SimulatedOptions::parse("sim://?cpus=4&memory=8GiB&disk=10GiB&latency=20ms");
        let expected = SimulatedOptions {
            cpus: VcpuCount(4),
            memory: ByteCount::gib(8),
            disk: ByteCount::gib(10),
            latency: Duration::from_millis(20),
        };
        assert_eq!(options, Ok(expected));
        assert_eq!(SimulatedOptions::parse("sim://"), Ok(SimulatedOptions::default()));
        for bad in
            ["sim://?cpus", "sim://?cpus=x", "sim://?memory=1", "sim://?latency=1", "sim://?a=b"]
        {
            let ok = bad == "sim://?memory=1";
            assert_eq!(SimulatedOptions::parse(bad).is_ok(), ok, "{bad}");
        }
    }

    #[test]
    fn domains_outlive_the_agent() {
        let dir = tempfile::tempdir().unwrap();
        let (sink, events) = recorded();
        let spec = domain_spec(1);
        let hypervisor = Simulated::open("sim://", dir.path(), sink.clone()).unwrap();
        hypervisor.define(&spec).unwrap();
        hypervisor.start(spec.vm).unwrap();
        drop(hypervisor);
        let again = Simulated::open("sim://", dir.path(), sink).unwrap();
        let on = DomainInfo::new(spec.vm, DomainState::On);
        assert_eq!(again.domains(), Ok(vec![on]));
        assert!(again.counters().unwrap().contains_key(&spec.vm));
        assert!(again.undefine(spec.vm).is_err(), "a running domain must not be undefined");
        again.pause(spec.vm).unwrap();
        assert_eq!(again.domains().unwrap()[0].state, DomainState::Paused);
        again.resume(spec.vm).unwrap();
        again.shutdown(spec.vm).unwrap();
        assert!(again.reset(spec.vm).is_err(), "a stopped domain cannot be reset");
        again.undefine(spec.vm).unwrap();
        assert_eq!(again.domains(), Ok(Vec::new()));
        assert_eq!(again.start(spec.vm), Err(HypervisorError::NotFound));
        assert_eq!(events.lock().unwrap().len(), 4);
    }

    #[test]
    fn a_name_belongs_to_one_domain() {
        let dir = tempfile::tempdir().unwrap();
        let hypervisor = Simulated::open("sim://", dir.path(), recorded().0).unwrap();
        hypervisor.define(&domain_spec(1)).unwrap();
        let other = DomainSpec { name: domain_spec(1).name, ..domain_spec(2) };
        assert!(matches!(hypervisor.define(&other), Err(HypervisorError::Refused(_))));
    }

    #[test]
    fn corrupt_file_is_rejected_with_a_hint() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(FILE), b"junk").unwrap();
        let error = Simulated::open("sim://", dir.path(), recorded().0).unwrap_err();
        assert!(error.to_string().contains("remove it"), "{error}");
    }
}
