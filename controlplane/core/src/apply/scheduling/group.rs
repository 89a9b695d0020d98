//! Rules for instance groups, and the creation and removal of their instances.

use novacron_protocol::encoding::tagged;
use novacron_protocol::group::{GroupScaling, InstanceGroupSpec, InstanceHealth};
use novacron_protocol::limits::{GROUP_NAME_LEN_MAX, GROUPS_MAX};
use novacron_protocol::storage::image::ImageBoot;
use novacron_protocol::vm::{StopMode, TargetState};
use novacron_protocol::{Digest, LogIndex, Name, ObjectId, OperationId, SpecError, VmId};
use uuid::Uuid;

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::command::{GroupCommand, NewVm, StartPolicy, VmAction};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::scheduling::group::{GroupMembership, InstanceGroup, InstanceGroupStatus};
use crate::state::group::GroupPlan;
use crate::store::Manifest;

/// Keeps one project from using up the limit of the cluster.
const GROUPS_PER_PROJECT_MAX: usize = GROUPS_MAX / 10;

impl Lifecycle for InstanceGroupSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let revision = tx.check_group(new)?;
        let groups = tx.resources.instance_groups.iter();
        if groups.filter(|it| it.meta.project == new.project).count() >= GROUPS_PER_PROJECT_MAX {
            return Err(conflict!("a project can have {GROUPS_PER_PROJECT_MAX} instance groups"));
        }
        let outcome = tx.create(new, format!("instance group {} created", new.name))?;
        tx.update_group(new.id, |status| status.revision = Some(revision));
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &InstanceGroup, new: &Manifest<Self>) -> ApplyResult {
        let revision = tx.check_group(new)?;
        let (was, is) = (&old.spec, &new.spec);
        // The ciphertext from before a key rotation would look like a new template.
        let key = |spec: &Self| spec.template.cloud_init.sealed_user_data.as_ref().map(|it| it.key);
        if key(is).is_some() && key(is) < key(was) {
            return Err(conflict!("the data key was rotated during this request; send a new one"));
        }
        let outcome = tx.replace(old, new, format!("{old} updated"));
        if was != is {
            tx.update_group(new.id, |status| {
                if was.template != is.template || was.spread != is.spread {
                    status.revision = Some(revision);
                }
                let limits = is.autoscale.filter(|_| was.size == is.size);
                status.scaling = status.scaling.take().zip(limits).map(|(scaling, limits)| {
                    GroupScaling { to: scaling.to.clamp(limits.min, limits.max), ..scaling }
                });
                (status.problem, status.failed_starts) = (None, 0);
            });
        }
        Ok(outcome)
    }

    fn delete(tx: &mut Transaction<'_>, group: &InstanceGroup) -> ApplyResult {
        let outcome = tx.delete(group);
        let instances: Vec<_> = tx.instances(group.meta.id).map(|vm| vm.meta.id).collect();
        for id in instances {
            let deleted = tx.delete_instance(group, id);
            if tx.vm(id).is_some() {
                tx.update_vm(id, |status| status.group = None);
            }
            if let Err(rejection) = deleted {
                let message = format!("an instance of {group} remains as a VM: {rejection}");
                tx.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
            }
        }
        Ok(outcome)
    }
}

impl Transaction<'_> {
    pub(crate) fn execute_group(&mut self, command: &GroupCommand) -> ApplyResult {
        match command {
            GroupCommand::Reconcile { group } => self.reconcile_group(*group),
            GroupCommand::SetHealth { vm, health, reason, expected } => {
                self.set_instance_health(*vm, *health, reason, *expected)
            }
            GroupCommand::Scale { group, to, reason, expected } => {
                self.scale_group(*group, *to, reason, *expected)
            }
        }
    }

    /// Validates a group, and returns the digest of its instance spec.
    fn check_group(&self, new: &Manifest<InstanceGroupSpec>) -> Result<Digest, Rejection> {
        if new.name.as_str().len() > GROUP_NAME_LEN_MAX {
            let message =
                format!("a group's name can have at most {GROUP_NAME_LEN_MAX} characters");
            return Err(Rejection::invalid("name", message));
        }
        if let Some(error) = new.spec.errors().into_iter().next() {
            return Err(invalid(error));
        }
        let spec = new.spec.instance_spec(&new.name).map_err(invalid)?;
        let in_template = |rejection: Rejection| {
            let field = rejection.field.as_ref().map(|field| format!("template/{field}"));
            Rejection { field, ..rejection }
        };
        let (boot, _) = self.check_spec(&new.project, &spec).map_err(in_template)?;
        let has_root_disk = boot.as_ref().and_then(ImageBoot::disk).is_some();
        spec.normalized(None, has_root_disk).map_err(invalid).map_err(in_template)?;
        let bytes = tagged::encode(&spec);
        Ok(Digest::of(&bytes.map_err(|error| Rejection::invalid("template", error.to_string()))?))
    }

    fn reconcile_group(&mut self, id: ObjectId) -> ApplyResult {
        let group = self.resources.instance_groups.require(id)?.clone();
        let plan = GroupPlan::new(&group, &self.group_instances(&group));
        let mut failure = None;
        for vm in plan.delete {
            failure = failure.or(self.delete_instance(&group, vm).err());
        }
        for vm in plan.stop {
            failure = failure.or(self.stop_instance(vm).err());
        }
        failure = failure.or((0..plan.create).try_for_each(|_| self.create_instance(id)).err());
        let problem = failure.map(|rejection| rejection.message);
        if problem != group.status.problem {
            if let Some(problem) = &problem {
                let message = format!("{group} is blocked: {problem}");
                self.emit(EventKind::GroupBlocked, ResourceId::InstanceGroup(id), message);
            }
            self.update_group(id, |status| status.problem = problem);
        }
        Ok(Outcome::Done)
    }

    fn create_instance(&mut self, id: ObjectId) -> Result<(), Rejection> {
        let group = self.resources.instance_groups.require(id)?;
        let (project, revision) = (group.meta.project.clone(), group.status.revision);
        let mut number = group.status.last_number;
        let name = loop {
            number += 1;
            let name = Name::try_from(format!("{}-{number}", group.meta.name))
                .map_err(|error| Rejection::invalid("name", error.to_string()))?;
            if self.resources.vms.by_name(project.as_str(), &name).is_none() {
                break name;
            }
        };
        let spec = Box::new(group.spec.instance_spec(&group.meta.name).map_err(invalid)?);
        let template_disks = spec.disks.iter().map(|disk| disk.name.clone()).collect();
        let vm = VmId::from_uuid(self.derive_instance_id(&format!("instance {id} {number}")));
        let operation = self.instance_operation(vm);
        self.target_project = Some(project);
        self.create_vm(&NewVm { id: vm, name, spec, start: StartPolicy::Start, operation })?;
        let health = InstanceHealth::Starting;
        let membership = GroupMembership { group: id, number, revision, health, template_disks };
        self.update_vm(vm, |status| status.group = Some(Box::new(membership)));
        self.update_group(id, |status| status.last_number = number);
        Ok(())
    }

    fn stop_instance(&mut self, id: VmId) -> Result<(), Rejection> {
        let operation = self.instance_operation(id);
        self.set_target(id, &VmAction::Stop(StopMode::Graceful), operation, None)?;
        self.store_health(id, InstanceHealth::Terminating);
        Ok(())
    }

    fn delete_instance(&mut self, group: &InstanceGroup, id: VmId) -> Result<(), Rejection> {
        let vm = self.resources.vms.require(id)?;
        if vm.status.target == TargetState::Absent {
            return Ok(());
        }
        // `delete_disks` covers the disks of the template, but not those that a user has added.
        let from_template =
            |name: &Name| vm.status.group.iter().any(|it| it.template_disks.contains(name));
        let may_delete = group.spec.delete_disks
            && vm.spec.disks.iter().all(|disk| from_template(&disk.name))
            && vm.volumes().next().is_none()
            && self.host_of(vm).is_none_or(|host| host.is_connected() && host.is_reconciled());
        let action =
            VmAction::Delete { keep_disks: vm.has_disks() && !may_delete, purge: !vm.has_disks() };
        let operation = self.instance_operation(id);
        self.set_target(id, &action, operation, None).map(drop)
    }

    fn set_instance_health(
        &mut self,
        id: VmId,
        health: InstanceHealth,
        reason: &str,
        expected: LogIndex,
    ) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, Some(expected))?;
        let Some(&GroupMembership { group, health: before, .. }) = vm.status.group.as_deref()
        else {
            return Err(conflict!("{vm} is not in an instance group"));
        };
        let message = format!("{vm} is {health}: {reason}");
        let failed_starts = self.resources.instance_groups.require(group)?.status.failed_starts;
        match (before, health) {
            (InstanceHealth::Starting, InstanceHealth::Healthy) if failed_starts > 0 => {
                self.update_group(group, |status| status.failed_starts = 0);
            }
            (InstanceHealth::Starting, InstanceHealth::Unhealthy) => {
                self.update_group(group, |it| it.failed_starts = failed_starts.saturating_add(1));
            }
            _ => {}
        }
        self.store_health(id, health);
        self.emit(EventKind::GroupHealthChanged, ResourceId::InstanceGroup(group), message);
        Ok(Outcome::Done)
    }

    fn scale_group(
        &mut self,
        id: ObjectId,
        to: u32,
        reason: &str,
        expected: LogIndex,
    ) -> ApplyResult {
        let group = self.resources.instance_groups.require_unchanged(id, Some(expected))?;
        if !group.spec.autoscale.is_some_and(|policy| (policy.min..=policy.max).contains(&to)) {
            return Err(conflict!("the autoscaling policy of {group} does not allow size {to}"));
        }
        let from = group.desired_size();
        let message = format!("{group} scaled from {from} to {to}: {reason}");
        let scaling = GroupScaling { at: self.clock.into(), from, to, reason: reason.to_owned() };
        self.update_group(id, |status| status.scaling = Some(scaling));
        self.emit(EventKind::GroupScaled, ResourceId::InstanceGroup(id), message);
        Ok(Outcome::Done)
    }

    fn store_health(&mut self, id: VmId, health: InstanceHealth) {
        self.update_vm(id, |status| {
            if let Some(membership) = &mut status.group {
                membership.health = health;
            }
        });
    }

    fn update_group(&mut self, id: ObjectId, change: impl FnOnce(&mut InstanceGroupStatus)) {
        self.modify::<InstanceGroupSpec, _>(id, |_, status| change(status));
    }

    fn instance_operation(&self, vm: VmId) -> OperationId {
        OperationId::from_uuid(self.derive_instance_id(&format!("operation {vm}")))
    }

    /// Derives a time-ordered id that is the same on all members. The time keeps it unique after a
    /// restore from backup, which repeats instance numbers.
    fn derive_instance_id(&self, subject: &str) -> Uuid {
        let digest = Digest::of(format!("{subject} {} {}", self.applied, self.clock.0).as_bytes());
        let bytes = digest.0.first_chunk().expect("a digest is longer than a UUID");
        uuid::Builder::from_unix_timestamp_millis(self.clock.0, bytes).into_uuid()
    }
}

fn invalid(SpecError { field, message }: SpecError) -> Rejection {
    Rejection::invalid(&field, format!("{field} {message}"))
}
