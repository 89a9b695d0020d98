//! Keeps the results of backups until a member has committed them.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use novacron_protocol::backup::catalog::BackupReport;
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::{ObjectId, VmId};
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
    withheld: Mutex<BTreeSet<VmId>>,
    added: Notify,
}

impl ReportOutbox {
    pub(super) fn new(log: JobLog) -> Self {
        Self { log, queue: Mutex::default(), withheld: Mutex::default(), added: Notify::new() }
    }

    /// Sets the VMs whose results must wait. A member refuses a result for good if it does not know
    /// that the VM has been on this host.
    pub(super) fn withhold(&self, vms: BTreeSet<VmId>) {
        let mut withheld = self.withheld.lock();
        if *withheld != vms {
            *withheld = vms;
            self.added.notify_one();
        }
    }

    /// Takes the oldest result that is not withheld.
    fn pop(&self) -> Option<BackupReport> {
        let (mut queue, withheld) = (self.queue.lock(), self.withheld.lock());
        let at = queue.iter().position(|it| !withheld.contains(&it.request.origin.vm))?;
        queue.remove(at)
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
            let Some(report) = self.pop() else {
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

#[cfg(test)]
mod tests {
    use novacron_protocol::Timestamp;
    use novacron_protocol::backup::catalog::{BackupOrigin, BackupOutcome, DesiredBackup};
    use uuid::Uuid;

    use super::*;
    use crate::testing::vm_id;

    fn report(vm: VmId) -> BackupReport {
        let origin = BackupOrigin {
            vm,
            vm_name: "db".parse().unwrap(),
            project: "default".parse().unwrap(),
            schedule: "nightly".parse().ok(),
            started_at: Timestamp(0),
            is_volume: false,
        };
        let [manifest, repository] = [Uuid::new_v4(), Uuid::nil()].map(ObjectId::from_uuid);
        let request = DesiredBackup {
            manifest,
            repository,
            origin,
            parent: None,
            parent_sequence: None,
            full: false,
        };
        BackupReport { request, outcome: BackupOutcome::Failed { reason: "no space".to_owned() } }
    }

    #[test]
    fn results_wait_until_the_control_plane_knows_of_a_takeover() {
        let outbox = ReportOutbox::new(JobLog("unused".into()));
        let next = || outbox.pop().map(|it| it.request.origin.vm);
        outbox.withhold([vm_id(1)].into());
        outbox.push(report(vm_id(1)));
        outbox.push(report(vm_id(2)));
        assert_eq!([next(), next()], [Some(vm_id(2)), None]);
        outbox.withhold(BTreeSet::new());
        assert_eq!([next(), next()], [Some(vm_id(1)), None]);
    }
}
