//! Runs the schedules of this host's VMs, with or without a connection to the control plane.

mod action;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use novacron_agent_core::schedule::{HostJobs, JobId};
use novacron_atomic_file::Fsync;
use novacron_daemon::Clock;
use novacron_daemon::attempt::AttemptTask;
use novacron_protocol::encoding::record;
use novacron_protocol::schedule::{AttemptStatus, CronTimes, DesiredSchedule, RunReport};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::desired::DesiredVersion;
use novacron_protocol::{ObjectId, Timestamp, VmId};
use novacron_transport::Links;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

pub(super) use self::action::VmActions;
use crate::{blocking, files};

const FILE: &str = "schedules";
const FILE_VERSION: u16 = 1;
const STEP_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The background task that steps this host's jobs, stores their state and reports their runs.
pub(super) struct ScheduleRunner {
    actions: VmActions,
    links: Arc<Links>,
    clock: Clock,
    path: PathBuf,
    /// Always equal to the content of the file, as far as runs are concerned.
    jobs: HostJobs,
    synced: DesiredVersion,
    schedules: BTreeMap<ObjectId, (DesiredSchedule, CronTimes)>,
    attempts: BTreeMap<JobId, AttemptTask>,
    /// The VMs whose runs a member would ignore, because it does not know of their takeover.
    withheld: BTreeSet<VmId>,
}

impl ScheduleRunner {
    pub(super) fn open(dir: &Path, actions: VmActions, links: Arc<Links>, clock: Clock) -> Self {
        let path = dir.join(FILE);
        let jobs = load(&path, clock.timestamp());
        let (synced, schedules, attempts, withheld) = Default::default();
        Self { actions, links, clock, path, jobs, synced, schedules, attempts, withheld }
    }

    /// Runs until the event loop ends.
    pub(super) async fn run(mut self) {
        let mut reporting: JoinSet<Vec<RunReport>> = JoinSet::new();
        while let Some(owned) = self.refresh().await {
            let reported = reporting.try_join_next().and_then(Result::ok).unwrap_or_default();
            if let Err(error) = self.step(&owned, &reported).await {
                tracing::error!(%error, "cannot save the state of schedules; no run can start");
                sleep(SAVE_RETRY_DELAY).await;
            }
            let mut reports = self.jobs.reports();
            reports.retain(|it| it.run.key.vm.is_none_or(|vm| !self.withheld.contains(&vm)));
            if reporting.is_empty() && !reports.is_empty() {
                reporting.spawn(report(Arc::clone(&self.links), reports));
            }
            sleep(STEP_INTERVAL).await;
        }
    }

    /// Reads the journaled schedules, and returns the VMs for which runs may start.
    async fn refresh(&mut self) -> Option<BTreeSet<VmId>> {
        let known = self.synced;
        let read = self.actions.with_reconciler(move |core| {
            let set = core.desired();
            let vms = set.schedules.iter().flat_map(|schedule| schedule.vms.keys().copied());
            let owned = BTreeSet::from_iter(vms.filter(|vm| core.may_run_schedules(*vm)));
            let changed = (set.version() != known).then(|| (set.version(), set.schedules.clone()));
            (owned, BTreeSet::from_iter(core.unconfirmed_takeovers()), changed)
        });
        let (owned, withheld, changed) = read.await.ok()?;
        self.withheld = withheld;
        if let Some((synced, schedules)) = changed {
            let parsed = schedules.into_iter().filter_map(|it| match it.settings.times() {
                Ok(times) => Some((it.id, (it, times))),
                Err(error) => {
                    tracing::error!(schedule = %it.name, %error, "invalid {}", error.setting());
                    None
                }
            });
            (self.synced, self.schedules) = (synced, parsed.collect());
        }
        Some(owned)
    }

    async fn step(&mut self, owned: &BTreeSet<VmId>, reported: &[RunReport]) -> io::Result<()> {
        let mut jobs = self.jobs.clone();
        jobs.handle_reported(reported);
        let changes = jobs.step(
            self.clock.timestamp(),
            &self.schedules,
            |vm| owned.contains(&vm),
            |id| self.attempts.get(&id).map_or(AttemptStatus::Absent, AttemptTask::status),
        );
        if changes.has_changed || !reported.is_empty() {
            let bytes = record::encode(FILE_VERSION, &jobs).map_err(io::Error::other)?;
            let path = self.path.clone();
            blocking::run(move || novacron_atomic_file::replace(&path, &bytes, Fsync::Yes)).await?;
        }
        self.attempts.retain(|&(schedule, vm), _| {
            let is_running = jobs.is_running((schedule, vm));
            if !is_running {
                tracing::info!(%schedule, %vm, "scheduled run finished");
            }
            is_running
        });
        self.jobs = jobs;
        for ((id, vm), _) in changes.starts {
            let schedule = self.schedules[&id].0.clone();
            tracing::info!(schedule = %id, name = %schedule.name, %vm, "scheduled run started");
            let attempt = self.actions.clone().perform(schedule, vm, self.clock.timestamp());
            self.attempts.insert((id, vm), AttemptTask::spawn(attempt));
        }
        Ok(())
    }
}

fn load(path: &Path, now: Timestamp) -> HostJobs {
    let jobs = files::optional(fs::read(path)).and_then(|bytes| match bytes {
        Some(bytes) => record::decode(FILE_VERSION, &bytes).map_err(io::Error::other),
        None => Ok(HostJobs::default()),
    });
    jobs.unwrap_or_else(|error| {
        tracing::error!(%error, "cannot read the state of schedules; unreported runs are lost");
        HostJobs::after_loss(now)
    })
}

/// Sends `reports` to any member, and returns those that it has stored.
async fn report(links: Arc<Links>, reports: Vec<RunReport>) -> Vec<RunReport> {
    let request = CallRequest::ScheduleRuns(reports.clone());
    for (_, session) in links.sessions() {
        let response = timeout(REPORT_TIMEOUT, session.call(TrafficClass::Command, &request)).await;
        if matches!(response, Ok(Ok((CallResponse::Done, _)))) {
            return reports;
        }
    }
    Vec::new()
}
