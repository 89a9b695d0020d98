//! Writes control-plane backups to a repository.
//!
//! The backup file is stored as the only disk of a backup, so it is verified, synced, locked and
//! pruned like a VM's. It is first encrypted with age, because hosts know the repository's key and
//! must not learn the CA's.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use bytes::Bytes;
use novacron_archive::{BackupKey, BackupWriter, ImageInclusion};
use novacron_controlplane_core::command::{ClusterCommand, TaskSummary};
use novacron_protocol::ByteCount;
use novacron_protocol::backup::maintenance::CONTROL_PLANE;
use novacron_repository::access::{OpenError, open};
use novacron_repository::{BackupRequest, FileSource, Progress};
use tokio::sync::mpsc;

use super::worker::{MaintenanceError, RepositoryWorker, Result};
use crate::threads::run_blocking;

/// Free space that the temporary file leaves for the WAL.
const RESERVE: ByteCount = ByteCount::mib(256);

impl RepositoryWorker<'_> {
    pub(super) async fn back_up_control_plane(&self, images: bool) -> Result<TaskSummary> {
        let (context, access) = (self.context, self.access.clone());
        let key = self.repository.spec.settings.control_plane_key.clone();
        let key = key.ok_or_else(|| MaintenanceError::Missing("the control-plane key".into()))?;
        let repository = run_blocking(move || open(&access, None)).await?;
        // The event comes first, so that the backup contains it.
        context.propose(ClusterCommand::RecordBackup).await?;
        let cluster = context.state().cluster().map_or(0, |it| it.id.as_uuid().as_u128() as u32);
        let created_ms = context.source.clock.timestamp().0;
        let id = format!("{CONTROL_PLANE}-{cluster:08x}-{created_ms}");
        let images = if images { ImageInclusion::Included } else { ImageInclusion::LeftOut };
        let (chunks, dir) = (context.source.begin(images).await?, context.scratch_dir.clone());
        run_blocking(move || {
            let file =
                FileSource::new(encrypt(chunks, &BackupKey::from_file_content(&key)?, &dir)?)?;
            let request = BackupRequest {
                id: &id,
                group: CONTROL_PLANE,
                created_ms,
                parent: None,
                verify: false,
                metadata: &[],
                disks: &[(CONTROL_PLANE, &file)],
                attachments: &[],
            };
            let written = repository.backup(&request, &Progress::default());
            let size = ByteCount(written.map_err(OpenError::from)?.stored_bytes);
            Ok(format!("backup {id} written, {size}").into())
        })
        .await
    }
}

/// Writes the backup to a file in `dir` that has no name, and so vanishes even after a crash.
fn encrypt(
    mut chunks: mpsc::Receiver<io::Result<Bytes>>,
    key: &BackupKey,
    dir: &Path,
) -> io::Result<File> {
    let mut writer = BackupWriter::new(tempfile::tempfile_in(dir)?, key)?;
    while let Some(chunk) = chunks.blocking_recv().transpose()? {
        if chunk.is_empty() {
            return writer.finish();
        }
        let space = rustix::fs::statvfs(dir)?;
        if space.f_bavail.saturating_mul(space.f_frsize) < RESERVE.0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        writer.write_all(&chunk)?;
    }
    Err(io::Error::other("the backup stream ended early"))
}
