//! Keeps the results of backups until a member has committed them.

use std::collections::VecDeque;
use std::time::Duration;

use novacron_protocol::ObjectId;
use novacron_protocol::backup::catalog::BackupReport;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_transport::Links;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::job_log::JobLog;
use crate::blocking;

/// Beyond this number, the oldest results are dropped. A scan of the repository finds them.
const REPORTS_MAX: usize = 10_000;
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The results that no member has acknowledged, oldest first.
#[derive(Debug)]
pub(super) struct ReportOutbox {
    log: JobLog,
    queue: Mutex<VecDeque<BackupReport>>,
    added: Notify,
}

impl ReportOutbox {
    pub(super) fn new(log: JobLog) -> Self {
        Self { log, queue: Mutex::default(), added: Notify::new() }
    }

    pub(super) fn push(&self, report: BackupReport) {
        let mut queue = self.queue.lock();
        queue.push_back(report);
        if queue.len() > REPORTS_MAX
            && let Some(oldest) = queue.pop_front()
        {
            self.forget(oldest.request.manifest);
        }
        self.added.notify_one();
    }

    /// Sends the results to any connected member. Never returns.
    pub(super) async fn deliver(&self, links: &Links) {
        loop {
            let next = self.queue.lock().pop_front();
            let Some(report) = next else {
                self.added.notified().await;
                continue;
            };
            let manifest = report.request.manifest;
            let request = CallRequest::RecordBackup(Box::new(report));
            while !is_answered(links, manifest, &request).await {
                sleep(RETRY_INTERVAL).await;
            }
            self.forget(manifest);
        }
    }

    fn forget(&self, manifest: ObjectId) {
        let log = self.log.clone();
        blocking::detach(move || log.remove(manifest));
    }
}

/// Tries each member until one commits the report or refuses it permanently.
async fn is_answered(links: &Links, backup: ObjectId, request: &CallRequest) -> bool {
    for (_, session) in links.sessions() {
        match session.call(TrafficClass::Command, request).await {
            Ok((CallResponse::Done, _)) => return true,
            Ok((CallResponse::Rejected(CallRejection::Rejected(reason)), _)) => {
                tracing::error!(%backup, reason, "cannot add a backup to the catalog");
                return true;
            }
            _ => {}
        }
    }
    false
}
