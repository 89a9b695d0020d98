//! Export of stored samples by Prometheus remote write and OTLP, and the member's own metrics.
//!
//! The store is the durable queue. A ledger records which time spans each receiver has been sent,
//! and members exchange their ledgers so that one can continue where another stopped. Delivery is
//! at least once: a crash repeats the rows sent since the ledger was last saved.

mod endpoint;
mod ledger;
mod member;
mod order;
mod otlp;
mod remote_write;
mod requests;
mod sender;
mod series;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use novacron_protocol::ClusterId;
use novacron_protocol::wire::call::CallRejection;

pub use self::endpoint::ExportError;
use self::ledger::ExportLedger;
use self::member::MemberSampler;
pub(crate) use self::member::error_counts;
pub use self::remote_write::encode_remote_write;
pub use self::requests::RequestCounts;
pub use self::sender::ReceiverStats;
use self::sender::{ExportFormat, ExportSender};
pub(crate) use self::series::{ExportedSeries, exported_series};
use super::Telemetry;
use crate::config::EndpointConfig;
use crate::threads::run_blocking;

const RECEIVERS_MAX: usize = 16;

/// Handle to the tasks that send samples to the configured receivers.
#[derive(Debug, Clone)]
pub struct Exporter {
    dir: PathBuf,
    ledger: Arc<ExportLedger>,
    receivers: Vec<Arc<ReceiverStats>>,
}

impl Exporter {
    /// Spawns one task per receiver on the current runtime, and keeps their progress in `dir`.
    /// A new receiver is sent the samples from now on.
    ///
    /// # Errors
    /// If an endpoint is invalid, two share a name, or there are more than 16. No task is started.
    pub fn start(
        telemetry: Telemetry,
        remote_write: &[EndpointConfig],
        otlp: &[EndpointConfig],
        dir: &Path,
    ) -> Result<Self, ExportError> {
        let mut names = BTreeSet::new();
        for endpoint in remote_write.iter().chain(otlp) {
            if !names.insert(endpoint.name.clone()) {
                return Err(ExportError::DuplicateName(endpoint.name.clone()));
            }
        }
        if names.len() > RECEIVERS_MAX {
            return Err(ExportError::TooManyReceivers(RECEIVERS_MAX));
        }
        let ledger = Arc::new(ExportLedger::open(dir, names, telemetry.clock.timestamp()));
        let remote_write = remote_write.iter().map(|it| (it, ExportFormat::RemoteWrite));
        let mut senders = Vec::new();
        for (endpoint, format) in remote_write.chain(otlp.iter().map(|it| (it, ExportFormat::Otlp)))
        {
            senders.push(ExportSender {
                http: endpoint.client()?,
                endpoint: endpoint.clone(),
                format,
                telemetry: telemetry.clone(),
                ledger: Arc::clone(&ledger),
                stats: Arc::new(ReceiverStats::new(endpoint.name.clone())),
            });
        }
        let receivers = senders.iter().map(|sender| Arc::clone(&sender.stats)).collect();
        if !senders.is_empty() {
            tokio::spawn(Arc::clone(&ledger).run(telemetry));
        }
        for sender in senders {
            tokio::spawn(Arc::new(sender).run());
        }
        Ok(Self { dir: dir.to_owned(), ledger, receivers })
    }

    /// Merges another member's export progress, and returns this member's.
    ///
    /// # Errors
    /// If the request is malformed.
    pub async fn serve(&self, request: Vec<u8>) -> Result<Vec<u8>, CallRejection> {
        let ledger = Arc::clone(&self.ledger);
        run_blocking(move || ledger.merge(&request).map(|()| ledger.encode())).await.map_err(
            |error| CallRejection::Rejected(format!("cannot read export progress: {error}")),
        )
    }

    /// Saves the export progress, so that a restart does not repeat samples.
    pub async fn save(&self) {
        if !self.receivers.is_empty() {
            self.ledger.save().await;
        }
    }

    /// Spawns the task that stores this member's own series. `reaches_cluster` tells whether the
    /// member's link to a peer cluster works.
    pub fn sample_member(
        &self,
        telemetry: Telemetry,
        requests: Arc<RequestCounts>,
        reaches_cluster: impl Fn(ClusterId) -> bool + Send + Sync + 'static,
    ) {
        let (receivers, data_dir) = (self.receivers.clone(), self.dir.clone());
        let reaches_cluster = Arc::new(reaches_cluster);
        let sampler = MemberSampler { telemetry, receivers, requests, data_dir, reaches_cluster };
        tokio::spawn(sampler.run());
    }

    /// Returns the free space in the member's data directory, if it can be read.
    pub(crate) fn disk_avail_bytes(&self) -> Option<u64> {
        member::avail_bytes(&self.dir)
    }

    /// Returns the statistics of each configured receiver.
    pub fn receivers(&self) -> &[Arc<ReceiverStats>] {
        &self.receivers
    }
}
