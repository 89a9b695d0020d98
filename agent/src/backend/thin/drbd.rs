//! Synchronous replication of a volume with the DRBD 8.4 of Linux; see drbdsetup-8.4(8).
//!
//! Each volume is a resource of its own, without a configuration file, so nothing comes up at boot unless
//! the agent asks. Its metadata is in a second volume. The device's minor number is also its TCP port.
//!
//! ```text
//! guest's device -> /dev/drbdPORT -> backing device -> volume
//! ```
//!
//! DRBD opens its disk exclusively, and mappings share theirs with each other. The backing device
//! therefore lets DRBD attach while the guest's device still leads straight to the volume.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, io};

use novacron_protocol::storage::replica::SYNC_PORTS;
use novacron_protocol::{ByteCount, Millis, ObjectId};
use serde::{Deserialize, Serialize};

use super::engine::{DrbdStep, PREFIX};
use super::mapper::LinearDevice;
use crate::backend::helper;
use crate::files;

const PACKAGE: &str = "drbd-utils";
const STATUS: &str = "/proc/drbd";
/// Holds, for each resource, a link whose content is its port, and a file with its addresses.
const RUN_DIR: &str = "/run/novacron-pools/drbd";
const HANDLER_PARAMETER: &str = "/sys/module/drbd/parameters/usermode_helper";
/// The kernel's default handler fails for a resource without a configuration file, which ends a
/// resynchronisation. This one succeeds for them, and passes on all others.
const HANDLER: &str = "/usr/lib/novacron/drbd-handler";
/// A block that is all zeros is discarded instead of sent. The first rate keeps the controller from
/// starting at 250 KiB/s.
const DISK_OPTIONS: &str = "--on-io-error=detach --rs-discard-granularity=65536 --resync-rate=100M \
    --c-fill-target=4M --c-min-rate=20M --c-max-rate=1G";
const NET_OPTIONS: &str = "--protocol=C --cram-hmac-alg=sha256 --csums-alg=sha256 --max-buffers=8000 \
    --connect-int=1 --ping-int=1";

/// The state of a copy, from the worst to the best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum CopyState {
    /// The peer is not connected.
    Unknown,
    /// The disk has failed, or is not attached.
    Diskless,
    /// A resynchronisation has begun and not ended.
    Inconsistent,
    /// The copy is known to lack writes.
    Outdated,
    /// The copy has not been connected since it was attached, and may lack writes.
    Consistent,
    UpToDate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkState {
    StandAlone,
    Connecting,
    /// The copies may be resynchronising.
    Connected,
}

/// The state of a resource that exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DrbdStatus {
    pub(crate) port: u16,
    pub(crate) link: LinkState,
    pub(crate) is_primary: bool,
    pub(crate) disk: CopyState,
    pub(crate) peer_disk: CopyState,
    /// Whether requests are being held.
    pub(crate) is_suspended: bool,
    /// The blocks in which the two copies are known to differ.
    pub(crate) out_of_sync: ByteCount,
}

/// A change to the connection of a resource. None waits for a disk, so they work while writes are held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkStep {
    /// Replaces any connection.
    Connect(LinkSettings),
    /// Drops the connection, as a network failure would. It does not return by itself.
    Disconnect,
    /// Tells the primary that this copy is leaving, so that it holds no writes. The copy becomes outdated.
    Leave,
    /// Holds all requests from the moment that the connection is lost.
    Protect,
    /// Undoes [`Self::Protect`], and lets the held requests go on.
    Release,
    /// Sets whether both hosts may write, as during a migration.
    Share(bool),
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("LinkSettings({local}, {remote})")]
pub(crate) struct LinkSettings {
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
    pub(crate) secret: String,
    pub(crate) timeout: Millis,
    /// Whether the peer's copy wins if both have changed.
    pub(crate) is_replica: bool,
    /// Whether most blocks are equal although the metadata cannot tell, so that checksums save traffic.
    pub(crate) compares_blocks: bool,
}

/// The resource of the pair of copies with this id. It need not exist.
#[derive(Debug, Clone, Copy)]
pub(super) struct DrbdResource(pub(super) ObjectId);

/// The devices around a resource.
pub(super) struct DrbdDevices {
    pub(super) volume: PathBuf,
    pub(super) metadata: PathBuf,
    pub(super) guest: LinearDevice,
}

/// The states of all resources at one instant.
#[derive(Debug)]
pub(crate) struct DrbdStatuses(String);

impl DrbdStatuses {
    /// Needs no privileges, and waits for no device.
    pub(crate) fn read() -> Self {
        Self(fs::read_to_string(STATUS).unwrap_or_default())
    }

    pub(crate) fn of(&self, pair: ObjectId) -> Option<DrbdStatus> {
        self.of_port(DrbdResource(pair).port()?)
    }

    /// Parses lines such as ` 7: cs:Connected ro:Primary/Secondary ds:UpToDate/UpToDate C r-----`.
    fn of_port(&self, port: u16) -> Option<DrbdStatus> {
        let start = format!("{port}: cs:");
        let mut lines = self.0.lines().skip_while(|line| !line.trim_start().starts_with(&start));
        let words = Vec::from_iter(lines.next()?.split_whitespace());
        let field = |name| words.iter().find_map(|word| word.strip_prefix(name));
        let copy = |state| match state {
            "UpToDate" => CopyState::UpToDate,
            "Consistent" => CopyState::Consistent,
            "Outdated" => CopyState::Outdated,
            "Inconsistent" => CopyState::Inconsistent,
            _ => CopyState::Diskless,
        };
        let link = match field("cs:")? {
            "StandAlone" | "Unconfigured" => LinkState::StandAlone,
            _ if field("ro:")?.ends_with("Unknown") => LinkState::Connecting,
            _ => LinkState::Connected,
        };
        let (disk, peer_disk) = field("ds:").and_then(|it| it.split_once('/')).unwrap_or_default();
        let kib =
            lines.next().and_then(|line| line.split_once("oos:")?.1.trim().parse::<u64>().ok());
        Some(DrbdStatus {
            port,
            link,
            is_primary: field("ro:").is_some_and(|roles| roles.starts_with("Primary")),
            disk: copy(disk),
            peer_disk: if link == LinkState::Connected {
                copy(peer_disk)
            } else {
                CopyState::Unknown
            },
            is_suspended: words.last()?.starts_with('s'),
            out_of_sync: ByteCount(kib.unwrap_or_default() << 10),
        })
    }
}

impl DrbdResource {
    /// Returns the size of the metadata for a volume of `size`: a bit for each 4 KiB, and the activity log.
    pub(super) fn metadata_size(size: ByteCount) -> ByteCount {
        ByteCount(size.0 >> 15) + ByteCount::mib(1)
    }

    pub(super) fn apply(self, step: DrbdStep, devices: &DrbdDevices) -> io::Result<()> {
        let DrbdDevices { volume, metadata, guest } = devices;
        match step {
            DrbdStep::Initialize => {
                load_module()?;
                edit_metadata(SYNC_PORTS.end, metadata, &["--force", "create-md"]).map(drop)
            }
            DrbdStep::Attach { is_replica } => self.attach(devices, is_replica),
            DrbdStep::CheckWentOnAlone => {
                let identifiers = edit_metadata(self.require()?.port, metadata, &["get-gi"])?;
                let error = || io::Error::other("the other copy may have later writes");
                went_on_alone(&identifiers).then_some(()).ok_or_else(error)
            }
            DrbdStep::Promote { .. } if self.require()?.is_primary => Ok(()),
            DrbdStep::Promote { force } => {
                self.on_device("disk-options", &["--fencing=dont-care"])?;
                self.on_device("primary", if force { &["--force"] } else { &[] })
            }
            DrbdStep::Open => guest.point_to(&self.device()?),
            DrbdStep::Demote if self.status().is_none_or(|it| !it.is_primary) => guest.remove(),
            DrbdStep::Demote => {
                self.give_up_held_requests()?;
                guest.remove()?;
                self.on_device("secondary", &[])
            }
            DrbdStep::Resize => self.resize(devices),
            DrbdStep::Down => {
                self.give_up_held_requests()?;
                if guest.exists() {
                    guest.point_to(volume)?;
                }
                if self.port().is_some() {
                    drbdsetup(&["down", &self.name()])?;
                }
                self.backing().remove()?;
                [self.addresses_file(), self.port_link()]
                    .iter()
                    .try_for_each(|it| files::remove(it))
            }
        }
    }

    pub(super) fn change_link(self, step: &LinkStep) -> io::Result<()> {
        match step {
            LinkStep::Connect(settings) => self.connect(settings),
            LinkStep::Disconnect => self.on_connection("disconnect", &["--force"]),
            LinkStep::Leave => self.on_connection("disconnect", &[]),
            LinkStep::Protect if self.require()?.disk == CopyState::Diskless => Ok(()),
            // The handler never confirms that the peer is outdated, so only `resume-io` ends the wait.
            LinkStep::Protect => {
                self.on_device("disk-options", &["--fencing=resource-and-stonith"])
            }
            LinkStep::Release => {
                let Some(status) = self.status() else { return Ok(()) };
                if status.disk != CopyState::Diskless {
                    self.on_device("disk-options", &["--fencing=dont-care"])?;
                }
                if self.require()?.is_suspended { self.on_device("resume-io", &[]) } else { Ok(()) }
            }
            LinkStep::Share(true) => {
                self.on_connection("net-options", &["--allow-two-primaries=yes"])
            }
            LinkStep::Share(false) => {
                self.on_connection("net-options", &["--allow-two-primaries=no"])
            }
        }
    }

    fn attach(
        self,
        DrbdDevices { volume, metadata, .. }: &DrbdDevices,
        is_replica: bool,
    ) -> io::Result<()> {
        load_module()?;
        let (name, port) = (self.name(), self.reserve_port()?);
        if self.status().is_none() {
            drbdsetup(&["new-resource", &name, "--on-no-data-accessible=suspend-io"])?;
            drbdsetup(&["new-minor", &name, &port.to_string(), "0"])?;
        }
        let status = self.require()?;
        if status.disk != CopyState::Diskless {
            return Ok(());
        }
        let backing = self.backing();
        backing.point_to(volume)?;
        limit_discards(&backing.path())?;
        edit_metadata(port, metadata, &["apply-al"])?;
        let fencing = match (is_replica, status.is_primary) {
            // With this policy, the copy counts as up to date only after it has met its peer.
            (true, _) => "--fencing=resource-only",
            (false, true) => "--fencing=resource-and-stonith",
            (false, false) => "--fencing=dont-care",
        };
        let (disk, metadata) = (backing.path().display().to_string(), metadata.to_string_lossy());
        let args = [&*disk, &metadata, "flexible", fencing].into_iter();
        self.on_device("attach", &Vec::from_iter(args.chain(DISK_OPTIONS.split_whitespace())))
    }

    fn resize(self, devices: &DrbdDevices) -> io::Result<()> {
        let Some(status) = self.status() else { return Ok(()) };
        if helper::size_of(&self.device()?)? >= helper::size_of(&devices.volume)? {
            return Ok(());
        }
        if !status.is_primary {
            return self.backing().point_to(&devices.volume);
        }
        if status.disk != CopyState::UpToDate || status.is_suspended {
            return Err(io::Error::other("cannot resize a disk that depends on its replica"));
        }
        // The peer's volume is too small until it has heard of the new size.
        self.change_link(&LinkStep::Leave)?;
        self.backing().point_to(&devices.volume)?;
        self.on_device("resize", &["--assume-peer-has-space"])?;
        devices.guest.point_to(&self.device()?)
    }

    fn connect(self, settings: &LinkSettings) -> io::Result<()> {
        let LinkSettings { local, remote, secret, timeout, is_replica, compares_blocks } = settings;
        self.change_link(&LinkStep::Disconnect)?;
        let addresses =
            [local, remote].map(|it| format!("ipv{}:{it}", if it.is_ipv4() { 4 } else { 6 }));
        fs::write(self.addresses_file(), addresses.join(" "))?;
        let mut command = Command::new("drbdsetup");
        command
            .args(["connect", &self.name()])
            .args(addresses)
            .args(NET_OPTIONS.split_whitespace());
        command.args([
            format!("--shared-secret={secret}"),
            format!("--ping-timeout={}", (timeout.0 / 100).clamp(5, 300)),
            format!("--csums-after-crash-only={}", if *compares_blocks { "no" } else { "yes" }),
        ]);
        helper::run(PACKAGE, command.args(is_replica.then_some("--discard-my-data"))).map(drop)
    }

    /// Ends the requests of a guest that is gone, which would keep its device open.
    fn give_up_held_requests(self) -> io::Result<()> {
        if self.status().is_some_and(|it| it.is_suspended) {
            self.change_link(&LinkStep::Disconnect)?;
            self.change_link(&LinkStep::Release)?;
        }
        Ok(())
    }

    fn on_device(self, command: &str, args: &[&str]) -> io::Result<()> {
        drbdsetup(&[&[command, &self.require()?.port.to_string()], args].concat())
    }

    /// Does nothing if the resource has no connection, not even one that it waits for.
    fn on_connection(self, command: &str, args: &[&str]) -> io::Result<()> {
        let is_alone = || self.status().is_none_or(|it| it.link == LinkState::StandAlone);
        if is_alone() {
            return Ok(());
        }
        let addresses = fs::read_to_string(self.addresses_file())?;
        let all = [command].into_iter().chain(addresses.split(' ')).chain(args.iter().copied());
        drbdsetup(&Vec::from_iter(all))
            .or_else(|error| if is_alone() { Ok(()) } else { Err(error) })
    }

    /// Returns the resource's port, after choosing one that no other resource has.
    fn reserve_port(self) -> io::Result<u16> {
        if let Some(port) = self.port() {
            return Ok(port);
        }
        fs::create_dir_all(RUN_DIR)?;
        // The process of another pool may be choosing too.
        let dir = fs::File::open(RUN_DIR)?;
        dir.lock()?;
        let links = fs::read_dir(RUN_DIR)?.flatten();
        let (taken, all) =
            (Vec::from_iter(links.filter_map(|it| port_in(&it.path()))), DrbdStatuses::read());
        let port = SYNC_PORTS.clone().find(|it| !taken.contains(it) && all.of_port(*it).is_none());
        let port =
            port.ok_or_else(|| io::Error::other("all ports for synchronous replicas are in use"))?;
        symlink(port.to_string(), self.port_link()).map(|()| port)
    }

    fn name(self) -> String {
        format!("novacron-{}", self.0.as_uuid().simple())
    }

    fn backing(self) -> LinearDevice {
        LinearDevice::named(format!("{PREFIX}backing.{}", self.0.as_uuid().simple()))
    }

    fn device(self) -> io::Result<PathBuf> {
        Ok(format!("/dev/drbd{}", self.require()?.port).into())
    }

    fn port_link(self) -> PathBuf {
        Path::new(RUN_DIR).join(self.name())
    }

    fn addresses_file(self) -> PathBuf {
        self.port_link().with_extension("addresses")
    }

    fn port(self) -> Option<u16> {
        port_in(&self.port_link())
    }

    fn status(self) -> Option<DrbdStatus> {
        DrbdStatuses::read().of(self.0)
    }

    fn require(self) -> io::Result<DrbdStatus> {
        self.status()
            .ok_or_else(|| io::Error::other(format!("DRBD has no resource {}", self.name())))
    }
}

/// Lowers the size of the largest discard of `device`. With the limit that Linux 6.1 gives thin volumes, its DRBD
/// sends and allocates every empty block; see `findings/drbd-thin-discard-granularity.sh`.
fn limit_discards(device: &Path) -> io::Result<()> {
    let (queue, max) = (helper::sysfs_dir(device)?.join("queue"), ByteCount::gib(1).0);
    let read = |name| -> io::Result<u64> {
        fs::read_to_string(queue.join(name))?.trim().parse().map_err(io::Error::other)
    };
    // On drives without discards, any new limit would turn off those of the thin volume too.
    match read("discard_max_bytes")? > max && read("discard_max_hw_bytes")? > 0 {
        true => fs::write(queue.join("discard_max_bytes"), max.to_string()),
        false => Ok(()),
    }
}

fn port_in(link: &Path) -> Option<u16> {
    fs::read_link(link).ok()?.to_str()?.parse().ok()
}

/// Also checks that the module is the kernel's own, and gives it the [`HANDLER`].
pub(super) fn load_module() -> io::Result<()> {
    helper::load_module("drbd", &[], "boot the distribution's kernel")?;
    if !fs::read_to_string(STATUS)?.starts_with("version: 8.4.") {
        return Err(io::Error::other(
            "synchronous replicas need the kernel's own DRBD 8.4; remove drbd-dkms",
        ));
    }
    match fs::read_to_string(HANDLER_PARAMETER)?.trim() {
        HANDLER | "/bin/true" => Ok(()),
        "/sbin/drbdadm" => fs::write(HANDLER_PARAMETER, HANDLER),
        other => Err(io::Error::other(format!(
            "DRBD has the handler {other}; remove its option `usermode_helper`"
        ))),
    }
}

fn edit_metadata(minor: u16, device: &Path, args: &[&str]) -> io::Result<String> {
    let mut command = Command::new("drbdmeta");
    command.args([&minor.to_string(), "v08"]).arg(device).arg("flex-external").args(args);
    helper::run(PACKAGE, &mut command)
}

/// Reads the generation identifiers `CURRENT:BITMAP:OLD:OLDER:CONSISTENT:UP_TO_DATE:...` of drbdmeta(8).
///
/// A primary sets `BITMAP` when it loses the other copy while its own disk works, and clears it only
/// when that copy has caught up.
fn went_on_alone(identifiers: &str) -> bool {
    match Vec::from_iter(identifiers.trim().split(':'))[..] {
        [_, bitmap, _, _, "1", "1", ..] => u64::from_str_radix(bitmap, 16).is_ok_and(|it| it != 0),
        _ => false,
    }
}

fn drbdsetup(args: &[&str]) -> io::Result<()> {
    helper::run(PACKAGE, Command::new("drbdsetup").args(args)).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_current_disk_with_a_bitmap_went_on_alone() {
        let with = |bitmap: u64, flags| {
            went_on_alone(&format!(
                "13DC0C00F05A82FF:{bitmap:016X}:0000000000000004:0000000000000000:{flags}:1:1:0:0:0\n"
            ))
        };
        assert!(with(0xa1, "1:1"));
        assert!(!with(0, "1:1") && !with(0xa1, "1:0") && !with(0xa1, "0:0") && !went_on_alone(""));
    }

    #[test]
    fn peer_of_a_lost_connection_never_counts_as_up_to_date() {
        let all = DrbdStatuses(
            "version: 8.4.11 (api:1/proto:86-101)\n\n\
             21000: cs:SyncTarget ro:Secondary/Primary ds:Inconsistent/UpToDate C r-----\n    ns:0 wo:f oos:64\n\
             21001: cs:NetworkFailure ro:Primary/Unknown ds:UpToDate/UpToDate C s-----\n    ns:0 wo:f oos:0\n\
             21002: cs:Unconfigured\n"
                .to_owned(),
        );
        let [target, cut_off, new] = [21_000, 21_001, 21_002].map(|it| all.of_port(it).unwrap());
        assert_eq!(
            (target.link, target.disk, target.peer_disk, target.out_of_sync),
            (LinkState::Connected, CopyState::Inconsistent, CopyState::UpToDate, ByteCount(65_536))
        );
        assert!(cut_off.is_primary && cut_off.is_suspended && !target.is_suspended);
        assert_eq!((cut_off.link, cut_off.peer_disk), (LinkState::Connecting, CopyState::Unknown));
        assert_eq!((new.link, new.disk), (LinkState::StandAlone, CopyState::Diskless));
        assert_eq!(all.of_port(1_000), None);
    }
}
