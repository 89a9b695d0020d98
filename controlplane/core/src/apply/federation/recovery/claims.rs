//! Keeps a recovery plan consistent with the ownership claims of its VMs.
//!
//! A restore of the control plane can undo any change of a plan, but hosts store the claims and
//! report them again. These steps run whenever the plan advances, so a host may report at any time.

use novacron_protocol::federation::recovery::OwnershipClaim;
use novacron_protocol::limits::RECOVERY_PLAN_VMS_MAX;
use novacron_protocol::vm::TargetState;
use novacron_protocol::{HostId, ObjectId, VmId};

use super::owner::{definition_of, unfit_reason};
use crate::apply::transaction::Transaction;
use crate::resources::event::EventKind;
use crate::resources::federation::recovery::{PlanMember, RecoveryPlan};
use crate::resources::vm::Vm;

impl Transaction<'_> {
    pub(super) fn reconcile_claims(&mut self, id: ObjectId) {
        for step in [Self::recover_epoch, Self::remove_superseded_vms, Self::recover_members] {
            let Some(plan) = self.recovery_plan(id).cloned() else { return };
            step(self, &plan);
        }
    }

    /// Raises the epoch to that of the newest claim, which proves a takeover that a restore undid.
    fn recover_epoch(&mut self, plan: &RecoveryPlan) {
        let newest = self.claimed_vms(plan).map(|(_, epoch)| epoch).max();
        match newest.filter(|epoch| *epoch > plan.status.epoch) {
            Some(epoch) if plan.status.is_owner() => self.skip_to_epoch(plan, epoch),
            Some(epoch) => self.take_over(plan, epoch),
            None => {}
        }
    }

    /// Forces off the VMs that the peer claims in a later epoch, and keeps their disks in the trash.
    /// A VM that was never in the plan has no claim, so the peer cannot remove it.
    fn remove_superseded_vms(&mut self, plan: &RecoveryPlan) {
        let (ours, theirs) = (self.plan_claims(plan), &plan.status.progress.peer_claims);
        let vms = self.claimed_vms(plan).filter(|(vm, epoch)| {
            let id = &vm.meta.id;
            theirs.get(id) > ours.get(id).or(Some(epoch)) && !self.is_record_outdated(vm)
        });
        let (ids, names): (Vec<VmId>, Vec<&str>) =
            vms.map(|(vm, _)| (vm.meta.id, vm.meta.name.as_str())).unzip();
        if ids.is_empty() {
            return;
        }
        let message = format!(
            "{plan}: peer {} owns these VMs, so this cluster removes its copies and keeps their \
             disks in the trash: {}",
            plan.spec.peer,
            names.join(", ")
        );
        self.record_ownership(plan, EventKind::RecoveryGivenUp, message);
        if plan.status.is_owner() {
            self.drop_members(plan.meta.id, |vm| ids.contains(&vm));
        }
        for vm in ids {
            self.update_vm(vm, |status| status.keeps_disks = true);
            self.set_power(vm, TargetState::Absent);
        }
    }

    /// Lists the VMs again that the owner had in this epoch before it was restored.
    fn recover_members(&mut self, plan: &RecoveryPlan) {
        let (id, status) = (plan.meta.id, &plan.status);
        let current = self.claimed_vms(plan).filter(|(vm, epoch)| {
            *epoch == status.epoch
                && status.member(vm.meta.id).is_none_or(|member| member.replica.is_some())
                && !status.progress.former.contains(&vm.meta.id)
                && self.recovery_plan_of(vm.meta.id).is_none_or(|it| it.meta.id == id)
                && unfit_reason(&vm.spec).is_none()
        });
        for vm in Vec::from_iter(current.map(|(vm, _)| definition_of(vm, 0))) {
            self.edit_plan(id, |RecoveryPlan { status, .. }| {
                if let Some(member) = status.member_mut(vm.id) {
                    // The replica has become the VM's disks.
                    *member = PlanMember::new(member.vm.clone());
                } else if status.members.len() < RECOVERY_PLAN_VMS_MAX {
                    status.members.push(PlanMember::new(vm));
                }
            });
        }
    }

    /// Gives a new claim to each member of the plan, except those that it had `before`.
    pub(super) fn claim_added_vms(&mut self, id: ObjectId, before: &[PlanMember]) {
        let Some(plan) = self.recovery_plan(id).cloned() else { return };
        for vm in plan.status.members.iter().map(|member| member.vm.id) {
            if before.iter().all(|member| member.vm.id != vm) {
                self.set_claim(vm, Some(plan.new_claim()));
            }
        }
    }

    /// Removes the claim of `vm` in `plan`. Returns `false` if that must be retried.
    pub(super) fn release_claim(&mut self, plan: ObjectId, vm: VmId) -> bool {
        self.claim_of(vm).is_none_or(|claim| claim.plan != plan) || self.set_claim(vm, None)
    }

    fn claim_of(&self, vm: VmId) -> Option<OwnershipClaim> {
        self.vm(vm)?.status.claim
    }

    /// Returns `false`, and changes nothing, if the VM is missing or its record is outdated.
    pub(super) fn set_claim(&mut self, vm: VmId, claim: Option<OwnershipClaim>) -> bool {
        // A new revision would make the backup's record win over the host's.
        let is_current = self.vm(vm).is_some_and(|vm| !self.is_record_outdated(vm));
        if is_current && self.claim_of(vm) != claim {
            self.update_vm(vm, |status| status.claim = claim);
            self.touch(vm);
        }
        is_current
    }

    /// Whether the record comes from a backup, and the VM's host has not confirmed it.
    pub(super) fn is_record_outdated(&self, vm: &Vm) -> bool {
        self.host_of(vm).is_some_and(|host| !host.is_reconciled())
    }

    /// Marks the replicas as incomplete that a restored backup lists on `host`, except the `stored`.
    pub(crate) fn resync_plan_replicas(&mut self, host: HostId, stored: &[VmId]) {
        let listed = self.plan_replicas_on(host).map(|member| member.vm.id);
        for vm in Vec::from_iter(listed.filter(|vm| !stored.contains(vm))) {
            let Some(plan) = self.recovery_plan_of(vm).map(|plan| plan.meta.id) else { continue };
            self.edit_member(plan, vm, |it| it.replica.iter_mut().for_each(|it| it.at = None));
        }
    }
}
