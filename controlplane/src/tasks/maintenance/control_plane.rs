//! Writes control-plane backups to a repository.
//!
//! The backup file is stored as the only disk of a backup, so it is verified, synced, locked and
//! pruned like a VM's. It is first encrypted with age, because a host that maintains the repository must
//! not learn the CA's key.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::Path;

use bytes::Bytes;
use novacron_archive::{BackupKey, BackupWriter, ImageInclusion};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{ClusterCommand, TaskSummary};
use novacron_protocol::backup::keys::{KeyScope, SiteScope};
use novacron_protocol::backup::maintenance::{CONTROL_PLANE, MaintenanceStep};
use novacron_protocol::{ByteCount, Digest};
use novacron_repository::access::{OpenError, StoreClient, open};
use novacron_repository::{BackupRequest, FileSource, Progress};
use tokio::sync::mpsc;

use super::worker::{MaintenanceError, RepositoryWorker, Result};
use crate::threads::run_blocking;

/// Free space that the temporary file leaves for the WAL.
const RESERVE: ByteCount = ByteCount::mib(256);

impl RepositoryWorker<'_> {
    /// Stores the repository's key in the repository, encrypted to the recovery key if there is one.
    pub(super) async fn save_key(&self) -> Result<()> {
        let public_key = self.context.state().recovery_key().map(str::to_owned);
        let Some((public_key, key)) = public_key.zip(self.access.secrets.key.as_ref()) else {
            return Ok(());
        };
        let wrapped = BackupKey::from_file_content(&public_key)?.wrap(key)?;
        let recipient = Digest::of(public_key.as_bytes());
        self.run(MaintenanceStep::SaveKey { recipient, wrapped }).await.map(drop)
    }

    pub(super) async fn back_up_control_plane(&self, images: bool) -> Result<TaskSummary> {
        let (context, access) = (self.context, self.access.in_scope(KeyScope::ControlPlane));
        let key = context.state().control_plane_keys(&self.repository).join("\n");
        if key.is_empty() {
            return Err(MaintenanceError::Missing("the control-plane key".into()));
        }
        // Writing the key again renews its Object Lock.
        self.save_key().await?;
        let repository = run_blocking(move || open(&access, &StoreClient::default())).await?;
        // The event comes first, so that the backup contains it.
        context.propose(ClusterCommand::RecordBackup).await?;
        let cluster = context.state().cluster().map_or(0, |it| SiteScope::cluster_tag(it.id));
        let created_ms = context.source.clock.timestamp().0;
        let id = format!("{CONTROL_PLANE}-{cluster:08x}-{created_ms}");
        let images = if images { ImageInclusion::Included } else { ImageInclusion::LeftOut };
        let (chunks, dir) = (
            context.source.begin(images, State::kernel_images).await?,
            context.scratch_dir.clone(),
        );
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
