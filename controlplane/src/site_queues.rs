//! Plans the transfers on each site's uplink, from the reports of its hosts.
//!
//! Plans exist only in the leader's memory. A new leader has them again after a second, and learns the
//! bandwidth anew.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use novacron_controlplane_core::State;
use novacron_protocol::site::transfer::{
    QueuedTransfer, SiteQueue, TransferClass, TransferDirection, TransferOrder, TransferReport,
};
use novacron_protocol::site::{SiteSpec, utc_offset_s};
use novacron_protocol::{HostId, Millis, Timestamp};
use novacron_transport::pba::{BandwidthCaps, PendingTransfer, TransferPlan, TransferQueue};
use parking_lot::Mutex;

/// Slightly less than the interval of the reports.
const PLAN_INTERVAL: Duration = Duration::from_millis(900);
const REPORT_LIFETIME: Duration = Duration::from_secs(10);
/// Limits the cost of a plan, which grows with the square of the number of transfers.
const SITE_TRANSFERS_MAX: usize = 256;
/// The resolution of the end of a maintenance window, and the number of such steps in two days.
const WINDOW_STEP: Millis = Millis(300_000);
const WINDOW_STEPS: u64 = 576;

/// The queue of each site that has had a transfer, by name.
#[derive(Debug, Clone, Default)]
pub struct SiteQueues(Arc<Mutex<BTreeMap<String, SitePlanner>>>);

#[derive(Debug, Default)]
struct SitePlanner {
    reports: BTreeMap<HostId, (Duration, Vec<TransferReport>)>,
    /// For uploads and downloads.
    queues: [TransferQueue<(HostId, u32)>; 2],
    planned: Vec<PlannedTransfer>,
    plan_at: Duration,
}

#[derive(Debug)]
struct PlannedTransfer {
    host: HostId,
    report: TransferReport,
    due_in: Option<Duration>,
    plan: TransferPlan,
}

/// Returns the caps of a site at time `at`.
pub(crate) fn caps_of(site: &SiteSpec, at: Timestamp) -> BandwidthCaps {
    let caps = site.link_caps.as_ref().and_then(|text| text.parse::<BandwidthCaps>().ok());
    caps.unwrap_or_default().in_zone(utc_offset_s(&site.time_zone, at))
}

impl SiteQueues {
    /// Records the transfers of `host`, and returns the orders for them. `now` is monotonic.
    pub(crate) fn handle_report(
        &self,
        (now, at): (Duration, Timestamp),
        state: &State,
        host: HostId,
        reports: Vec<TransferReport>,
    ) -> Vec<TransferOrder> {
        let Some(site) = state.host(host).and_then(|it| it.site()) else { return Vec::new() };
        let mut sites = self.0.lock();
        // Forget empty sites whenever the map has doubled, which takes amortized constant time.
        if !sites.contains_key(site) && sites.len().is_power_of_two() {
            sites.retain(|site, _| state.site_hosts(site).next().is_some());
        }
        let planner = sites.entry(site.to_owned()).or_default();
        let has_ended = reports.is_empty();
        planner.reports.insert(host, (now, reports));
        if now >= planner.plan_at {
            planner.plan(now, at, state, &state.site_settings(site));
        } else if has_ended {
            planner.planned.retain(|it| it.host != host);
        }
        let own = planner.planned.iter().filter(|it| it.host == host);
        own.map(|it| TransferOrder {
            id: it.report.id,
            rate_max: it.plan.rate_max,
            is_late: it.plan.is_late,
        })
        .collect()
    }

    /// Describes the latest plan for `site`.
    pub(crate) fn describe(&self, now: Duration, state: &State, site: &str) -> SiteQueue {
        let sites = self.0.lock();
        let Some(planner) = sites.get(site) else { return SiteQueue::default() };
        let describe = |&PlannedTransfer { host, report, due_in, plan }: &PlannedTransfer| {
            let vm = report.vm.and_then(|vm| state.vm(vm)).filter(|vm| {
                vm.status.has_been_on(host)
                    || vm
                        .hosts()
                        .chain(vm.status.replicas.iter().map(|it| it.host))
                        .any(|it| it == host)
            });
            Some(QueuedTransfer {
                host: state.host(host)?.meta.name.clone(),
                class: report.class,
                direction: report.direction,
                vm: vm.map(|vm| format!("{}/{}", vm.meta.project, vm.meta.name)),
                remaining: report.remaining,
                rate: report.rate,
                due_in_ms: due_in.map(Millis::from),
                ends_in_ms: plan.ends_in.map(Millis::from),
                is_late: plan.is_late,
                is_held: plan.rate_max.is_some(),
            })
        };
        let current = planner.planned.iter().filter(|_| now < planner.plan_at + REPORT_LIFETIME);
        let mut transfers = Vec::from_iter(current.filter_map(describe));
        transfers.sort_by_key(|it| (it.ends_in_ms.is_none(), it.ends_in_ms));
        let [upload, download] = planner.queues.each_ref().map(TransferQueue::expected);
        SiteQueue { upload, download, transfers }
    }
}

impl SitePlanner {
    fn plan(&mut self, now: Duration, at: Timestamp, state: &State, site: &SiteSpec) {
        self.plan_at = now + PLAN_INTERVAL;
        self.reports.retain(|_, (since, all)| now < *since + REPORT_LIFETIME && !all.is_empty());
        self.planned.clear();
        let caps = caps_of(site, at);
        for (queue, direction) in
            self.queues.iter_mut().zip([TransferDirection::Upload, TransferDirection::Download])
        {
            let all =
                self.reports.iter().flat_map(|(host, (_, all))| all.iter().map(|it| (*host, *it)));
            let all = Vec::from_iter(
                all.filter(|(_, it)| it.direction == direction).take(SITE_TRANSFERS_MAX),
            );
            let pending = Vec::from_iter(all.iter().map(|(host, report)| PendingTransfer {
                key: (*host, report.id),
                remaining: report.remaining,
                due_in: due_in(state, site, at, report).map(Duration::from),
                rate: report.rate,
                is_exempt: report.class.blocks_guest(),
            }));
            let plans = queue.plan(now, &pending, |ahead| caps.cap_at(at + Millis::from(ahead)));
            for (((host, report), pending), plan) in all.into_iter().zip(pending).zip(plans) {
                self.planned.push(PlannedTransfer { host, report, due_in: pending.due_in, plan });
            }
        }
    }
}

fn due_in(
    state: &State,
    site: &SiteSpec,
    at: Timestamp,
    report: &TransferReport,
) -> Option<Millis> {
    match report.class {
        TransferClass::Backup => Some(state.backup_deadline(state.vm(report.vm?)?)? - at),
        // The end of the current or next window.
        TransferClass::Upgrade if !site.maintenance_windows.is_empty() => {
            let is_open = |ahead: &Millis| site.allows_maintenance(at + *ahead);
            let steps = (0..WINDOW_STEPS).map(|step| Millis(WINDOW_STEP.0 * step));
            steps.skip_while(|it| !is_open(it)).find(|it| !is_open(it))
        }
        _ => report.due_in,
    }
}
