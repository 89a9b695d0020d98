//! Reads the usage of this host's VMs with one hypervisor call.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use novacron_agent_core::telemetry::{Readings, VmCounters};
use novacron_daemon::Clock;
use novacron_protocol::VmId;
use novacron_protocol::migration::MigrationRole;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::reader::ReadSlot;
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{EventSink, Hypervisor, HypervisorError, HypervisorEvent};

/// The VMs assigned to this host. Other domains are neither reported nor changed.
pub(crate) type AssignedVms = BTreeMap<VmId, MigrationRole>;

pub(super) struct VmReader {
    /// Separate workers, so that a reading never queues behind VM tasks.
    workers: HypervisorWorkers,
    events: EventSink,
    clock: Clock,
    slot: ReadSlot<BTreeMap<VmId, VmCounters>>,
    /// Interval at which guests report their memory use.
    memory_period_s: u16,
    /// The VMs and runs for which memory reports have been requested.
    requested: Arc<Mutex<BTreeSet<(VmId, u64)>>>,
    requesting: Option<JoinHandle<()>>,
}

impl VmReader {
    pub(super) fn new(
        hypervisor: &Arc<dyn Hypervisor>,
        events: EventSink,
        interval: Duration,
        clock: Clock,
    ) -> Self {
        Self {
            workers: HypervisorWorkers::new(hypervisor),
            events,
            clock,
            slot: ReadSlot::new("hypervisor"),
            memory_period_s: interval.as_secs().clamp(2, 60) as u16,
            requested: Arc::default(),
            requesting: None,
        }
    }

    /// Returns the readings of each active VM, or none if the hypervisor fails or is late.
    pub(super) async fn read(
        &mut self,
        assigned: Option<AssignedVms>,
        deadline: Instant,
    ) -> Vec<Readings> {
        let Some(assigned) = assigned else { return Vec::new() };
        let call = read_counters(self.workers.clone(), Arc::clone(&self.events));
        let Some(mut vms) = self.slot.run(deadline, call).await else { return Vec::new() };
        // A migrating VM has a domain on two hosts. Only the one that runs the guest reports it.
        vms.retain(|vm, usage| {
            assigned.get(vm).is_some_and(|role| role.is_resident() || !usage.is_paused)
        });
        // A migration or snapshot holds the domain, and would block the request.
        let ready =
            vms.iter().filter(|(vm, usage)| assigned[*vm].is_resident() && !usage.is_paused);
        self.request_memory_reports(&ready.map(|(vm, usage)| (*vm, usage.run)).collect());
        let (now, period) =
            (self.clock.system_time(), Duration::from_secs(self.memory_period_s.into()));
        vms.iter().map(|(vm, usage)| Readings::of_vm(*vm, usage, now, period)).collect()
    }

    /// Enables memory reports in the background for those of `runs` that are new. Unlike a setting
    /// in the domain XML, this also covers guests that were adopted while running.
    fn request_memory_reports(&mut self, runs: &BTreeSet<(VmId, u64)>) {
        self.requested.lock().retain(|run| runs.contains(run));
        let due: Vec<(VmId, u64)> = runs.difference(&self.requested.lock()).copied().collect();
        if due.is_empty() || self.requesting.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let (workers, requested) = (self.workers.clone(), Arc::clone(&self.requested));
        let period_s = self.memory_period_s;
        self.requesting = Some(tokio::spawn(async move {
            for (vm, run) in due {
                let result = workers
                    .call(move |it| {
                        it.guest().map_or(Ok(()), |guest| guest.enable_memory_reports(vm, period_s))
                    })
                    .await;
                if let Err(error) = &result {
                    tracing::debug!(%vm, %error, "cannot enable guest memory reports");
                }
                // A domain without a balloon device would refuse every retry.
                if matches!(result, Ok(()) | Err(HypervisorError::Refused(_))) {
                    requested.lock().insert((vm, run));
                }
            }
        }));
    }
}

async fn read_counters(
    workers: HypervisorWorkers,
    events: EventSink,
) -> Option<BTreeMap<VmId, VmCounters>> {
    let result = workers.call(|hypervisor| hypervisor.counters()).await;
    if let Err(error) = &result {
        tracing::warn!(%error, "cannot read VM metrics");
        if matches!(error, HypervisorError::Unreachable(_) | HypervisorError::TimedOut) {
            events(HypervisorEvent::Lost);
        }
    }
    result.ok()
}

#[cfg(test)]
mod tests {
    use novacron_protocol::HostId;
    use novacron_protocol::wire::telemetry::catalog;
    use uuid::Uuid;

    use super::super::reader::last_row;
    use super::*;
    use crate::hypervisor::{DomainSpec, Simulated};
    use crate::testing::vm_id;

    #[tokio::test]
    async fn only_the_host_that_runs_an_assigned_vm_reports_it() {
        let (dir, vm) = (tempfile::tempdir().unwrap(), vm_id(1));
        let events: EventSink = Arc::new(|_| {});
        let simulated = Simulated::open("sim://", dir.path(), Arc::clone(&events)).unwrap();
        let hypervisor: Arc<dyn Hypervisor> = Arc::new(simulated);
        let mut reader =
            VmReader::new(&hypervisor, events, Duration::from_secs(60), Clock::start());
        let mut series = async |role: Option<MigrationRole>| {
            let assigned = role.into_iter().map(|role| (vm, role)).collect();
            let deadline = Instant::now() + Duration::from_secs(600);
            last_row(reader.read(Some(assigned), deadline).await).len()
        };
        let all = catalog::ALL.iter().filter(|it| it.name.starts_with("novacron_vm_")).count();
        let incoming =
            MigrationRole::Destination { attempt: 1, from: HostId::from_uuid(Uuid::nil()) };

        hypervisor.define(&DomainSpec::probe(vm)).unwrap();
        assert_eq!(series(Some(MigrationRole::Resident)).await, 0, "the VM is off");
        hypervisor.start(vm).unwrap();
        assert_eq!(series(None).await, 0, "the domain is unmanaged");
        assert_eq!(series(Some(incoming.clone())).await, all, "the VM was handed over");
        hypervisor.pause(vm).unwrap();
        assert_eq!(series(Some(incoming)).await, 0, "the VM is still arriving");
        assert_eq!(series(Some(MigrationRole::Resident)).await, all);
    }
}
