//! Runs the real forecaster, rebalancer and state machine on a scenario, with scripted agents.

use anyhow::{Context, Result, bail};
use novacron_controlplane_core::command::{HostCommand, RebalanceCommand};
use novacron_controlplane_core::controllers::rebalance::{advance, propose};
use novacron_controlplane_core::forecast::{Forecaster, HostSample, STEP_DEFAULT, UsageSample};
use novacron_controlplane_core::scheduler::rebalance::PlanInputs;
use novacron_protocol::migration::MigrationOutcome;
use novacron_protocol::scheduling::rebalance::{RebalanceMode, RebalancerSettings};
use novacron_protocol::vm::{VmSpec, VmState};
use novacron_protocol::wire::desired::ObservedVm;
use novacron_protocol::{Bitrate, ByteCount, HostId, VcpuCount, VmId};

use super::scenario::Scenario;
use crate::scheduler::cluster::{Cluster, image, inventory};

/// High enough that only memory limits a host, as it does for the other balancers.
const CPU_OVERCOMMIT: u32 = 64;

pub(super) struct ReplayedCluster {
    cluster: Cluster,
    forecaster: Forecaster,
    hosts: Vec<HostId>,
    vms: Vec<VmId>,
}

impl ReplayedCluster {
    pub(super) fn new(scenario: &Scenario<'_>, mut settings: RebalancerSettings) -> Result<Self> {
        let (mut cluster, mut hosts, mut vms) = (Cluster::new()?, Vec::new(), Vec::new());
        let memory = ByteCount::mib(scenario.memory_mib.into());
        for number in 0..scenario.hosts {
            hosts.push(cluster.add_host(inventory(
                number,
                scenario.cores * CPU_OVERCOMMIT,
                memory,
            )?)?);
        }
        for (vm, host) in scenario.vms.iter().zip(&scenario.placement) {
            let memory = ByteCount::mib(vm.memory_mib.into());
            let spec = VmSpec::new(VcpuCount(vm.cpus), memory, image(0));
            let id = cluster.create(&format!("vm{}x", vms.len()), spec)?;
            cluster.place(id, hosts[*host])?;
            vms.push(id);
        }
        (settings.mode, settings.bandwidth) = (RebalanceMode::Automatic, Bitrate::gbit(10));
        cluster.apply(RebalanceCommand::Configure(settings))?;
        Ok(Self { cluster, forecaster: Forecaster::new(STEP_DEFAULT), hosts, vms })
    }

    /// Advances the time by one step, and feeds the loads of `step` to the forecaster.
    pub(super) fn observe(&mut self, scenario: &Scenario<'_>, step: usize) -> Result<()> {
        let (at, cpus) = (self.cluster.now + STEP_DEFAULT, scenario.cores);
        self.cluster.now = at;
        for (id, vm) in self.vms.iter().zip(scenario.vms) {
            let sample = UsageSample { at, cpu_milli: vm.cpu_milli[step], memory_mib: None };
            self.forecaster.observe(self.cluster.vm(*id)?, sample);
        }
        for (id, load) in self.hosts.iter().zip(scenario.cpu_loads(step)) {
            let cpu_milli = (load.min(1.0) * f64::from(cpus * 1_000)) as u32;
            self.forecaster.observe_host(*id, HostSample { at, cpus, cpu_milli });
        }
        Ok(())
    }

    /// Runs one plan to its end, and records the new hosts in `scenario`.
    pub(super) fn rebalance(&mut self, scenario: &mut Scenario<'_>) -> Result<()> {
        let at = self.cluster.now;
        let forecasts = &self.forecaster.forecasts(at);
        let inputs = PlanInputs { at, forecasts, bandwidth: &|_| None };
        let Some(start) = propose(&self.cluster.state, &inputs) else { return Ok(()) };
        self.cluster.apply(start)?;
        while let Some(command) = advance(&self.cluster.state, at) {
            self.cluster.apply(command)?;
            for (number, host) in scenario.placement.iter_mut().enumerate() {
                if let Some(to) = self.complete_migration(self.vms[number])? {
                    *host = self.hosts.iter().position(|it| *it == to).context("unknown host")?;
                }
            }
        }
        match &self.cluster.state.rebalancer().stopped_because {
            Some(reason) => bail!("a plan stopped: {reason}"),
            None => Ok(()),
        }
    }

    /// If VM `id` is migrating, sends the reports of both agents and returns the destination.
    fn complete_migration(&mut self, id: VmId) -> Result<Option<HostId>> {
        let status = &self.cluster.vm(id)?.status;
        let (Some(from), Some(migration)) = (status.host, &status.migration) else {
            return Ok(None);
        };
        let (to, attempt) = (migration.peer, migration.attempt);
        for (host, state, migration_outcome) in [
            (from, VmState::Running, Some(MigrationOutcome::Completed { attempt })),
            (to, VmState::Running, None),
            (from, VmState::Absent, None),
        ] {
            let generation = self.cluster.vm(id)?.desired_on(host).revision;
            let vms =
                vec![ObservedVm { migration_outcome, ..ObservedVm::new(id, generation, state) }];
            self.cluster.apply(HostCommand::Observe { host, generation, vms })?;
        }
        Ok(Some(to))
    }
}
