//! The side of a recovery plan that stores the replicas: accepting definitions, test failover, and
//! taking the VMs over.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::federation::mapping::VmMappings;
use novacron_protocol::federation::recovery::{OwnerReport, PlanVm, RecoveryState};
use novacron_protocol::limits::NAME_LEN_MAX;
use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::storage::replica::{ReplicaFile, ReplicaFileRole};
use novacron_protocol::vm::{DiskOrigin, Nic, TargetState, VmSpec};
use novacron_protocol::{ByteCount, Name, ObjectId, OperationId, VmId};

use super::owner::unfit_reason;
use super::startup_of;
use crate::apply::transaction::{HostPurpose, Transaction};
use crate::apply::vm::check_feasible;
use crate::command::{NewVm, StartPolicy};
use crate::constraints;
use crate::outcome::Rejection;
use crate::resources::actor::Actor;
use crate::resources::backup::restore::boot_test_spec;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::{PlanMember, PlanProgress, RecoveryPlan, StartStep};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::operation::{OperationKind, OperationSubject};
use crate::resources::vm::Vm;
use crate::resources::vm::admission::{Admission, VmRequest};
use crate::resources::vm::replica::{Replica, format_minute};
use crate::state::State;

impl Transaction<'_> {
    /// Stores the owner's definitions. One that a user could not create here is refused, and any
    /// earlier definition and replica of that VM stay.
    pub(super) fn accept_definitions(
        &mut self,
        id: ObjectId,
        report: &OwnerReport,
        mappings: &VmMappings,
    ) {
        self.accept_start_failure(id, report);
        let is_busy = !matches!(report.state, RecoveryState::Syncing | RecoveryState::Ready);
        self.edit_progress(id, |progress| progress.phase = is_busy.then_some(report.state));
        let accepted = self.recovery_plan(id).and_then(|plan| plan.status.progress.accepted);
        if accepted == Some(report.revision) {
            return;
        }
        let position = |vm: VmId| report.vms.iter().position(|it| it.id == vm);
        self.retain_forgotten_replicas(id, report);
        self.edit_plan(id, |RecoveryPlan { spec, status, .. }| {
            spec.mappings = mappings.inverted();
            status.members.retain(|member| position(member.vm.id).is_some());
        });
        // Acceptance lets the owner release the claims of removed VMs, which a host here may have.
        let mut problem = self.resync_problem();
        for offered in &report.vms {
            self.edit_member(id, offered.id, |PlanMember { vm, .. }| {
                (vm.host, vm.starts, vm.delay_s) = (offered.host, offered.starts, offered.delay_s);
            });
            let mut vm = offered.clone();
            mappings.apply(&mut vm.spec);
            if let Err(rejection) = self.accept_definition(id, vm) {
                problem.get_or_insert(format!("cannot accept VM {}: {rejection}", offered.name));
            }
        }
        self.edit_plan(id, |RecoveryPlan { status, .. }| {
            status.members.sort_by_key(|member| position(member.vm.id));
            status.progress.revision = report.revision;
            status.progress.accepted = problem.is_none().then_some(report.revision);
            status.progress.problem = problem;
        });
    }

    /// An owner that was restored from a backup may have forgotten a VM, and lost its disks.
    pub(super) fn retain_forgotten_replicas(&mut self, id: ObjectId, report: &OwnerReport) {
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        self.retain_replicas(&plan, |vm| {
            report.vms.iter().all(|it| it.id != vm) && !report.removed.contains(&vm)
        });
    }

    fn accept_definition(&mut self, id: ObjectId, mut offered: PlanVm) -> Result<(), Rejection> {
        let plan = self.resources.recovery_plans.require(id)?.clone();
        let (cluster, project) = (plan.status.cluster, &plan.meta.project);
        let is_leaving =
            |vm: &Vm| vm.meta.project == *project && vm.status.target == TargetState::Absent;
        if self.vm(offered.id).is_some_and(is_leaving) {
            return Err(conflict!("its old copy is still being removed"));
        }
        if self.vm(offered.id).is_some_and(|vm| vm.meta.project == *project) {
            return Err(conflict!(
                "both clusters have this VM and may be running it; delete one copy"
            ));
        }
        if self.recovery_plan_of(offered.id).is_some_and(|other| other.meta.id != id) {
            return Err(conflict!("its id is in use"));
        }
        if let Some(reason) = unfit_reason(&offered.spec) {
            return Err(conflict!("it {reason}"));
        }
        let known = plan.status.member(offered.id);
        adapt(&mut offered.spec, known);
        self.check_peer_spec(cluster, project, &offered.spec)?;
        // A pin overrides the spec, so it must not choose a CPU that the spec could not.
        offered.pin.take_if(|pin| {
            let spec = VmSpec { cpu_model: Some(pin.cpu_model.clone()), ..offered.spec.clone() };
            self.check_peer_spec(cluster, project, &spec).is_err()
        });
        let vm = self.recovered_vm(project, &offered)?;
        let plans = self.recovery_plans().filter(|other| other.meta.project == *project);
        let others = plans.flat_map(|it| &it.status.members).filter(|it| it.vm.id != offered.id);
        self.check_vm_quota(&vm, others.flat_map(|it| &it.disks).map(|(_, size)| *size).sum())?;
        let replica =
            Some(self.replica_for(&plan, &vm, known.and_then(|it| it.replica.as_ref()))?);
        let member = PlanMember { replica, disks: disks_of(&vm), ..PlanMember::new(offered) };
        self.edit_plan(id, |RecoveryPlan { status, .. }| {
            status.members.retain(|known| known.vm.id != member.vm.id);
            status.members.push(member);
        });
        Ok(())
    }

    /// Chooses the host for the replica of `vm`. A complete replica never moves.
    fn replica_for(
        &self,
        plan: &RecoveryPlan,
        vm: &Vm,
        known: Option<&Replica>,
    ) -> Result<Replica, Rejection> {
        let mut vm = vm.clone();
        vm.spec.placement.cloud = CloudPolicy::Never;
        known.into_iter().for_each(|known| vm.status.replicas.resync(known.clone()));
        let host = match known.filter(|known| known.at.is_some()) {
            Some(known) if known.has_room_for(&vm) => return Ok(known.clone()),
            Some(known) => {
                let host = self.require_host(known.host)?;
                check_feasible(&vm, host, &constraints::reasons_against_replica(self, &vm, host))?;
                Some(host)
            }
            None => self
                .choose_host(&self.with_others_placed(plan, vm.meta.id), &vm, HostPurpose::Replica)
                .and_then(|host| self.host(host)),
        };
        let Some((host, address)) = host.and_then(|it| Some((it.meta.id, it.address()?))) else {
            let reasons = constraints::why_no_replica(self, &vm);
            return Err(conflict!("no host can store its replica: {reasons}"));
        };
        Ok(Replica {
            at: known.and_then(|it| it.at),
            ..Replica::new(host, address, vm.disk_usage())
        })
    }

    /// Returns a copy of the state in which the VMs of `plan`, except `vm`, occupy the hosts of their
    /// replicas. They fail over together, so they compete for CPUs and memory.
    fn with_others_placed(&self, plan: &RecoveryPlan, vm: VmId) -> State {
        let mut scratch = State::clone(self);
        let mut tx = Transaction::new(&mut scratch, &Actor::System);
        for member in plan.status.members.iter().filter(|member| member.vm.id != vm) {
            if let Some((host, replica_usage)) = member.reservation()
                && let Ok(other) = tx.recovered_vm(&plan.meta.project, &member.vm)
            {
                tx.release(host, &replica_usage);
                tx.insert_vm(other);
                tx.assume_placed(member.vm.id, host);
            }
        }
        // All plans with this peer fail over if it is lost. They can have thousands of VMs, so only
        // the sizes count, and not the placement rules.
        let others = self
            .recovery_plans()
            .filter(|it| it.status.cluster == plan.status.cluster && it.meta.id != plan.meta.id);
        for member in others.flat_map(|it| &it.status.members) {
            if let Some(replica) = &member.replica {
                let VmSpec { cpus, memory, .. } = member.vm.spec;
                scratch.reserve(replica.host, &ResourceUsage { cpus, memory, ..<_>::default() });
            }
        }
        scratch
    }

    /// Builds the record of a stopped VM from a definition, with the checks of a user's request.
    fn recovered_vm(&mut self, project: &Name, from: &PlanVm) -> Result<Vm, Rejection> {
        self.target_project = Some(project.clone());
        let new = NewVm {
            id: from.id,
            name: from.name.clone(),
            spec: Box::new(from.spec.clone()),
            start: StartPolicy::LeaveStopped,
            // No operation is started.
            operation: OperationId::from_uuid(from.id.as_uuid()),
        };
        self.is_recovering = true;
        let checked = self.check_new_vm(&new);
        self.is_recovering = false;
        let mut vm = checked?;
        vm.status.pin.clone_from(&from.pin);
        vm.status.disk_ids.clone_from(&from.disk_ids);
        Ok(vm)
    }

    pub(super) fn advance_standby(&mut self, id: ObjectId) {
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        // Withdrawing the acceptance makes the owner send the definitions again, which places the
        // replicas anew.
        for member in &plan.status.members {
            let Some(replica) = &member.replica else { continue };
            let is_connected = self.host(replica.host).map(Host::is_connected);
            if is_connected.is_none() {
                self.edit_member(id, member.vm.id, |member| member.replica = None);
            }
            if is_connected.is_none_or(|is_connected| !is_connected && replica.at.is_none()) {
                self.edit_progress(id, |progress| progress.accepted = None);
            }
        }
        let blocker = self.rehearse_takeover(id).err().map(|rejection| rejection.message);
        self.edit_progress(id, |progress| progress.blocker = blocker);
    }

    /// Creates and places the VMs of a plan in a copy of the state.
    fn rehearse_takeover(&self, id: ObjectId) -> Result<(), Rejection> {
        let plan = self.resources.recovery_plans.require(id)?;
        let mut scratch = State::clone(self);
        let mut tx = Transaction::new(&mut scratch, &Actor::System);
        for member in &plan.status.members {
            let name = &member.vm.name;
            let replica = member.complete_replica();
            let replica =
                replica.ok_or_else(|| conflict!("VM {name} has no complete replica yet"))?;
            let created = tx.create_recovered_vm(plan, member, replica);
            let placed = created.and_then(|()| tx.place(member.vm.id, replica.host));
            placed.map_err(|rejection| conflict!("VM {name} could not start: {rejection}"))?;
        }
        Ok(())
    }

    pub(super) fn force_failover(&mut self, plan: &RecoveryPlan) -> Result<(), Rejection> {
        check_has_replicas(plan, "take over")?;
        let complete = plan.status.members.iter().filter(|it| it.complete_replica().is_some());
        let taken: BTreeSet<VmId> = complete.map(|member| member.vm.id).collect();
        self.take_over(plan, self.forced_epoch(plan));
        self.drop_members(plan.meta.id, |vm| !taken.contains(&vm));
        self.edit_progress(plan.meta.id, |progress| progress.taken = taken);
        Ok(())
    }

    /// The next epoch in which this cluster is the owner. Without a report since a restore, the peer
    /// may be in any later epoch, so this one jumps like the other counters of a restored cluster.
    fn forced_epoch(&self, plan: &RecoveryPlan) -> u32 {
        let next = plan.status.epoch + 1;
        let reported_at = plan.status.progress.received.map(|(at, _)| at);
        let restore = self.last_restore.filter(|restore| reported_at < Some(restore.at));
        next.max(restore.map_or(0, |restore| restore.attempts() / 2 * 2 + next % 2))
    }

    /// Makes this cluster the owner in `epoch`.
    pub(super) fn take_over(&mut self, plan: &RecoveryPlan, epoch: u32) {
        let describe = |member: &PlanMember| match member.replica_at() {
            _ if self.vm(member.vm.id).is_some() => format!("{}, already here", member.vm.name),
            Some(at) => format!("{} as of {}", member.vm.name, format_minute(at)),
            None => format!("not {}, which has no replica", member.vm.name),
        };
        let vms: Vec<String> = plan.status.members.iter().map(describe).collect();
        let message = format!(
            "{plan}: this cluster takes the VMs over from peer {} in epoch {epoch}: {}",
            plan.spec.peer,
            vms.join("; ")
        );
        self.record_ownership(plan, EventKind::RecoveryTakenOver, message);
        self.begin_owner_change(plan.meta.id, epoch);
        self.edit_plan(plan.meta.id, |RecoveryPlan { status, .. }| {
            // A replica that is incomplete in a restored backup may be complete on its host.
            status.members.retain(|member| member.replica.is_some());
            status.members.iter_mut().for_each(|member| member.vm.host = None);
            (status.epoch, status.progress) = (epoch, PlanProgress::default());
            status.startup.clear();
        });
    }

    /// Creates the VMs that were taken over and do not exist yet, and queues their start.
    pub(super) fn create_recovered_vms(&mut self, id: ObjectId) {
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        let mut problem = None;
        for member in &plan.status.members {
            let Some(replica) = member.complete_replica() else { continue };
            // After a restore, a host that has yet to report may be running the VM already.
            if self.resync_problem().is_some()
                && !plan.status.progress.taken.contains(&member.vm.id)
            {
                continue;
            }
            if let Err(rejection) = self.create_recovered_vm(&plan, member, replica) {
                problem.get_or_insert(format!("cannot create VM {}: {rejection}", member.vm.name));
                continue;
            }
            // If the host is full, the VM is pending, and the scheduler places it there later.
            let _ = self.place(member.vm.id, replica.host);
            self.edit_plan(id, |plan| plan.status.startup.extend(startup_of([member])));
        }
        self.edit_progress(id, |progress| progress.problem = problem);
    }

    /// Creates the VM of `member`, and passes `replica` and its reservation on to it.
    fn create_recovered_vm(
        &mut self,
        plan: &RecoveryPlan,
        member: &PlanMember,
        replica: &Replica,
    ) -> Result<(), Rejection> {
        self.require_host(replica.host)?;
        let mut vm = self.recovered_vm(&plan.meta.project, &member.vm)?;
        vm.status.origin = DiskOrigin::Replica;
        vm.status.claim = Some(plan.new_claim());
        self.edit_member(plan.meta.id, member.vm.id, |it| *it = PlanMember::new(it.vm.clone()));
        self.insert_vm(vm);
        self.change_replicas(member.vm.id, |replicas| replicas.resync(replica.clone()));
        Ok(())
    }

    pub(super) fn start_test(
        &mut self,
        plan: &RecoveryPlan,
        ids: &[VmId],
        network: Option<&Name>,
    ) -> Result<(), Rejection> {
        check_has_replicas(plan, "test")?;
        if plan.status.test_vms.values().any(|vm| self.vm(*vm).is_some()) {
            return Err(conflict!("cannot test {plan}: the VMs of an earlier test still exist"));
        }
        let (before, mut test_vms, mut startup) = (State::clone(self), BTreeMap::new(), Vec::new());
        for (member, &vm) in plan.status.members.iter().zip(ids) {
            if let Err(mut rejection) = self.create_test_vm(plan, member, vm, network) {
                // Undoes the VMs before this one.
                **self = before;
                rejection.message = format!("cannot test VM {}: {rejection}", member.vm.name);
                return Err(Rejection { field: None, ..rejection });
            }
            test_vms.insert(member.vm.id, vm);
            startup.extend(startup_of([member]).into_iter().map(|step| StartStep { vm, ..step }));
        }
        self.edit_plan(plan.meta.id, |RecoveryPlan { status, .. }| {
            (status.test_vms, status.startup) = (test_vms, startup);
        });
        self.record_request(plan, "test failover");
        self.begin_procedure(
            OperationKind::TestFailover,
            OperationSubject::RecoveryPlan(plan.meta.id),
        );
        Ok(())
    }

    /// Creates the VM `id` as a clone of the replica of `member`, on the replica's host.
    fn create_test_vm(
        &mut self,
        plan: &RecoveryPlan,
        member: &PlanMember,
        id: VmId,
        network: Option<&Name>,
    ) -> Result<(), Rejection> {
        let replica = member.complete_replica();
        let host = replica.ok_or_else(|| conflict!("it has no complete replica yet"))?.host;
        let original = &member.vm;
        let mut spec = boot_test_spec(&original.spec.for_clone(), &original.name);
        spec.description = format!("Temporary VM for a test of {plan}");
        if let Some(network) = network {
            let isolated = |&Nic { model, slot, pci_slot, .. }: &Nic| Nic {
                network: Some(network.clone()),
                model,
                slot,
                pci_slot,
                ..Nic::default()
            };
            spec.networks = original.spec.networks.iter().map(isolated).collect();
        }
        let name: String = format!("test-{}", original.name).chars().take(NAME_LEN_MAX).collect();
        let name = name.trim_end_matches('-').parse().expect("a prefix keeps a name valid");
        let copy = PlanVm { id, name, spec, ..original.clone() };
        let mut vm = self.recovered_vm(&plan.meta.project, &copy)?;
        vm.status.origin = DiskOrigin::Vm(original.id);
        self.insert_vm(vm);
        self.place(id, host).map(drop)
    }

    pub(super) fn end_test(&mut self, plan: &RecoveryPlan) -> Result<(), Rejection> {
        let vms = plan.status.test_vms.values().filter_map(|vm| self.vm(*vm));
        let vms: Vec<&Vm> = vms.filter(|vm| vm.status.target != TargetState::Absent).collect();
        for vm in &vms {
            vm.check_deletable()?;
            if self.admit(vm, VmRequest::Delete)? == Admission::Queue {
                return Err(conflict!("{vm} has a backup or queued requests; wait for them"));
            }
            self.check_plan_allows(vm, None)?;
        }
        for vm in vms.iter().map(|vm| vm.meta.id).collect::<Vec<_>>() {
            self.set_power(vm, TargetState::Absent);
        }
        self.record_request(plan, "end of the test");
        let subject = OperationSubject::RecoveryPlan(plan.meta.id);
        if self
            .open_operation_on(subject)
            .is_some_and(|open| open.spec.kind == OperationKind::TestFailover)
        {
            self.end_operation_on(subject, self.cancelled());
        }
        Ok(())
    }
}

/// Removes the references to the peer's volumes from `spec`. A disk that `known` has a replica of
/// stays in that replica's pool.
fn adapt(spec: &mut VmSpec, known: Option<&PlanMember>) {
    spec.disks.iter_mut().for_each(|disk| disk.volume = None);
    let stored = known.filter(|it| it.replica.is_some()).into_iter().flat_map(|it| &it.disks);
    for (ReplicaFile { role, pool }, _) in stored {
        match role {
            ReplicaFileRole::Data(name) => {
                let disks = spec.disks.iter_mut().filter(|disk| disk.name == *name);
                disks.for_each(|disk| disk.pool.clone_from(pool));
            }
            _ => spec.root.pool.clone_from(pool),
        }
    }
}

fn disks_of(vm: &Vm) -> Vec<(ReplicaFile, ByteCount)> {
    let root = (ReplicaFileRole::Root, &vm.spec.root.pool, vm.root_disk());
    let data =
        vm.spec.disks.iter().map(|it| (ReplicaFileRole::Data(it.name.clone()), &it.pool, it.size));
    let all = [root].into_iter().chain(data).filter(|(.., size)| *size > ByteCount::ZERO);
    all.map(|(role, pool, size)| (ReplicaFile { role, pool: pool.clone() }, size)).collect()
}

fn check_has_replicas(plan: &RecoveryPlan, action: &str) -> Result<(), Rejection> {
    if plan.status.is_owner() {
        let peer = &plan.spec.peer;
        return Err(conflict!("cannot {action} {plan} here: its replicas are in cluster {peer}"));
    }
    match plan.status.members.iter().any(|member| member.complete_replica().is_some()) {
        true => Ok(()),
        false => Err(conflict!("cannot {action} {plan}: no VM has a complete replica yet")),
    }
}
