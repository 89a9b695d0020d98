//! Simulates host failures and new VMs, by running the scheduler and applying its commands to a
//! copy of the state.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::capacity::{
    AdditionImpact, AffectedVm, CAPACITY_ROWS_MAX, FailureImpact, HostAddition, WhatIfAddition,
};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::project::unless_default;
use novacron_protocol::scheduling::cost::Money;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, Name, OperationId, VmId};
use uuid::Uuid;

use crate::command::{Command, Envelope, HostCommand, NewVm, StartPolicy, VmCommand};
use crate::constraints;
use crate::outcome::{ApplyResult, Rejection, RejectionCode};
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::scheduler::{HostIndex, failover};
use crate::state::State;

/// Limit on the number of affected HA VMs multiplied by the number of hosts.
const FAILURE_CHECKS_MAX: usize = 20_000_000;

/// A copy of the cluster state. Each step sees the effects of the earlier ones.
#[derive(Debug)]
pub struct WhatIf {
    state: State,
    project: Name,
}

impl WhatIf {
    /// Starts a simulation that adds VMs to `project`.
    pub fn new(state: &State, project: Name) -> Self {
        Self { state: state.clone(), project }
    }

    /// Fails all `hosts` at once and reports what happens to their VMs.
    ///
    /// # Errors
    /// If a host does not exist, or the failure is too large to simulate.
    pub fn fail(&mut self, hosts: &BTreeSet<HostId>) -> Result<FailureImpact, Rejection> {
        let before = self.state.clone();
        let mut vms: Vec<(&Vm, &Host)> = Vec::new();
        for id in hosts {
            let host = before.resources.hosts.require(*id)?;
            let is_up = |vm: &&Vm| {
                vm.status.host == Some(*id)
                    && matches!(vm.status.target, TargetState::Running | TargetState::Paused)
            };
            vms.extend(before.vms_on(*id).filter(is_up).map(|vm| (vm, host)));
        }
        let with_ha = vms.iter().filter(|(vm, _)| vm.spec.ha.fails_over()).count();
        let limit = FAILURE_CHECKS_MAX / before.resources.hosts.len().max(1);
        if with_ha > limit {
            return Err(conflict!(
                "cannot simulate the failover of {with_ha} VMs: the limit in a cluster of this \
                 size is {limit}; choose fewer hosts"
            ));
        }
        self.fail_over(hosts)?;

        let destination = |vm: &Vm| {
            let host = self.state.host_of(self.state.vm(vm.meta.id)?)?;
            (!hosts.contains(&host.meta.id)).then_some(&host.meta.name)
        };
        let restarted = vms.iter().filter(|(vm, _)| destination(vm).is_some()).count();
        vms.sort_by_cached_key(|&(vm, _)| {
            (!vm.spec.ha.fails_over(), destination(vm).is_some(), &vm.meta.name)
        });
        let row = |&(vm, host): &(&Vm, &Host)| AffectedVm {
            project: vm.meta.project.clone(),
            name: vm.meta.name.clone(),
            host: host.meta.name.clone(),
            to: destination(vm).cloned(),
            reason: destination(vm).is_none().then(|| self.why_down(vm, host)),
        };
        Ok(FailureImpact {
            failed_hosts: hosts.len(),
            restarted,
            blocked: with_ha.saturating_sub(restarted),
            without_ha: vms.len() - with_ha,
            vms: vms.iter().take(CAPACITY_ROWS_MAX).map(row).collect(),
        })
    }

    fn fail_over(&mut self, failed: &BTreeSet<HostId>) -> Result<(), Rejection> {
        let hosts = failed.iter().map(|id| (*id, Connectivity::Disconnected)).collect();
        self.apply(HostCommand::SetConnectivity { hosts })?;
        if self.state.disarmed().is_some() {
            return Ok(());
        }
        let hosts = failed.iter().map(|id| (*id, Connectivity::Down)).collect();
        self.apply(HostCommand::SetConnectivity { hosts })?;
        let remaining = |state: &State| failed.iter().flat_map(|id| state.vms_on(*id)).count();
        // One command moves a limited number of VMs.
        loop {
            let before = self.state.clone();
            let lost: Vec<&Host> = failed.iter().filter_map(|id| before.host(*id)).collect();
            for (host, moves) in failover::moves(&mut before.clone(), &lost, failed, |_| true) {
                let generation = self.state.resources.hosts.require(host)?.status.generation;
                self.apply(HostCommand::FailOver { host, generation, moves })?;
            }
            if remaining(&self.state) == remaining(&before) {
                return Ok(());
            }
        }
    }

    fn why_down(&self, vm: &Vm, host: &Host) -> String {
        let state = &self.state;
        let replica = vm.status.replicas.complete().and_then(|it| state.host(it.host));
        if !vm.spec.ha.fails_over() {
            "it has no HA policy".to_owned()
        } else if state.disarmed().is_some() {
            "automatic failover is disarmed".to_owned()
        } else if vm.status.target == TargetState::Paused {
            "it is paused".to_owned()
        } else if !state.may_fail_over(host.meta.id, vm) {
            "it is migrating".to_owned()
        } else if vm.is_only_on(host) {
            vm.replica_gap()
                .map_or_else(|| "it has no complete replica".to_owned(), |gap| gap.to_string())
        } else if state.has_only_copy(host, vm) {
            "it has no complete backup".to_owned()
        } else if let Some(replica) = replica {
            let reasons = constraints::reasons_against(state, vm, replica);
            format!("its replica is on {replica}: {}", constraints::describe(vm, &reasons))
        } else {
            constraints::why_unplaced(state, vm)
        }
    }

    /// Creates and places VMs one by one, until all are placed or one does not fit. `index`
    /// supplies the forecasts, and `new_id` unused ids.
    ///
    /// # Errors
    /// If the spec is invalid in the project, for example because its image does not exist.
    pub fn add(
        &mut self,
        addition: &WhatIfAddition,
        mut index: HostIndex,
        mut new_id: impl FnMut() -> Uuid,
    ) -> Result<AdditionImpact, Rejection> {
        let (stem, mut hosts) = (new_id().as_u128() & 0xffff_ffff, BTreeMap::<Name, u32>::new());
        let (mut placed, mut reason, mut micros) = (0, None, None);
        while placed < addition.count {
            let id = VmId::from_uuid(new_id());
            let name = format!("what-if-{stem:x}-{}", placed + 1);
            let new = NewVm {
                id,
                name: name.parse().expect("hex digits and inner hyphens form a valid name"),
                spec: Box::new(addition.spec.clone()),
                start: StartPolicy::Start,
                operation: OperationId::from_uuid(new_id()),
            };
            if let Err(rejection) = self.apply(VmCommand::Create(new)) {
                if placed == 0 && rejection.code != RejectionCode::QuotaExceeded {
                    return Err(rejection);
                }
                reason = Some(rejection.message);
                break;
            }
            index.sync(&self.state);
            let vm = self.state.resources.vms.require(id)?;
            let chosen = index.choose(vm, &BTreeSet::new());
            let Some(host) = chosen.and_then(|host| self.state.host(host)) else {
                reason = Some(constraints::why_unplaced(&self.state, vm));
                break;
            };
            if let Some(price) = self.state.hourly_price(vm, host) {
                *micros.get_or_insert(0) += u128::from(price.micros());
            }
            *hosts.entry(host.meta.name.clone()).or_default() += 1;
            self.apply(VmCommand::Place { vm: id, host: host.meta.id })?;
            placed += 1;
        }
        Ok(AdditionImpact {
            requested: addition.count,
            placed,
            hosts: hosts.into_iter().map(|(host, vms)| HostAddition { host, vms }).collect(),
            reason,
            cost: micros.map(|micros| Money::from_micros(micros).into()),
        })
    }

    fn apply(&mut self, command: impl Into<Command>) -> ApplyResult {
        let envelope = Envelope::system(self.state.clock(), command.into());
        let envelope = Envelope { project: unless_default(&self.project), ..envelope };
        self.state.apply(self.state.applied().next(), &envelope)
    }
}
