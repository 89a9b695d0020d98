//! Mounts the NFS export of a shared directory.
//!
//! A server that does not answer holds `mount` up for long, so it runs on a thread of its own.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use novacron_daemon::systemd;
use novacron_protocol::storage::pool::{DesiredPool, NfsExport, PoolHealth, PoolSettings};
use parking_lot::Mutex;

use super::PoolFault;

const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_INTERVAL: Duration = Duration::from_secs(15);
/// With `hard`, guests wait for an absent server and get no I/O error. `retry=0` applies only to mounting.
const OPTIONS: &str = "hard,nosuid,nodev,noexec,retry=0,_netdev";

/// The mount of one pool.
#[derive(Debug)]
pub(super) struct NfsMount {
    export: NfsExport,
    dir: PathBuf,
    progress: Mutex<MountProgress>,
}

#[derive(Debug, Default)]
struct MountProgress {
    is_running: bool,
    /// The end and the result of the last attempt.
    last: Option<(Instant, Result<(), String>)>,
}

impl NfsMount {
    /// Returns `None` unless `pool` has a valid export.
    pub(super) fn of(pool: &DesiredPool) -> Option<Arc<Self>> {
        let settings =
            PoolSettings { nfs: pool.nfs.clone(), ..PoolSettings::new(pool.backend.clone()) };
        let export = pool.nfs.clone().filter(|_| settings.first_error().is_none())?;
        Some(Arc::new(Self {
            export,
            dir: pool.backend.path()?.into(),
            progress: Mutex::default(),
        }))
    }

    /// Starts to mount the export unless it is mounted. Blocks if a mounted one hangs.
    ///
    /// Another export or version in its place is replaced. If that is in use, it stays, unless the pool
    /// `is_new` and so has no token that would tell other storage from its own.
    pub(super) fn ensure(self: &Arc<Self>, is_new: bool) -> Result<(), PoolFault> {
        let is_mounted = is_mount_point(&self.dir);
        let mut progress = self.progress.lock();
        let is_accepted = match &progress.last {
            Some((_, result)) => result.is_ok() || !is_new,
            None => self.is_listed(&fs::read_to_string("/proc/self/mounts").unwrap_or_default()),
        };
        if is_mounted && is_accepted && !progress.is_running {
            return Ok(());
        }
        let is_due = progress.last.as_ref().is_none_or(|(at, _)| at.elapsed() >= RETRY_INTERVAL);
        if is_due && !progress.is_running {
            let mount = Arc::clone(self);
            let work = move || {
                let result = mount.mount(is_mounted).map_err(|error| error.to_string());
                *mount.progress.lock() =
                    MountProgress { is_running: false, last: Some((Instant::now(), result)) };
            };
            progress.is_running =
                thread::Builder::new().name("nfs-mount".to_owned()).spawn(work).is_ok();
        }
        let source = &self.export.source;
        Err(match &progress.last {
            Some((_, Err(cause))) => {
                PoolFault::unavailable(format!("cannot mount {source}: {cause}"))
            }
            _ => PoolFault {
                health: PoolHealth::Pending,
                message: format!("{source} is being mounted"),
            },
        })
    }

    /// Whether `mounts`, in the format of fstab(5), has the export in its place and version.
    fn is_listed(&self, mounts: &str) -> bool {
        let version = self.export.version.map(|it| format!("vers={it}"));
        mounts.lines().any(|line| match Vec::from_iter(line.split(' '))[..] {
            [source, dir, _, options, ..] => {
                source.trim_end_matches('/') == self.export.source.trim_end_matches('/')
                    && Path::new(dir) == self.dir
                    && version
                        .as_ref()
                        .is_none_or(|wanted| options.split(',').any(|it| it == wanted))
            }
            _ => false,
        })
    }

    fn mount(&self, is_mounted: bool) -> io::Result<()> {
        if !Path::new("/sbin/mount.nfs4").exists() {
            return Err(io::Error::other("install nfs-common"));
        }
        let dir = self.dir.to_string_lossy();
        if is_mounted {
            run("umount", &[&dir])?;
        }
        fs::create_dir_all(&self.dir)?;
        if self.dir.is_symlink() || fs::read_dir(&self.dir)?.next().is_some() {
            return Err(io::Error::other(format!("{dir} is not an empty directory")));
        }
        let version = self.export.version.map(|it| format!(",vers={it}")).unwrap_or_default();
        run(
            "mount",
            &["-t", "nfs4", "-o", &format!("{OPTIONS}{version}"), &self.export.source, &dir],
        )?;
        tracing::info!(source = self.export.source, %dir, "NFS export mounted");
        Ok(())
    }

    /// Unmounts the export in the background, unless a process still uses it, or a pool `is_wanted` there.
    pub(super) fn release(&self, is_wanted: impl FnOnce(&Path) -> bool + Send + 'static) {
        let dir = self.dir.clone();
        let work = move || {
            // The pool's manager closes its file in the pool first.
            thread::sleep(RETRY_INTERVAL);
            if is_mount_point(&dir)
                && !is_wanted(&dir)
                && let Err(error) = run("umount", &[&dir.to_string_lossy()])
            {
                tracing::warn!(dir = %dir.display(), %error, "cannot unmount the export of a former pool");
            }
        };
        drop(thread::Builder::new().name("nfs-mount".to_owned()).spawn(work));
    }
}

/// A mount whose server has lost the export cannot be inspected, and counts too.
fn is_mount_point(dir: &Path) -> bool {
    match (fs::symlink_metadata(dir), fs::metadata(dir.parent().unwrap_or(dir))) {
        (Ok(own), Ok(parent)) => own.dev() != parent.dev(),
        (Err(error), _) => error.kind() != io::ErrorKind::NotFound,
        _ => false,
    }
}

fn run(program: &str, args: &[&str]) -> io::Result<()> {
    let mut command = systemd::outside_sandbox(program, COMMAND_TIMEOUT);
    let output = novacron_process::run(command.args(args), &[], 2 * COMMAND_TIMEOUT)?;
    match output.status.success() || !output.stderr.is_empty() {
        true => novacron_process::stdout(output).map(drop),
        false => Err(io::Error::other("the server does not respond")),
    }
}
