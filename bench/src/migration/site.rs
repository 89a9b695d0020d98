//! Two hosts with a libvirtd each, a member beside the first, and the link between them.

use std::fmt;
use std::fs::{self, File};
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_emulator::{Emulator, End, Setup};
use novacron_link::{LinkConfig, Loss, Rate};
use novacron_tests::lab::agent::{self, BOOT_DISK, Host};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::guest::{self, Guest};
use novacron_tests::lab::hypervisor::{Acceleration, Driver, virsh};
use novacron_tests::lab::member::Member;
use novacron_tests::lab::namespace::NetNamespace;
use novacron_tests::lab::network::{self, Network};
use novacron_tests::lab::{process, teardown};
use novacron_tests::wait;
use serde_json::{Value, json};

use super::load::Load;
use super::peer::{self, Peer};
use crate::plain;

/// What is between the hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Wire {
    /// A cable in the kernel, as fast as the machine.
    Clean,
    /// Between two sites.
    Slow,
}

/// What a migration came to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sent {
    pub(super) took: Duration,
    /// As the hypervisor and whoever lets the guest run on there say; `None` when nobody does.
    pub(super) downtime: Option<Duration>,
    /// On the wire both ways, headers and repetitions included.
    pub(super) bytes: u64,
    /// Of a guest that comes back: noise that it wrote to its disk while it was away, which no coding spares.
    pub(super) new_bytes: Option<u64>,
    /// Not given up before its end.
    pub(super) is_whole: bool,
}

impl fmt::Display for Sent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} s, {:.1} MB", self.took.as_secs_f64(), self.bytes as f64 / 1e6)?;
        if let Some(new_bytes) = self.new_bytes {
            write!(f, " ({:.1} new on its disk)", new_bytes as f64 / 1e6)?;
        }
        match self.downtime {
            Some(downtime) => write!(f, ", downtime {} ms", downtime.as_millis()),
            None => Ok(()),
        }
    }
}

/// See the module.
#[derive(Debug)]
pub(super) struct Site {
    guest: Guest,
    load: Load,
    dir: PathBuf,
    hosts: Vec<Host>,
    member: Member,
    fleet: Fleet,
    /// The domain of libvirt's guest as it is on the second host.
    domain: String,
    /// Rounds of work that our guest had done when it arrived last.
    worked: u64,
    /// Which host has libvirt's guest.
    plain_at: usize,
    /// Of both hosts.
    addresses: [Ipv4Addr; 2],
    link: Link,
}

#[derive(Debug)]
enum Link {
    Cable { _network: Network },
    Emulated { _emulator: Emulator },
}

const LAB: &str = "benchmig";
const RATE_MBPS: f64 = 100.0;
const RTT_MS: u64 = 50;
const LOSS_PERCENT: f64 = 1.0;
/// A network of two emulated ends begins with the same packets lost for everybody.
const SEED: u64 = 1;
const VM: &str = "bench";
const SEED_IMAGE: &str = "seed.iso";
/// How a guest of libvirt's comes back to begin again.
const QUICKEST: Peer = Peer::Bbr;
const REST: Duration = Duration::from_secs(1);
/// Before a migration whose time is compared. A machine that is virtual itself gives memory back to its host 2 s after it was
/// freed, and to touch that again takes twenty times as long: without this, whoever is done first is spared what others pay.
const COOLING: Duration = Duration::from_secs(2);
const LIMIT: Duration = Duration::from_secs(300);
/// A migration that is given up first sends what it has in its buffers, by CUBIC for minutes: not longer.
const GRACE_S: &str = "5";

impl Wire {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Clean => "clean link",
            Self::Slow => "slow link",
        }
    }

    pub(super) fn rate_mbps(self) -> Option<f64> {
        (self == Self::Slow).then_some(RATE_MBPS)
    }

    /// Encryption shows only where processors are the limit.
    pub(super) fn peers(self) -> &'static [Peer] {
        match self {
            Self::Clean => &[Peer::Cubic, Peer::Bbr, Peer::Tls],
            Self::Slow => &[Peer::Cubic, Peer::Bbr],
        }
    }

    /// The most that NovaCron may take of the time that `peer` takes.
    pub(super) fn ratio_max(self, peer: Peer) -> f64 {
        match (self, peer) {
            (Self::Clean, _) => 1.2,
            (Self::Slow, Peer::Cubic | Peer::Tls) => 0.2,
            (Self::Slow, Peer::Bbr) => 1.0,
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
            // Where the member is, too.
            Self::Slow => network::member_address(1),
        };
        [first, network::host_address(2)]
    }

    /// The namespaces of the member and of both hosts.
    fn lay(self) -> Result<(Link, [NetNamespace; 3])> {
        if self == Self::Clean {
            let network = Network::create(LAB, 1)?;
            let hosts = [network.attach_host(LAB, 1)?, network.attach_host(LAB, 2)?];
            let [first, second] = hosts;
            let member = network.net.clone();
            return Ok((Link::Cable { _network: network }, [member, first, second]));
        }
        let loss = Loss::percent(LOSS_PERCENT);
        let rtt = Duration::from_millis(RTT_MS);
        let config = LinkConfig::path(Rate::mbps(RATE_MBPS), rtt, loss, 1.0);
        let emulator = Setup::symmetric(config, SEED).create()?;
        emulator.a().add_address(network::member_address(1))?;
        emulator.b().add_address(network::host_address(2))?;
        let (near, far) = (namespace(emulator.a())?, namespace(emulator.b())?);
        Ok((Link::Emulated { _emulator: emulator }, [near.clone(), near, far]))
    }
}

impl Site {
    /// Builds everything and starts the guests.
    pub(super) fn create(wire: Wire, load: Load, binaries: &Binaries) -> Result<Self> {
        teardown::down(LAB)?;
        let guest = Guest::obtain(&binaries.guest_cache())?;
        let acceleration = Acceleration::probe(&guest, &binaries.guest_cache())?;
        let dir = teardown::state_dir(LAB);
        fs::create_dir_all(&dir)?;
        let (link, [net, first, second]) = wire.lay()?;
        let mut member = Member::prepare(1, &dir, &net, binaries)?;
        member.init()?;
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
            host.join(&agent::host_token(&fleet.cli)?)?;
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

    /// `novacron vm migrate` to the second host, which has nothing of the guest.
    pub(super) fn send(&mut self) -> Result<Sent> {
        let _ = fs::remove_file(self.kept_by(1)?);
        self.fleet.cli.run(&["vm", "resume", VM])?;
        level(&vm_dir(&self.fleet, &self.hosts[0])?)?;
        self.migrate(0)
    }

    /// The same back to the first host, which it has left.
    pub(super) fn send_back(&mut self) -> Result<Sent> {
        let left_at = self.worked;
        let sent = self.migrate(1)?;
        ensure!(!self.fleet.console(VM)?.contains(guest::DAMAGED), "the guest has arrived damaged");
        self.fleet.cli.run(&["vm", "pause", VM])?;
        Ok(Sent { new_bytes: Some(self.load.written_bytes(self.worked - left_at)), ..sent })
    }

    /// `novacron vm migrate`, from its start to its end, and then waits until the host that it leaves is done with it.
    fn migrate(&mut self, from: usize) -> Result<Sent> {
        let host = &self.hosts[from];
        let before = self.rest()?;
        let began = Instant::now();
        self.fleet.cli.run(&["vm", "migrate", VM])?;
        let took = began.elapsed();
        let bytes = self.sent_bytes()? - before;
        self.worked = wait::until("the guest's console to follow it", LIMIT, || {
            let worked = guest::worked(&self.fleet.console(VM)?);
            Ok((worked > self.worked || self.load == Load::Resting).then_some(worked))
        })?;
        let kept = self.kept_by(from)?;
        wait::for_true("the old host to be done with the guest", LIMIT, || {
            Ok(kept.exists() && self.fleet.vm(VM)?.migration.is_none())
        })?;
        let log = fs::read_to_string(self.dir.join(host.name()).join("agent.log"))?;
        let newest = log.split_whitespace().rev().find_map(|it| it.strip_prefix("downtime_ms="));
        let downtime = newest.and_then(|ms| ms.parse().ok()).map(Duration::from_millis);
        Ok(Sent { took, downtime, bytes, new_bytes: None, is_whole: true })
    }

    /// What a host keeps of our guest once that has left.
    fn kept_by(&self, host: usize) -> Result<PathBuf> {
        let vm = self.fleet.vm(VM)?.id.to_string();
        Ok(self.hosts[host].data().join("keepsakes").join(vm))
    }

    /// `virsh migrate` to the second host over TCP, given up after `limit`.
    pub(super) fn send_by_libvirt(&mut self, peer: Peer, limit: Duration) -> Result<Sent> {
        virsh(&self.hosts[self.plain_at].space, &["resume", plain::NAME])?;
        if self.plain_at == 1 {
            self.move_plain(QUICKEST, LIMIT)?;
        }
        level(&self.plain_dir(&self.hosts[0]))?;
        let sent = self.move_plain(peer, limit)?;
        virsh(&self.hosts[self.plain_at].space, &["suspend", plain::NAME])?;
        Ok(sent)
    }

    /// The same to whichever host it is not on.
    fn move_plain(&mut self, peer: Peer, limit: Duration) -> Result<Sent> {
        let congestion = peer.congestion();
        for host in &self.hosts {
            let set = format!("echo {congestion} > /proc/sys/net/ipv4/tcp_congestion_control");
            host.space.shell(&set)?;
        }
        let there_at = 1 - self.plain_at;
        let (here, there) = (&self.hosts[self.plain_at], &self.hosts[there_at]);
        let domain = text(&self.make_plain(there)?);
        let address = self.addresses[there_at];
        let desturi = format!("qemu+tcp://{address}/system");
        let (memory, disks) = (format!("tcp://{address}:49200"), format!("tcp://{address}:49300"));
        let before = self.rest()?;
        let began = Instant::now();
        let limit_s = limit.as_secs().to_string();
        let mut command = here.space.command("timeout", &["-s", "INT", "-k", GRACE_S, &limit_s])?;
        command.args(["virsh", "-q", "-c", "qemu:///system", "migrate", plain::NAME]);
        command.args(["--live", "--p2p", "--copy-storage-inc", "--desturi", &desturi]);
        command.args(["--migrateuri", &memory, "--disks-uri", &disks, "--xml", &domain]);
        if peer == Peer::Tls {
            command.arg("--tls");
        }
        if self.load == Load::Working && matches!(self.link, Link::Emulated { .. }) {
            // Without these, one that writes faster than the link carries never arrives.
            command.args(["--auto-converge", "--copy-storage-synchronous-writes"]);
        }
        let output = command.output().context("start virsh")?;
        let (took, bytes) = (began.elapsed(), self.sent_bytes()? - before);
        let is_whole = output.status.success();
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(is_whole || took >= limit, "virsh migrate: {}", said.trim());
        let left = if is_whole { here } else { there };
        if !is_whole {
            let _ = virsh(&here.space, &["domjobabort", plain::NAME]);
            let _ = virsh(&there.space, &["destroy", plain::NAME]);
            wait::for_true("libvirt to have given up", LIMIT, || {
                Ok(virsh(&here.space, &["domjobinfo", plain::NAME])?.contains("None"))
            })?;
        }
        fs::remove_dir_all(self.plain_dir(left))?;
        if is_whole {
            self.plain_at = there_at;
        }
        Ok(Sent { took, downtime: None, bytes, new_bytes: None, is_whole })
    }

    /// Files of libvirt's guest on `host`, its disk still blank. Gives that of its domain.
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

    /// Starts both guests on the first host, and waits until their memory and disks are full. From then on each runs
    /// only when it has its turn.
    fn start_guests(&self) -> Result<()> {
        self.fleet.cli.run(&["host", "cordon", "h2"])?;
        create(&self.fleet, self.load, &[])?;
        self.fleet.cli.run(&["host", "uncordon", "h2"])?;
        // Ours has brought the image along.
        let first = &self.hosts[0];
        virsh(&first.space, &["create", &text(&self.make_plain(first)?)])?;
        let console = self.plain_dir(first).join("console.log");
        wait::for_true("the guests to be full", LIMIT, || {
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

    /// What one migration leaves to be done is not the next one's. Without a sync it would be: where the file system
    /// discards blocks, the first to write pays 0.1 s for a guest's files that were removed.
    fn rest(&self) -> Result<u64> {
        rustix::fs::sync();
        thread::sleep(REST);
        self.sent_bytes()
    }

    /// Bytes that both hosts have sent.
    fn sent_bytes(&self) -> Result<u64> {
        let mut sum = 0;
        for host in &self.hosts {
            let devices = self.on(host, "cat", &["/proc/net/dev"])?;
            let sent = devices.lines().filter_map(|line| {
                let (name, counters) = line.split_once(':')?;
                // The ninth counter is what was sent.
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

    /// Libvirt's guest on `host`.
    fn domain(&self, host: &Host) -> String {
        let dir_of = |host: &Host| text(&self.dir.join(host.name()));
        self.domain.replace(&dir_of(&self.hosts[1]), &dir_of(host))
    }

    fn on(&self, host: &Host, program: &str, args: &[&str]) -> Result<String> {
        process::output(&mut host.space.command(program, args)?)
    }
}

/// Has the image on both hosts, as the files of libvirt's guest are. Gives the domain of that guest, by a VM of
/// ours on the second host: both send the same.
fn import(fleet: &Fleet, second: &Host, guest: &Guest, load: Load, dir: &Path) -> Result<String> {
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

fn create(fleet: &Fleet, load: Load, more: &[&str]) -> Result<()> {
    let disk = format!("{}MiB", load.disk_mib());
    let create = ["vm", "create", VM, "--image", VM, "--memory", "256MiB", "--disk", &disk];
    fleet.cli.run(&[&create, more].concat()).map(drop)
}

/// Where `host` has the files of our guest.
fn vm_dir(fleet: &Fleet, host: &Host) -> Result<PathBuf> {
    Ok(host.vm_dir(&fleet.vm(VM)?.id.to_string()))
}

/// Reads the disk in `dir` into the page cache and waits for [`COOLING`], so that both guests set out alike.
/// A kernel may drop pages that lie idle: ours has been paused for a while, whereas libvirt's has only just come back.
fn level(dir: &Path) -> Result<()> {
    let disk = dir.join(BOOT_DISK);
    let read = File::open(&disk).and_then(|mut disk| io::copy(&mut disk, &mut io::sink()));
    read.with_context(|| format!("read {}", disk.display()))?;
    thread::sleep(COOLING);
    Ok(())
}

fn namespace(end: &End) -> Result<NetNamespace> {
    let found = NetNamespace::existing(|name| name == end.name())?;
    found.into_iter().next().context("find the link's namespace")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}
