//! Scheduled control-plane backups.
//!
//! The age of the newest file in the directory determines when the next backup is due, so the
//! schedule survives restarts. Only files with this cluster's scheduled-backup name pattern are
//! counted and pruned; manual backups are left alone.

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use novacron_atomic_file::{AtomicFile, Fsync};
use novacron_backup::key::{KeyError, KeyPurpose};
use novacron_backup::{BackupKey, BackupWriter, ImageInclusion, remove_partial_files};
use novacron_controlplane_core::command::ClusterCommand;
use novacron_controlplane_core::{Actor, Envelope};
use novacron_protocol::Name;
use novacron_protocol::api::UtcTime;
use tokio::sync::mpsc;

use super::{BackupSource, CreateBackupError};
use crate::cluster::ClusterError;
use crate::config::BackupConfig;

const SUFFIX: &str = ".backup";
/// Delay before retrying a failed backup.
const RETRY_DELAY: Duration = Duration::from_secs(600);
/// Maximum interval between scans of the backup directory, so that a new backup is taken soon if an
/// operator deletes the existing ones.
const SCAN_INTERVAL: Duration = Duration::from_secs(3600);

/// Error from a scheduled backup.
#[derive(Debug, thiserror::Error)]
enum ScheduleError {
    #[error("this member has not caught up yet")]
    NotReady,
    #[error(transparent)]
    Key(#[from] KeyError),
    #[error("cannot record the backup event: {0}")]
    Record(#[from] ClusterError),
    #[error(transparent)]
    Backup(#[from] CreateBackupError),
    #[error("cannot write to {}: {source}", directory.display())]
    Disk { directory: PathBuf, source: io::Error },
}

/// Takes backups on schedule until the member shuts down.
pub async fn run_backup_schedule(backups: BackupSource, schedule: BackupConfig) {
    let interval = Duration::from_secs(schedule.interval_h * 3600);
    let Some(cluster) = cluster_name(&backups).await else { return };
    loop {
        let age = newest_age(&schedule.directory, &cluster);
        let pause = match age.map(|age| interval.saturating_sub(age)) {
            Some(left) if left > Duration::ZERO => left.min(SCAN_INTERVAL),
            _ => match take(&backups, &schedule, &cluster).await {
                Ok(path) => {
                    tracing::info!(path = %path.display(), "took a backup");
                    Duration::ZERO
                }
                Err(ScheduleError::NotReady) => Duration::from_secs(1),
                Err(error) => {
                    tracing::error!(%error, "cannot take the scheduled backup");
                    RETRY_DELAY
                }
            },
        };
        tokio::time::sleep(pause).await;
    }
}

/// Waits until the cluster is initialised and returns its name, or `None` if this member shuts down
/// first.
async fn cluster_name(backups: &BackupSource) -> Option<Name> {
    let mut states = backups.cluster.watch();
    let named = states.wait_for(|state| state.cluster().is_some()).await.ok()?;
    named.cluster().map(|cluster| cluster.name.clone())
}

async fn take(
    backups: &BackupSource,
    schedule: &BackupConfig,
    cluster: &Name,
) -> Result<PathBuf, ScheduleError> {
    if backups.cluster.status().leader.is_none() {
        return Err(ScheduleError::NotReady);
    }
    let key = BackupKey::obtain(Some(&schedule.key_file), KeyPurpose::Encrypt)?;
    let (directory, keep) = (schedule.directory.clone(), schedule.keep);
    remove_interrupted(&directory, cluster);
    // Check that the backup directory is writable first, so that no audit event is recorded for a
    // backup that cannot be written.
    check_writable(&directory)
        .map_err(|source| ScheduleError::Disk { directory: directory.clone(), source })?;
    let (actor, at) = (Actor::Member(backups.cluster.status().member), backups.clock.timestamp());
    let written = backups
        .cluster
        .propose(Envelope::from_actor(at, actor, ClusterCommand::RecordBackup.into()))
        .await?;
    let mut states = backups.cluster.watch();
    // Wait until this member has applied the backup's audit event, so that the backup contains the
    // event.
    let _ = states.wait_for(|state| state.applied() >= written.index).await;
    let images = if schedule.images { ImageInclusion::Included } else { ImageInclusion::LeftOut };
    let chunks = backups.begin(images).await?;
    let path = directory.join(file_name(cluster, UtcTime(at)));
    let cluster = cluster.clone();
    let work = tokio::task::spawn_blocking(move || {
        write(&path, chunks, &key)?;
        remove_old(path.parent().unwrap_or(Path::new(".")), &cluster, keep).map(|()| path)
    });
    let written = work.await.unwrap_or_else(|error| Err(io::Error::other(error)));
    written.map_err(|source| ScheduleError::Disk { directory, source })
}

/// Deletes the temporary files left behind if this member was killed during a scheduled backup.
fn remove_interrupted(directory: &Path, cluster: &Name) {
    remove_partial_files(directory, |target| is_scheduled(target, cluster));
}

fn check_writable(directory: &Path) -> io::Result<()> {
    let probe = directory.join(".novacron-probe");
    std::fs::write(&probe, b"")?;
    std::fs::remove_file(probe)
}

/// Returns a file name that sorts by age, such as `lab-2026-11-21T08-40-01.backup`.
fn file_name(cluster: &Name, at: UtcTime) -> String {
    let time = at.to_string().replace(':', "-");
    format!("{cluster}-{}{SUFFIX}", time.split('.').next().unwrap_or_default())
}

/// Returns whether `name` matches the pattern that [`file_name`] uses for scheduled backups of
/// `cluster`.
fn is_scheduled(name: &str, cluster: &Name) -> bool {
    let time = name.strip_prefix(cluster.as_str()).and_then(|rest| rest.strip_prefix('-'));
    let time =
        time.and_then(|rest| rest.strip_suffix(SUFFIX)).and_then(|time| time.split_once('T'));
    time.is_some_and(|(day, hour)| {
        format!("{day}T{}Z", hour.replace('-', ":")).parse::<UtcTime>().is_ok()
    })
}

fn write(
    path: &Path,
    mut chunks: mpsc::Receiver<io::Result<Bytes>>,
    key: &BackupKey,
) -> io::Result<()> {
    let (temp, file) = AtomicFile::create(path)?;
    let mut writer = BackupWriter::new(file, key)?;
    let mut is_complete = false;
    while let Some(chunk) = chunks.blocking_recv() {
        let chunk = chunk?;
        is_complete = chunk.is_empty();
        writer.write_all(&chunk)?;
    }
    if !is_complete {
        return Err(io::Error::other("the backup stream ended early"));
    }
    temp.commit(&writer.finish()?, Fsync::Yes)
}

/// Scheduled backups of `cluster` in `directory`, oldest first.
fn backups_in(directory: &Path, cluster: &Name) -> io::Result<Vec<(SystemTime, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if is_scheduled(&entry.file_name().to_string_lossy(), cluster) {
            found.push((fs::metadata(entry.path())?.modified()?, entry.path()));
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the age of the newest scheduled backup, if any.
fn newest_age(directory: &Path, cluster: &Name) -> Option<Duration> {
    let (taken, _) = backups_in(directory, cluster).ok()?.pop()?;
    Some(taken.elapsed().unwrap_or_default())
}

fn remove_old(directory: &Path, cluster: &Name, keep: usize) -> io::Result<()> {
    let mut found = backups_in(directory, cluster)?;
    let old = found.len().saturating_sub(keep);
    found.drain(..old).try_for_each(|(_, path)| fs::remove_file(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pruning_keeps_the_newest_and_ignores_other_files() {
        let dir = tempfile::tempdir().unwrap();
        let lab: Name = "lab".parse().unwrap();
        assert_eq!(newest_age(dir.path(), &lab), None);
        const OTHERS: [&str; 4] = [
            "before-upgrade.backup",
            "lab-2-2026-11-21T08-40-01.backup",
            "lab-2026.backup",
            "notes.txt",
        ];
        let scheduled = [1, 2, 3].map(|day| format!("lab-2026-11-0{day}T08-40-01.backup"));
        let names = OTHERS.into_iter().chain(scheduled.iter().map(String::as_str));
        for (seconds, name) in names.enumerate() {
            let file = fs::File::create(dir.path().join(name)).unwrap();
            let taken = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds as u64);
            file.set_modified(taken).unwrap();
        }
        remove_old(dir.path(), &lab, 2).unwrap();
        let mut left: Vec<_> =
            fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        let kept = [OTHERS[0], OTHERS[1], &scheduled[1], &scheduled[2], OTHERS[2], OTHERS[3]];
        assert_eq!(left, kept);
        assert!(newest_age(dir.path(), &lab).unwrap() > Duration::from_secs(3600));
    }

    #[test]
    fn only_partial_files_of_scheduled_backups_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let scheduled = dir.path().join("lab-2026-11-21T08-40-01.backup");
        fs::write(&scheduled, "complete").unwrap();
        let _interrupted = AtomicFile::create(&scheduled).unwrap();
        let (manual, file) = AtomicFile::create(&dir.path().join("lab.backup")).unwrap();
        remove_interrupted(dir.path(), &"lab".parse().unwrap());
        manual.commit(&file, Fsync::No).unwrap();
        assert!(scheduled.exists());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn file_name_contains_cluster_and_time() {
        let at: UtcTime = "2026-11-21T08:40:01.250Z".parse().unwrap();
        assert_eq!(file_name(&"lab".parse().unwrap(), at), "lab-2026-11-21T08-40-01.backup");
    }
}
