//! Export progress: the time spans that each receiver has been sent, saved and shared by members.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use bincode::{Decode, Encode};
use futures_util::future::join_all;
use novacron_atomic_file::Fsync;
use novacron_protocol::encoding::record::{self, RecordError};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::wire::telemetry::{Coverage, TelemetryRequest, TimeSpan};
use novacron_protocol::{Name, Timestamp};
use parking_lot::Mutex;

use crate::telemetry::Telemetry;
use crate::threads::run_blocking;

const FILE_NAME: &str = "export-progress";
const FORMAT_VERSION: u16 = 1;
const SAVE_INTERVAL: Duration = Duration::from_secs(5);
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Encode, Decode)]
struct ReceiverProgress {
    /// When the first member started with this receiver. Older rows are not exported.
    added_at: Timestamp,
    sent: BTreeMap<Peer, Coverage>,
}

/// Progress of all configured receivers. Merging is a union, so its order does not matter.
#[derive(Debug)]
pub(super) struct ExportLedger {
    /// Locked while the file is written.
    path: Mutex<PathBuf>,
    receivers: Mutex<BTreeMap<Name, ReceiverProgress>>,
}

impl ExportLedger {
    /// Loads the progress of `names`. An unreadable file is ignored: other members have copies.
    pub(super) fn open(dir: &Path, names: impl IntoIterator<Item = Name>, now: Timestamp) -> Self {
        let path = dir.join(FILE_NAME);
        let new = |name| (name, ReceiverProgress { added_at: now, sent: BTreeMap::new() });
        let receivers = Mutex::new(names.into_iter().map(new).collect());
        let ledger = Self { path: Mutex::new(path.clone()), receivers };
        let loaded = fs::read(&path).and_then(|it| ledger.merge(&it).map_err(io::Error::other));
        if let Err(error) = loaded
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(path = %path.display(), %error, "cannot load the export progress");
        }
        ledger
    }

    /// Returns when a configured receiver was added, and what it has been sent of `source`.
    pub(super) fn progress(&self, receiver: &Name, source: Peer) -> (Timestamp, Coverage) {
        let receivers = self.receivers.lock();
        let progress = &receivers[receiver];
        (progress.added_at, progress.sent.get(&source).cloned().unwrap_or_default())
    }

    pub(super) fn mark_sent(&self, receiver: &Name, source: Peer, span: TimeSpan) {
        if let Some(progress) = self.receivers.lock().get_mut(receiver) {
            progress.sent.entry(source).or_default().insert(span);
        }
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        record::encode(FORMAT_VERSION, &*self.receivers.lock()).expect("progress is encodable")
    }

    /// Adds an encoded ledger, except for receivers that this member does not have.
    pub(super) fn merge(&self, bytes: &[u8]) -> Result<(), RecordError> {
        let theirs: BTreeMap<Name, ReceiverProgress> = record::decode(FORMAT_VERSION, bytes)?;
        for (name, own) in &mut *self.receivers.lock() {
            let Some(other) = theirs.get(name) else { continue };
            own.added_at = own.added_at.min(other.added_at);
            for (source, sent) in &other.sent {
                own.sent.entry(*source).or_default().union(sent);
            }
        }
        Ok(())
    }

    pub(super) async fn save(self: &Arc<Self>) {
        let ledger = Arc::clone(self);
        let write = move || {
            let path = ledger.path.lock();
            novacron_atomic_file::replace(&path, &ledger.encode(), Fsync::Yes)
        };
        if let Err(error) = run_blocking(write).await {
            tracing::warn!(%error, "cannot save the export progress");
        }
    }

    /// Exchanges progress with every reachable member.
    pub(super) async fn exchange(&self, telemetry: &Telemetry) {
        let own = telemetry.own();
        let mut members = telemetry.readers();
        members.retain(|member| *member != own);
        let calls = members.into_iter().map(|member| async move {
            let call = telemetry.call(member, TelemetryRequest::Exported(self.encode()));
            let response = tokio::time::timeout(EXCHANGE_TIMEOUT, call).await;
            let Ok(Ok(bytes)) = response else {
                tracing::debug!(%member, "cannot fetch a member's export progress");
                return;
            };
            if let Err(error) = self.merge(&bytes) {
                tracing::warn!(%member, %error, "cannot read a member's export progress");
            }
        });
        join_all(calls).await;
    }

    /// Saves and exchanges the progress periodically, and forgets removed hosts and members.
    pub(super) async fn run(self: Arc<Self>, telemetry: Telemetry) {
        loop {
            self.save().await;
            self.exchange(&telemetry).await;
            tokio::time::sleep(SAVE_INTERVAL).await;
            let state = telemetry.cluster.state();
            for progress in self.receivers.lock().values_mut() {
                for source in state.revoked() {
                    progress.sent.remove(source);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use novacron_protocol::MemberId;

    use super::*;

    const SOURCE: Peer = Peer::Member(MemberId(1));

    fn span(after: u64, through: u64) -> TimeSpan {
        TimeSpan { after: Timestamp(after), through: Timestamp(through) }
    }

    #[tokio::test]
    async fn progress_survives_a_restart_and_a_damaged_file() {
        let (dir, name) = (tempfile::tempdir().unwrap(), "main".parse::<Name>().unwrap());
        let open = |now| Arc::new(ExportLedger::open(dir.path(), [name.clone()], Timestamp(now)));
        let first = open(10);
        first.mark_sent(&name, SOURCE, span(10, 20));
        first.save().await;
        assert_eq!(open(50).progress(&name, SOURCE), first.progress(&name, SOURCE));

        fs::write(dir.path().join(FILE_NAME), "damaged").unwrap();
        let second = open(50);
        assert_eq!(second.progress(&name, SOURCE), (Timestamp(50), Coverage::default()));
        second.mark_sent(&name, SOURCE, span(50, 60));
        second.merge(&first.encode()).unwrap();
        let (added_at, sent) = second.progress(&name, SOURCE);
        assert_eq!(added_at, Timestamp(10));
        assert_eq!(sent.spans(), [span(10, 20), span(50, 60)]);
    }
}
