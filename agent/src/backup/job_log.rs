//! The files that let backups survive a restart of the agent.
//!
//! `jobs/MANIFEST` holds a scheduled backup from its start until the control plane has its result.
//! `latest/VM.REPOSITORY` names the parent of the VM's next backup. Losing either loses no backup,
//! so errors are only logged: a host with a full disk can still back up.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{fs, io};

use novacron_protocol::backup::catalog::{BackupOutcome, DesiredBackup};
use novacron_protocol::encoding::tagged;
use novacron_protocol::limits::COMMAND_BYTES_MAX;
use novacron_protocol::{ObjectId, VmId};

use crate::files::{self, Fsync};

/// A request, with its outcome once it has finished.
type LoggedJob = (DesiredBackup, Option<BackupOutcome>);

/// Access to the files. All methods block.
#[derive(Debug, Clone)]
pub(super) struct JobLog(pub(super) PathBuf);

impl JobLog {
    pub(super) fn save(&self, job: &LoggedJob) {
        let bytes = tagged::encode(job).expect("a backup job always encodes");
        write(&self.job_path(job.0.manifest), &bytes, Fsync::Yes);
    }

    pub(super) fn remove(&self, manifest: ObjectId) {
        remove(&self.job_path(manifest));
    }

    /// Returns the saved jobs, oldest first, and deletes corrupt and partial files.
    pub(super) fn load(&self) -> Vec<LoggedJob> {
        let mut jobs = Vec::new();
        for path in self.paths_in("jobs") {
            let Ok(bytes) = fs::read(&path) else { continue };
            match tagged::decode::<LoggedJob>(&bytes, COMMAND_BYTES_MAX) {
                Ok(job) if path == self.job_path(job.0.manifest) => jobs.push(job),
                _ => remove(&path),
            }
        }
        jobs.sort_by_key(|(request, _)| request.origin.started_at);
        jobs
    }

    /// Returns the last manifest written for the VM and repository of `request`.
    pub(super) fn latest(&self, request: &DesiredBackup) -> Option<ObjectId> {
        fs::read_to_string(self.latest_path(request)).ok()?.parse().ok()
    }

    pub(super) fn set_latest(&self, request: &DesiredBackup) {
        write(&self.latest_path(request), request.manifest.to_string().as_bytes(), Fsync::No);
    }

    /// Forgets the latest manifests of all VMs except `vms`.
    pub(super) fn retain_latest(&self, vms: &BTreeSet<VmId>) {
        for path in self.paths_in("latest") {
            let vm = path.file_stem().and_then(|stem| stem.to_str()?.parse::<VmId>().ok());
            if !vm.is_some_and(|vm| vms.contains(&vm)) {
                remove(&path);
            }
        }
    }

    fn paths_in(&self, folder: &str) -> impl Iterator<Item = PathBuf> {
        fs::read_dir(self.0.join(folder)).into_iter().flatten().flatten().map(|it| it.path())
    }

    fn job_path(&self, manifest: ObjectId) -> PathBuf {
        self.0.join(format!("jobs/{manifest}"))
    }

    fn latest_path(&self, request: &DesiredBackup) -> PathBuf {
        self.0.join(format!("latest/{}.{}", request.origin.vm, request.repository))
    }
}

fn write(path: &Path, bytes: &[u8], fsync: Fsync) {
    let made = path.parent().map_or(Ok(()), files::make_dir);
    log_failure(path, made.and_then(|()| files::replace(path, bytes, fsync)));
}

fn remove(path: &Path) {
    log_failure(path, files::remove(path));
}

fn log_failure(path: &Path, result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(path = %path.display(), %error, "cannot update the record of a backup");
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::Timestamp;
    use novacron_protocol::backup::catalog::BackupOrigin;
    use uuid::Uuid;

    use super::*;

    fn request(n: u64) -> DesiredBackup {
        let origin = BackupOrigin {
            vm: VmId::from_uuid(Uuid::from_u128(n.into())),
            vm_name: "db".parse().unwrap(),
            project: "default".parse().unwrap(),
            schedule: "nightly".parse().ok(),
            started_at: Timestamp(n),
            is_volume: false,
        };
        let [manifest, repository] = [Uuid::new_v4(), Uuid::nil()].map(ObjectId::from_uuid);
        DesiredBackup {
            manifest,
            repository,
            origin,
            parent: None,
            parent_sequence: None,
            full: false,
        }
    }

    #[test]
    fn a_corrupt_job_does_not_hide_the_others() {
        let dir = tempfile::tempdir().unwrap();
        let log = JobLog(dir.path().join("backups"));
        let failed = BackupOutcome::Failed { reason: "no space".to_owned() };
        let jobs = [(request(1), None), (request(2), Some(failed)), (request(3), None)];
        jobs.iter().rev().for_each(|job| log.save(job));
        fs::write(log.job_path(jobs[2].0.manifest), b"\xff").unwrap();
        assert_eq!(log.load(), jobs[..2]);
        log.remove(jobs[0].0.manifest);
        assert_eq!(log.paths_in("jobs").count(), 1);
    }

    #[test]
    fn parents_of_departed_vms_are_forgotten() {
        let dir = tempfile::tempdir().unwrap();
        let (log, stays, leaves) = (JobLog(dir.path().to_owned()), request(1), request(2));
        log.set_latest(&stays);
        log.set_latest(&leaves);
        log.retain_latest(&[stays.origin.vm].into());
        assert_eq!([log.latest(&stays), log.latest(&leaves)], [Some(stays.manifest), None]);
    }
}
