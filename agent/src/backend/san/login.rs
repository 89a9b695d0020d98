//! Connects the host to the target of a SAN pool, and finds the pool's device.
//!
//! Sessions are never ended while they work, because other pools and programs may use them too. Once all
//! paths are down, I/O must fail and not wait: QEMU then pauses the guest before its requests time out.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{fs, io, thread};

use novacron_daemon::systemd;
use novacron_protocol::storage::pool::{PoolBackend, PoolSecret};
use novacron_protocol::{Digest, LocalName};
use uuid::Uuid;

use super::lun::{Lun, attribute, entries, multipathd};
use crate::backend::helper;

/// Exit statuses of iscsiadm(8).
const SESSION_EXISTS: i32 = 15;
const LOGIN_REFUSED: i32 = 24;
/// Where the releases of open-iscsi keep their records.
const NODE_DIRS: [&str; 2] = ["/var/lib/iscsi/nodes", "/etc/iscsi/nodes"];
/// Reconnects for ever, and fails I/O after 5 s without a path.
const NVME_OPTIONS: &str = "transport=tcp,ctrl_loss_tmo=-1,fast_io_fail_tmo=5,reconnect_delay=2";
const NVME_CONNECT_TIMEOUT: Duration = Duration::from_secs(8);
/// Number of seconds to wait for the device of a new session or a new LUN.
const SCAN_SECONDS: u32 = 10;

/// Returns a digest of the name by which the target tells this host from the others.
pub(crate) fn initiator(location: &PoolBackend) -> Option<Digest> {
    let name = match location {
        PoolBackend::Iscsi { .. } => attribute(Path::new("/etc/iscsi"), "initiatorname.iscsi")
            .lines()
            .find_map(|it| it.trim().strip_prefix("InitiatorName="))?
            .to_owned(),
        PoolBackend::NvmeTcp { .. } => attribute(Path::new("/etc/nvme"), "hostid"),
        _ => return None,
    };
    (!name.is_empty()).then(|| Digest::of(name.to_lowercase().as_bytes()))
}

/// Returns the pool's device. Starts no program.
pub(super) fn find(location: &PoolBackend) -> io::Result<Lun> {
    let found = match location {
        PoolBackend::Iscsi { target, lun, .. } => {
            iscsi_disks(target, *lun).into_iter().find(|it| it.multipath_name().is_some())
        }
        PoolBackend::NvmeTcp { subsystem, namespace, .. } => entries("/sys/block")
            .filter(|it| {
                attribute(it, "hidden") != "1" && attribute(it, "nsid") == namespace.to_string()
            })
            .find(|it| attribute(it, "device/subsysnqn") == *subsystem)
            .map(|it| Lun::of(&it)),
        _ => fs::canonicalize(location.to_string()).ok().map(|it| Lun::of(&it)),
    };
    match found {
        Some(lun) if lun.is_supported() => Ok(lun),
        Some(_) => {
            Err(io::Error::other("it is no whole SCSI or NVMe device, so no host could be fenced"))
        }
        None => Err(io::Error::other(
            "this host does not see the device; check its number and access list",
        )),
    }
}

/// Like [`find`], but first opens the paths that are missing. One that works is enough.
pub(super) fn connect(location: &PoolBackend, secret: Option<&PoolSecret>) -> io::Result<Lun> {
    let (portals, secret) =
        (location.portals().unwrap_or_default(), secret.map(|it| it.0.as_str()));
    let mut results = Vec::new();
    for portal in portals {
        let result = match location {
            PoolBackend::Iscsi { target, user, .. } => {
                log_in(target, portal, user.as_ref().map(LocalName::as_str).zip(secret))
            }
            PoolBackend::NvmeTcp { subsystem, .. } => connect_nvme(subsystem, portal, secret),
            _ => Ok(false),
        };
        results.push(
            result.map_err(|it| io::Error::other(format!("cannot log in at {portal}: {it}"))),
        );
    }
    let has_logged_in = results.iter().any(|it| matches!(it, Ok(true)));
    if results.iter().all(Result::is_err) {
        results.into_iter().collect::<io::Result<Vec<_>>>()?;
    }
    // A rescan adds a unit at once, but its disk and multipath device only later.
    let units = || match location {
        PoolBackend::Iscsi { target, lun, .. } => iscsi_units(target, *lun).count(),
        _ => 0,
    };
    let (known_units, mut waits) = (units(), SCAN_SECONDS);
    let lun = loop {
        let assembled = match location {
            PoolBackend::Iscsi { target, lun, .. } => assemble(target, *lun),
            _ => Ok(()),
        };
        match assembled.and_then(|()| find(location)) {
            Err(_) if waits > 0 && (has_logged_in || units() > known_units) => {
                thread::sleep(Duration::from_secs(1));
            }
            found => break found?,
        }
        waits -= 1;
    };
    // multipathd forgets this whenever it reads its configuration.
    if let Some(name) = lun.multipath_name() {
        let maps = multipathd(&["show", "maps", "raw", "format", "%n %Q"])?;
        let mut rows = maps.lines().filter_map(|line| line.trim().split_once(' '));
        if rows.any(|(map, queueing)| map == name && !matches!(queueing, "off" | "-")) {
            multipathd(&["disablequeueing", "map", &name])?;
        }
    }
    Ok(lun)
}

/// Returns the directories in `/sys` of the sessions with `target`.
fn sessions(target: &str) -> Vec<PathBuf> {
    let all = entries("/sys/class/iscsi_session");
    all.filter(|it| attribute(it, "targetname").eq_ignore_ascii_case(target)).collect()
}

fn session_id(session: &Path) -> String {
    session.to_string_lossy().rsplit("session").next().unwrap_or_default().to_owned()
}

fn portal_of(session: &Path) -> Option<SocketAddr> {
    let dir =
        PathBuf::from(format!("/sys/class/iscsi_connection/connection{}:0", session_id(session)));
    let address: IpAddr = attribute(&dir, "persistent_address").parse().ok()?;
    Some((address, attribute(&dir, "persistent_port").parse().ok()?).into())
}

/// Returns the LUN's directory `device/targetH:C:T/H:C:T:LUN` in each session that has it.
fn iscsi_units(target: &str, lun: u16) -> impl Iterator<Item = PathBuf> {
    let targets = sessions(target).into_iter().flat_map(|it| entries(it.join("device")));
    targets.flat_map(entries).filter(move |it| it.to_string_lossy().ends_with(&format!(":{lun}")))
}

fn iscsi_disks(target: &str, lun: u16) -> Vec<Lun> {
    iscsi_units(target, lun)
        .flat_map(|it| entries(it.join("block")))
        .map(|it| Lun::of(&it))
        .collect()
}

/// Makes a multipath device of the LUN's disks, even if there is only one.
fn assemble(target: &str, lun: u16) -> io::Result<()> {
    let (sessions, disks) = (sessions(target), iscsi_disks(target, lun));
    // The LUN may be newer than a session.
    for session in sessions.iter().filter(|it| disks.len() < sessions.len() && is_up(it)) {
        let mut command = Command::new("iscsiadm");
        helper::output(
            "open-iscsi",
            command.args(["-m", "session", "--rescan", "-r", &session_id(session)]),
        )?;
    }
    let Some(first) =
        disks.first().filter(|_| disks.iter().all(|it| it.multipath_name().is_none()))
    else {
        return Ok(());
    };
    let known = multipathd(&["show", "paths", "raw", "format", "%d %w"])?;
    let mut rows = known.lines().filter_map(|line| line.split_once(' '));
    match rows.find(|(name, _)| *name == first.name()) {
        Some((_, wwid)) => multipathd(&["add", "map", wwid.trim()]).map(drop),
        None => Err(io::Error::other(format!(
            "multipathd ignores {}; check its blacklist",
            first.name()
        ))),
    }
}

fn is_up(session: &Path) -> bool {
    attribute(session, "state") == "LOGGED_IN"
}

/// Returns whether a session has just begun. `chap` has the user and the password.
fn log_in(target: &str, portal: SocketAddr, chap: Option<(&str, &str)>) -> io::Result<bool> {
    let iscsiadm = |args: &[&str]| {
        let mut command = Command::new("iscsiadm");
        command.args(["-m", "node", "-T", target, "-p", &portal.to_string()]);
        helper::output("open-iscsi", command.args(args))
    };
    let all = sessions(target);
    if let Some(session) = all.iter().find(|it| portal_of(it) == Some(portal)) {
        // iscsid repairs a session by itself, but with the credentials that it began with.
        let used = ["username", "password"].map(|name| attribute(session, name));
        if is_up(session) || chap.is_none_or(|(user, password)| used == [user, password]) {
            return Ok(false);
        }
        novacron_process::stdout(iscsiadm(&["--logout"])?)?;
    }
    // The password is put in afterwards, because every user can read a program's arguments.
    let placeholder = Uuid::new_v4().simple().to_string();
    let mut settings = vec![
        ("node.startup", "manual"),
        ("node.session.initial_login_retry_max", "1"),
        ("node.conn[0].timeo.login_timeout", "8"),
        ("node.session.auth.authmethod", chap.map_or("None", |_| "CHAP")),
    ];
    if let Some((user, _)) = chap {
        settings.extend([
            ("node.session.auth.username", user),
            ("node.session.auth.password", &placeholder),
        ]);
    }
    let update = settings.iter().flat_map(|(name, value)| ["-n", name, "-v", value]);
    novacron_process::stdout(iscsiadm(&["-o", "new"])?)?;
    novacron_process::stdout(iscsiadm(&Vec::from_iter(
        ["-o", "update"].into_iter().chain(update),
    ))?)?;
    if let Some((_, password)) = chap {
        NODE_DIRS
            .iter()
            .try_for_each(|it| replace_in(&Path::new(it).join(target), &placeholder, password))?;
    }
    // A portal that is down must not hold up the work that another path allows.
    let is_urgent = !all.iter().any(|it| is_up(it));
    let output = iscsiadm(if is_urgent { &["--login"] } else { &["--login", "--no_wait"] })?;
    match output.status.code() {
        Some(SESSION_EXISTS) => Ok(false),
        Some(LOGIN_REFUSED) => Err(io::Error::other(
            "the target refuses the CHAP user, its password, or this host's initiator name",
        )),
        _ => novacron_process::stdout(output).map(|_| is_urgent),
    }
}

/// Replaces `old` in the file `path`, or in all files below it.
fn replace_in(path: &Path, old: &str, new: &str) -> io::Result<()> {
    match fs::read_to_string(path) {
        Ok(text) if text.contains(old) => fs::write(path, text.replace(old, new)),
        Ok(_) => Ok(()),
        Err(_) => entries(path).try_for_each(|it| replace_in(&it, old, new)),
    }
}

/// Returns whether a controller has just been added.
fn connect_nvme(subsystem: &str, portal: SocketAddr, secret: Option<&str>) -> io::Result<bool> {
    // With its default work queue, the driver of Linux 6.12.117 has stalled a host for longer than a lease.
    helper::load_module("nvme_tcp", &["wq_unbound=1"], "boot the distribution's kernel")?;
    let address = format!("traddr={},trsvcid={}", portal.ip(), portal.port());
    let is_portal = |it: &PathBuf| {
        attribute(it, "subsysnqn") == subsystem
            && format!("{},", attribute(it, "address")).starts_with(&format!("{address},"))
    };
    if let Some(controller) = entries("/sys/class/nvme").find(is_portal) {
        // The kernel reconnects by itself, with the key that it has.
        if let Some(new) = secret.filter(|it| *it != attribute(&controller, "dhchap_secret")) {
            fs::write(controller.join("dhchap_secret"), new)?;
        }
        return Ok(false);
    }
    let [name, id] = ["hostnqn", "hostid"].map(|it| attribute(Path::new("/etc/nvme"), it));
    if name.is_empty() || id.is_empty() {
        return Err(io::Error::other(
            "/etc/nvme lacks hostnqn or hostid; install the package nvme-cli",
        ));
    }
    let key = secret.map(|it| format!(",dhchap_secret={it}")).unwrap_or_default();
    let options =
        format!("nqn={subsystem},{address},hostnqn={name},hostid={id},{NVME_OPTIONS}{key}");
    // `nvme connect` would show the key in its arguments. The kernel's socket belongs to the unit of the
    // writer, and this one may send no packet.
    let mut writer = systemd::outside_sandbox("env", NVME_CONNECT_TIMEOUT);
    writer.args([
        "LC_ALL=C",
        "dd",
        "of=/dev/nvme-fabrics",
        "bs=4096",
        "conv=nocreat",
        "status=none",
    ]);
    let output = novacron_process::run(&mut writer, options.as_bytes(), 2 * NVME_CONNECT_TIMEOUT)?;
    novacron_process::stdout(output).map(|_| true).map_err(|error| {
        io::Error::other(match error.to_string().rsplit(": ").next().unwrap_or_default() {
            cause if cause.to_lowercase().contains("key") => {
                "the target refuses the key, or needs one".to_owned()
            }
            cause => {
                format!("{cause}; check the address, the subsystem's name and its allowed hosts")
            }
        })
    })
}
