//! Drives the store's retention, and keeps disk space free for the Raft log.

use std::time::Duration;

use novacron_protocol::ByteCount;
use novacron_protocol::wire::hello::Peer;
use novacron_tsdb::StoreError;

use super::Telemetry;

const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(2);

impl Telemetry {
    /// Writes buffered samples to disk. Call it before the member exits.
    pub async fn flush(&self) {
        if let Err(error) = self.write(|this| this.store.flush()).await {
            self.report(Peer::Member(self.own()), &error.into());
        }
    }

    pub(super) async fn run_maintenance(self) {
        loop {
            match self.blocking(Self::maintain).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => self.report(Peer::Member(self.own()), &error.into()),
            }
            tokio::time::sleep(MAINTENANCE_INTERVAL).await;
        }
    }

    /// Runs one step of maintenance, and returns whether more is due. Blocks.
    ///
    /// # Errors
    /// If the store fails, or the disk reserve cannot be restored.
    pub fn maintain(&self) -> Result<bool, StoreError> {
        let disk = rustix::fs::statvfs(&self.shared.directory)
            .map_err(|error| StoreError::Io(error.into()))?;
        let (free, reserve) =
            (disk.f_bavail.saturating_mul(disk.f_frsize), self.shared.reserve_bytes);
        self.shared.status.lock().is_disk_full = free < reserve;
        // Delete old samples before the reserve is reached, so that new ones are still accepted.
        let must_free = ByteCount((reserve + reserve / 16).saturating_sub(free));
        let now = self.shared.retention_clock.lock().advance(self.now(), self.clock.now());
        if self.store.maintain(now, must_free)? {
            return Ok(true);
        }
        self.check_writable().map(|()| false)
    }
}
