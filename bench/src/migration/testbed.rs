//! Migration testbed: two libvirt hosts, one control-plane member, and the link between the hosts.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_emulator::{Emulator, LinkEnd, Setup};
use novacron_link::{LinkConfig, Loss, Rate};
use novacron_tests::lab::agent::{BOOT_DISK, Host};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::guest::{self, Guest};
use novacron_tests::lab::hypervisor::{Acceleration, Driver, virsh};
use novacron_tests::lab::member::Member;
use novacron_tests::lab::namespace::NetNamespace;
use novacron_tests::lab::network::{self, Network, Subnet};
use novacron_tests::lab::{process, teardown};
use novacron_tests::wait;
use serde_json::{Value, json};

use super::load::GuestWorkload;
use super::peer::{self, LibvirtTransport};
use crate::harness::plain;

/// Network link between the two hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum LinkProfile {
    /// Connect the hosts by virtual Ethernet, whose speed is limited only by the CPU
    Clean,
    /// Connect the hosts by an emulated WAN: 100 Mbit/s, 50 ms RTT, 1 % loss
    Slow,
}

/// Measurements of one migration.
#[derive(Debug, Clone, Copy)]
pub(super) struct MigrationResult {
    pub(super) took: Duration,
    /// Downtime from the source agent's log, or `None` if it was not reported.
    pub(super) downtime: Option<Duration>,
    /// Bytes on the wire in both directions, including headers and retransmissions.
    pub(super) bytes: u64,
    /// Bytes of incompressible data that the guest wrote to disk since leaving its original host.
    /// Set only for the migration back to that host.
    pub(super) new_bytes: Option<u64>,
    /// Whether the migration completed before its timeout.
    pub(super) is_complete: bool,
}

impl fmt::Display for MigrationResult {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} s, {:.1} MB", self.took.as_secs_f64(), self.bytes as f64 / 1e6)?;
        if let Some(new_bytes) = self.new_bytes {
            write!(f, " ({:.1} MB written to disk between migrations)", new_bytes as f64 / 1e6)?;
        }
        match self.downtime {
            Some(downtime) => write!(f, ", downtime {} ms", downtime.as_millis()),
            None => Ok(()),
        }
    }
}

/// A running testbed with one NovaCron VM and one unmanaged libvirt domain.
#[derive(Debug)]
pub(super) struct Testbed {
    guest: Guest,
    load: GuestWorkload,
    dir: PathBuf,
    hosts: Vec<Host>,
    member: Member,
    fleet: Fleet,
    /// Domain XML of the comparison guest, which libvirt migrates without NovaCron. File paths in
    /// the XML refer to the second host.
    domain: String,
    /// Number of workload iterations that the NovaCron VM had completed just after its latest
    /// migration. Each iteration writes 1 MiB to disk.
    worked: u64,
    /// Index of the host that currently runs the plain libvirt guest.
    plain_at: usize,
    /// IP addresses of the two hosts.
    addresses: [Ipv4Addr; 2],
    link: HostLink,
}

#[derive(Debug)]
enum HostLink {
    Cable { _network: Network },
    Emulated { _emulator: Emulator },
}

const LAB: &str = "benchmig";
const RATE_MBPS: f64 = 100.0;
const RTT_MS: u64 = 50;
const LOSS_PERCENT: f64 = 1.0;
/// Fixed seed for a reproducible loss pattern.
const SEED: u64 = 1;
const VM: &str = "bench";
const SEED_IMAGE: &str = "seed.iso";
/// Transport for the untimed `virsh migrate` that returns the guest to the first host before the
/// next measurement.
const QUICKEST: LibvirtTransport = LibvirtTransport::Bbr;
const REST: Duration = Duration::from_secs(1);
/// Delay before each timed migration, so that NovaCron and libvirt start under equal conditions.
///
/// The benchmark may itself run in a VM that returns freed memory to its hypervisor after 2 s.
/// Allocating that memory again is then twenty times slower. Without this delay, a migration that
/// starts within those 2 s would have an unfair advantage.
const FREE_PAGE_DELAY: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(300);
/// Seconds that a timed-out `virsh migrate` gets to abort after SIGINT, before it is killed. A
/// limit is needed because the abort first sends all buffered data, which can take minutes with
/// CUBIC on a lossy link.
const GRACE_S: &str = "5";

impl LinkProfile {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Clean => "clean link",
            Self::Slow => "slow link",
        }
    }

    pub(super) fn rate_mbps(self) -> Option<f64> {
        (self == Self::Slow).then_some(RATE_MBPS)
    }

    /// Lists the libvirt migration transports to compare with NovaCron on this link. TLS is
    /// measured only on the unthrottled link, where the CPU cost of encryption can limit
    /// throughput.
    pub(super) fn peers(self) -> &'static [LibvirtTransport] {
        match self {
            Self::Clean => &[LibvirtTransport::Cubic, LibvirtTransport::Bbr, LibvirtTransport::Tls],
            Self::Slow => &[LibvirtTransport::Cubic, LibvirtTransport::Bbr],
        }
    }

    /// Returns the performance target: an upper bound on NovaCron's migration time divided by
    /// libvirt's. `peer` is the transport that libvirt uses.
    pub(super) fn ratio_max(self, peer: LibvirtTransport) -> f64 {
        match (self, peer) {
            (Self::Clean, _) => 1.2,
            (Self::Slow, LibvirtTransport::Cubic | LibvirtTransport::Tls) => 0.2,
            (Self::Slow, LibvirtTransport::Bbr) => 1.0,
        }
    }

    pub(super) fn case(self) -> Value {
        match self {
            Self::Clean => json!({ "name": self.name() }),
            Self::Slow => json!({
                "name": self.name(),
                "rate_mbps": RATE_MBPS,
                "rtt_ms": RTT_MS,
                "loss_percent": LOSS_PERCENT,
            }),
        }
    }

    fn addresses(self) -> [Ipv4Addr; 2] {
        let first = match self {
            Self::Clean => network::host_address(1),
            // The emulated WAN has only two network namespaces, so the first host shares its
            // network namespace and IP address with the control-plane member.
            Self::Slow => network::member_address(1),
        };
        [first, network::host_address(2)]
    }

    /// Creates the network link between the two hosts. Also returns the network namespaces of the
    /// control-plane member, the first host and the second host.
    fn create_network(self) -> Result<(HostLink, [NetNamespace; 3])> {
        if self == Self::Clean {
            let network = Network::create(LAB, 1, Subnet::default())?;
            let hosts = [network.attach_host(LAB, 1)?, network.attach_host(LAB, 2)?];
            let [first, second] = hosts;
            let member = network.net.clone();
            return Ok((HostLink::Cable { _network: network }, [member, first, second]));
        }
        let loss = Loss::percent(LOSS_PERCENT);
        let rtt = Duration::from_millis(RTT_MS);
        let config = LinkConfig::path(Rate::mbps(RATE_MBPS), rtt, loss, 1.0);
        let emulator = Setup::symmetric(config, SEED).create()?;
        emulator.a().add_address(network::member_address(1))?;
        emulator.b().add_address(network::host_address(2))?;
        let (near, far) = (namespace(emulator.a())?, namespace(emulator.b())?);
        Ok((HostLink::Emulated { _emulator: emulator }, [near.clone(), near, far]))
    }
}

impl Testbed {
    /// Starts two hosts, one control-plane member, a NovaCron VM and an identical plain libvirt
    /// guest.
    pub(super) fn create(
        wire: LinkProfile,
        load: GuestWorkload,
        binaries: &Binaries,
    ) -> Result<Self> {
        teardown::down(LAB)?;
        let guest = Guest::obtain(&binaries.guest_cache())?;
        let acceleration = Acceleration::probe(&guest, &binaries.guest_cache())?;
        let dir = teardown::state_dir(LAB);
        fs::create_dir_all(&dir)?;
        let (link, [net, first, second]) = wire.create_network()?;
        let mut member = Member::prepare(1, &dir, &net, Subnet::default(), binaries)?;
        member.init("lab")?;
        member.daemon.start()?;
        let cli = Cli::new(&net, &binaries.cli, &member.admin_context());
        let fleet = Fleet::new(cli);
        wait::for_true("the member to answer", LIMIT, || {
            member.daemon.expect_running()?;
            fleet.status().map(|_| true)
        })?;
        let mut hosts = Vec::new();
        for (number, net) in (1..).zip([first, second]) {
            let hypervisor = (Driver::Qemu, acceleration);
            let mut host = Host::prepare(number, &dir, net, hypervisor, binaries)?;
            host.start_libvirtd()?;
            host.join(&host.token(&fleet.cli)?)?;
            host.agent.start()?;
            hosts.push(host);
        }
        fleet.wait_complete(1, 2, LIMIT)?;
        let domain = import(&fleet, &hosts[1], &guest, load, &dir)?;
        let (worked, plain_at, addresses) = (0, 0, wire.addresses());
        let configured: Vec<_> = hosts.iter().map(|host| host.space.dir().join("etc")).collect();
        peer::write_certificates(&configured, &addresses)?;
        let site = Self {
            guest,
            load,
            dir,
            hosts,
            member,
            fleet,
            domain,
            worked,
            plain_at,
            addresses,
            link,
        };
        site.start_guests()?;
        Ok(site)
    }

    /// Migrates the NovaCron VM to the second host, after deleting any of the VM's pages cached
    /// there.
    pub(super) fn send(&mut self) -> Result<MigrationResult> {
        let _ = fs::remove_file(self.cache_path(1)?);
        self.fleet.cli.run(&["vm", "resume", VM])?;
        warm_page_cache(&vm_dir(&self.fleet, &self.hosts[0])?)?;
        self.migrate(0)
    }

    /// Migrates the NovaCron VM back to the first host. That host cached the VM's pages when the VM
    /// migrated away.
    pub(super) fn send_back(&mut self) -> Result<MigrationResult> {
        let left_at = self.worked;
        let sent = self.migrate(1)?;
        ensure!(
            !self.fleet.console(VM)?.contains(guest::DAMAGED),
            "guest detected data corruption after migration"
        );
        self.fleet.cli.run(&["vm", "pause", VM])?;
        Ok(MigrationResult {
            new_bytes: Some(self.load.written_bytes(self.worked - left_at)),
            ..sent
        })
    }

    /// Times `novacron vm migrate`, then waits for cleanup on the source.
    fn migrate(&mut self, from: usize) -> Result<MigrationResult> {
        let host = &self.hosts[from];
        let before = self.settle()?;
        let began = Instant::now();
        self.fleet.cli.run(&["vm", "migrate", VM])?;
        let took = began.elapsed();
        let bytes = self.sent_bytes()? - before;
        self.worked = wait::until("console output after the migration", LIMIT, || {
            let worked = guest::worked(&self.fleet.console(VM)?);
            Ok((worked > self.worked || self.load == GuestWorkload::Resting).then_some(worked))
        })?;
        let cache = self.cache_path(from)?;
        wait::for_true("migration cleanup on the source", LIMIT, || {
            Ok(cache.exists() && self.fleet.vm(VM)?.migration.is_none())
        })?;
        let log = fs::read_to_string(self.dir.join(host.name()).join("agent.log"))?;
        let newest = log.split_whitespace().rev().find_map(|it| it.strip_prefix("downtime_ms="));
        let downtime = newest.and_then(|ms| ms.parse().ok()).map(Duration::from_millis);
        Ok(MigrationResult { took, downtime, bytes, new_bytes: None, is_complete: true })
    }

    /// Returns the path of the file in which `host` caches the VM's pages after the VM migrates
    /// away.
    fn cache_path(&self, host: usize) -> Result<PathBuf> {
        let vm = self.fleet.vm(VM)?.meta.id.to_string();
        Ok(self.hosts[host].data().join("migration-cache").join(vm))
    }

    /// Measures libvirt's native migration (`virsh migrate`) from the first host to the second.
    /// Aborts the migration if it takes longer than `limit`.
    pub(super) fn send_by_libvirt(
        &mut self,
        peer: LibvirtTransport,
        limit: Duration,
    ) -> Result<MigrationResult> {
        virsh(&self.hosts[self.plain_at].space, &["resume", plain::NAME])?;
        if self.plain_at == 1 {
            self.move_plain(QUICKEST, LIMIT)?;
        }
        warm_page_cache(&self.plain_dir(&self.hosts[0]))?;
        let sent = self.move_plain(peer, limit)?;
        virsh(&self.hosts[self.plain_at].space, &["suspend", plain::NAME])?;
        Ok(sent)
    }

    /// Runs `virsh migrate` to move the comparison guest, which NovaCron does not manage, to the
    /// other host.
    fn move_plain(&mut self, peer: LibvirtTransport, limit: Duration) -> Result<MigrationResult> {
        let congestion = peer.congestion();
        for host in &self.hosts {
            let set = format!("echo {congestion} > /proc/sys/net/ipv4/tcp_congestion_control");
            host.space.shell(&set)?;
        }
        let destination_at = 1 - self.plain_at;
        let (source, destination) = (&self.hosts[self.plain_at], &self.hosts[destination_at]);
        let domain = text(&self.make_plain(destination)?);
        let address = self.addresses[destination_at];
        let desturi = format!("qemu+tcp://{address}/system");
        let (memory, disks) = (format!("tcp://{address}:49200"), format!("tcp://{address}:49300"));
        let before = self.settle()?;
        let began = Instant::now();
        let limit_s = limit.as_secs().to_string();
        let mut command =
            source.space.command("timeout", &["-s", "INT", "-k", GRACE_S, &limit_s])?;
        command.args(["virsh", "-q", "-c", "qemu:///system", "migrate", plain::NAME]);
        command.args(["--live", "--p2p", "--copy-storage-inc", "--desturi", &desturi]);
        command.args(["--migrateuri", &memory, "--disks-uri", &disks, "--xml", &domain]);
        if peer == LibvirtTransport::Tls {
            command.arg("--tls");
        }
        if self.load == GuestWorkload::Working && matches!(self.link, HostLink::Emulated { .. }) {
            // Throttle the guest's memory and disk writes. Otherwise it dirties data faster than
            // the link can send, and the migration never converges.
            command.args(["--auto-converge", "--copy-storage-synchronous-writes"]);
        }
        let output = command.output().context("start virsh")?;
        let (took, bytes) = (began.elapsed(), self.sent_bytes()? - before);
        let is_complete = output.status.success();
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(is_complete || took >= limit, "virsh migrate: {}", stderr.trim());
        let left = if is_complete { source } else { destination };
        if !is_complete {
            let _ = virsh(&source.space, &["domjobabort", plain::NAME]);
            let _ = virsh(&destination.space, &["destroy", plain::NAME]);
            wait::for_true("libvirt to abort the migration", LIMIT, || {
                Ok(virsh(&source.space, &["domjobinfo", plain::NAME])?.contains("None"))
            })?;
        }
        fs::remove_dir_all(self.plain_dir(left))?;
        if is_complete {
            self.plain_at = destination_at;
        }
        Ok(MigrationResult { took, downtime: None, bytes, new_bytes: None, is_complete })
    }

    /// Creates a blank disk and a domain XML file on `host`, for the guest that libvirt migrates
    /// without NovaCron. Returns the path of the XML file.
    fn make_plain(&self, host: &Host) -> Result<PathBuf> {
        let dir = self.plain_dir(host);
        fs::create_dir_all(&dir)?;
        let (blank, disk) = (text(&self.guest.blank), text(&dir.join(BOOT_DISK)));
        let size = format!("{}M", self.load.disk_mib());
        let overlay = ["create", "-q", "-f", "qcow2", "-F", "raw", "-b", &blank, &disk, &size];
        self.on(host, "qemu-img", &overlay)?;
        fs::copy(self.dir.join(SEED_IMAGE), dir.join(SEED_IMAGE))?;
        let domain = dir.join("domain.xml");
        fs::write(&domain, self.domain(host))?;
        Ok(domain)
    }

    /// Starts two guests on the first host: one through NovaCron, and one directly through libvirt.
    /// Waits until both have filled their memory and disk with test data, then pauses them.
    fn start_guests(&self) -> Result<()> {
        self.fleet.cli.run(&["host", "cordon", "h2"])?;
        create(&self.fleet, self.load, &[])?;
        self.fleet.cli.run(&["host", "uncordon", "h2"])?;
        // The guest that `virsh` starts needs the same boot image as the NovaCron VM. The host
        // downloaded that image when the NovaCron VM was created above.
        let first = &self.hosts[0];
        virsh(&first.space, &["create", &text(&self.make_plain(first)?)])?;
        let console = self.plain_dir(first).join("console.log");
        wait::for_true("the guests to write their initial data", LIMIT, || {
            let plain = process::tail(&console, 1 << 16)?;
            Ok(self.load.is_full(&plain) && self.load.is_full(&self.fleet.console(VM)?))
        })?;
        virsh(&first.space, &["suspend", plain::NAME])?;
        self.fleet.cli.run(&["vm", "pause", VM]).map(drop)
    }

    pub(super) fn take_down(self) -> Result<()> {
        let Self { hosts, member, link, .. } = self;
        drop((hosts, member, link));
        teardown::down(LAB)
    }

    /// Flushes pending disk I/O, then returns the number of bytes that both hosts have sent over
    /// the network.
    ///
    /// Without the flush, the file system might still be freeing deleted files during the next
    /// migration, which can slow it by 0.1 s.
    fn settle(&self) -> Result<u64> {
        rustix::fs::sync();
        thread::sleep(REST);
        self.sent_bytes()
    }

    /// Returns the total network bytes that the two hosts have sent, excluding loopback.
    fn sent_bytes(&self) -> Result<u64> {
        let mut sum = 0;
        for host in &self.hosts {
            let devices = self.on(host, "cat", &["/proc/net/dev"])?;
            let sent = devices.lines().filter_map(|line| {
                let (name, counters) = line.split_once(':')?;
                // The ninth counter in a `/proc/net/dev` line is the transmitted bytes.
                let sent = counters.split_whitespace().nth(8)?.parse::<u64>().ok()?;
                (name.trim() != "lo").then_some(sent)
            });
            sum += sent.sum::<u64>();
        }
        Ok(sum)
    }

    fn plain_dir(&self, host: &Host) -> PathBuf {
        self.dir.join(host.name()).join(plain::NAME)
    }

    /// Returns the domain XML of the guest that libvirt migrates without NovaCron. File paths in
    /// the XML refer to `host`.
    fn domain(&self, host: &Host) -> String {
        let dir_of = |host: &Host| text(&self.dir.join(host.name()));
        self.domain.replace(&dir_of(&self.hosts[1]), &dir_of(host))
    }

    fn on(&self, host: &Host, program: &str, args: &[&str]) -> Result<String> {
        process::output(&mut host.space.command(program, args)?)
    }
}

/// Imports the guest's boot image, and makes the second host download it by creating a temporary VM
/// there.
///
/// Returns domain XML derived from that VM. The benchmark uses the XML to run an identical guest
/// without NovaCron.
fn import(
    fleet: &Fleet,
    second: &Host,
    guest: &Guest,
    load: GuestWorkload,
    dir: &Path,
) -> Result<String> {
    let files = [&guest.kernel, &guest.initrd, &guest.blank].map(|it| text(it));
    let cmdline = load.cmdline();
    let args = ["image", "import", VM, "--kernel", &files[0], "--initrd", &files[1]];
    fleet.cli.run(&[&args[..], &["--disk", &files[2], "--cmdline", &cmdline]].concat())?;
    fleet.cli.run(&["host", "cordon", "h1"])?;
    create(fleet, load, &["--stopped"])?;
    let domain = plain::domain(fleet, &second.space, VM)?;
    let vm_dir = vm_dir(fleet, second)?;
    fs::copy(vm_dir.join(SEED_IMAGE), dir.join(SEED_IMAGE))?;
    fleet.cli.run(&["vm", "delete", VM])?;
    fleet.cli.run(&["host", "uncordon", "h1"])?;
    let plain_dir = dir.join(second.name()).join(plain::NAME);
    Ok(domain.replace(&text(&vm_dir), &text(&plain_dir)))
}

fn create(fleet: &Fleet, load: GuestWorkload, more: &[&str]) -> Result<()> {
    let disk = format!("{}MiB", load.disk_mib());
    let create = ["vm", "create", VM, "--image", VM, "--memory", "256MiB", "--disk", &disk];
    fleet.cli.run(&[&create, more].concat()).map(drop)
}

/// Directory of the NovaCron VM on `host`.
fn vm_dir(fleet: &Fleet, host: &Host) -> Result<PathBuf> {
    Ok(host.vm_dir(&fleet.vm(VM)?.meta.id.to_string()))
}

/// Reads the guest's disk file in `dir` into the page cache, then waits for [`FREE_PAGE_DELAY`].
///
/// The kernel may have evicted the file while the guest was paused. For a fair comparison, every
/// timed migration must start with a cached disk.
fn warm_page_cache(dir: &Path) -> Result<()> {
    let disk = dir.join(BOOT_DISK);
    let read = File::open(&disk).and_then(|mut disk| io::copy(&mut disk, &mut io::sink()));
    read.with_context(|| format!("read {}", disk.display()))?;
    thread::sleep(FREE_PAGE_DELAY);
    Ok(())
}

fn namespace(end: &LinkEnd) -> Result<NetNamespace> {
    let found = NetNamespace::existing(|name| name == end.name())?;
    found.into_iter().next().context("find the link's namespace")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
