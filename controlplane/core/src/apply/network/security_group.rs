//! Validates security groups, and sends their changes to the affected hosts only.

use std::collections::BTreeSet;

use novacron_protocol::encoding::tagged;
use novacron_protocol::limits::{
    SECURITY_GROUP_BYTES_PER_PROJECT_MAX, SECURITY_GROUPS_PER_PROJECT_MAX, SECURITY_PEERS_MAX,
};
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{HostId, Labels, Name};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Rejection};
use crate::rejection::check_limit;
use crate::resources::network::security_group::SecurityGroup;
use crate::resources::vm::Vm;
use crate::store::{Manifest, ObjectChange, Store};

impl Lifecycle for SecurityGroupSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let count = tx.resources.security_groups.with_key(&new.project).count();
        check_limit(count, SECURITY_GROUPS_PER_PROJECT_MAX, "security groups in one project")?;
        tx.check_security_group(new, None)?;
        let outcome = tx.create(new, format!("security group {} created", new.name))?;
        tx.touch_filtering_hosts(&new.project, &new.spec.selector);
        Ok(outcome)
    }

    fn update(tx: &mut Transaction<'_>, old: &SecurityGroup, new: &Manifest<Self>) -> ApplyResult {
        if old.spec != new.spec {
            tx.check_security_group(new, Some(&old.spec))?;
            tx.touch_filtering_hosts(&new.project, &new.spec.selector);
        }
        if old.spec.selector != new.spec.selector {
            tx.touch_filtering_hosts(&new.project, &old.spec.selector);
        }
        Ok(tx.replace(old, new, format!("{old} updated")))
    }

    fn delete(tx: &mut Transaction<'_>, group: &SecurityGroup) -> ApplyResult {
        tx.touch_filtering_hosts(&group.meta.project, &group.spec.selector);
        Ok(tx.delete(group))
    }
}

impl Transaction<'_> {
    /// Refuses growth beyond the size limits. New VMs can exceed them too, so a change that makes a
    /// group smaller is always allowed.
    fn check_security_group(
        &self,
        new: &Manifest<SecurityGroupSpec>,
        old: Option<&SecurityGroupSpec>,
    ) -> Result<(), Rejection> {
        let bytes = |spec: &SecurityGroupSpec| {
            tagged::encoded_len(&(spec, self.security_peers(&new.project, spec).0))
        };
        let (before, after) = (old.map_or(0, bytes), bytes(&new.spec));
        if after <= before {
            return Ok(());
        }
        let groups = self.resources.security_groups.with_key(&new.project);
        let total = groups.map(|group| bytes(&group.spec)).sum::<usize>() + after - before;
        let cause = if self.security_peers(&new.project, &new.spec).1 {
            format!("its label rules match more than {SECURITY_PEERS_MAX} addresses")
        } else if total > SECURITY_GROUP_BYTES_PER_PROJECT_MAX {
            let max_kib = SECURITY_GROUP_BYTES_PER_PROJECT_MAX >> 10;
            format!("the project's rules and matched addresses would exceed {max_kib} KiB")
        } else {
            return Ok(());
        };
        Err(conflict!("cannot save security group {}: {cause}; use fewer, wider CIDRs", new.name))
    }

    fn filtering_hosts(&self, project: &Name, selector: &Labels) -> BTreeSet<HostId> {
        let vms = self.vms_selected_by(project, selector);
        vms.filter(|vm| !vm.status.ports.is_empty()).flat_map(Vm::serving_hosts).collect()
    }

    fn touch_filtering_hosts(&mut self, project: &Name, selector: &Labels) {
        self.resend_desired(self.filtering_hosts(project, selector));
    }

    /// Returns the VMs for a later [`Self::update_security_peers`], if there are security groups.
    pub(crate) fn watch_security_peers(&self) -> Option<Store<VmSpec>> {
        (!self.resources.security_groups.is_empty()).then(|| self.resources.vms.clone())
    }

    /// Updates the hosts whose rules depend on labels or addresses that changed since `earlier`.
    pub(crate) fn update_security_peers(&mut self, earlier: Option<Store<VmSpec>>) {
        let Some(earlier) = earlier else { return };
        let (mut seen, mut hosts) = (BTreeSet::new(), BTreeSet::new());
        for ObjectChange { old, new, .. } in self.resources.vms.changes_since(&earlier) {
            let [was, is] = [old, new].map(|vm| vm.map(|vm| (&vm.meta.labels, &vm.status.ports)));
            let Some(vm) = new.or(old).filter(|_| was != is) else { continue };
            let project = &vm.meta.project;
            let differs = |selector: &Labels| {
                let [was, is] = [old, new].map(|vm| {
                    let vm = vm.filter(|vm| vm.is_selected_by(project, selector));
                    vm.map(|vm| vm.status.ports.as_slice()).unwrap_or_default()
                });
                was != is
            };
            for group in self.resources.security_groups.with_key(project) {
                if differs(&group.spec.selector) {
                    hosts.extend(vm.serving_hosts());
                }
                if group.spec.peer_selectors().into_iter().any(differs)
                    && seen.insert(group.meta.id)
                {
                    hosts.extend(self.filtering_hosts(project, &group.spec.selector));
                }
            }
        }
        self.resend_desired(hosts);
    }
}
