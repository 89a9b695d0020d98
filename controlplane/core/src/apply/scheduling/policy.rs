//! Changes to host groups and scheduling policies.

use std::cmp::Reverse;

use novacron_protocol::scheduling::host_group::HostGroupSpec;
use novacron_protocol::scheduling::policy::{DEFAULT_POLICY, SchedulingPolicySpec, Strategy};
use novacron_protocol::{Bounded as _, Labels};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Rejection};
use crate::resources::host::HostGrouping;
use crate::resources::scheduling::policy::{HostGroup, SchedulingPolicy};
use crate::store::{Manifest, Store};

impl Lifecycle for HostGroupSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        tx.store::<Self>().check_new(new)?;
        tx.regroup_hosts_for(new)?;
        tx.create(new, format!("host group {} created", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &HostGroup, new: &Manifest<Self>) -> ApplyResult {
        tx.regroup_hosts_for(new)?;
        Ok(tx.replace(old, new, format!("{old} updated")))
    }

    fn delete(tx: &mut Transaction<'_>, group: &HostGroup) -> ApplyResult {
        let mut groups = tx.resources.host_groups.clone();
        groups.remove(group.meta.id);
        tx.regroup_hosts(&groups, &format!("delete {group}"))?;
        Ok(tx.delete(group))
    }
}

impl Transaction<'_> {
    fn regroup_hosts_for(&mut self, new: &Manifest<HostGroupSpec>) -> Result<(), Rejection> {
        check_fields(new.spec.error())?;
        let mut groups = self.resources.host_groups.clone();
        groups.put(self.applied, self.new_object(new.clone()));
        self.regroup_hosts(&groups, &format!("save host group {}", new.name))
    }

    /// Assigns the hosts to `groups`, unless a host would lose capacity that is allocated to VMs.
    fn regroup_hosts(
        &mut self,
        groups: &Store<HostGroupSpec>,
        action: &str,
    ) -> Result<(), Rejection> {
        let mut changes = Vec::new();
        for host in self.hosts() {
            let group = groups.grouping_for(&host.meta.labels);
            if group == host.status.group {
                continue;
            }
            let (before, after) = (host.capacity(), host.capacity_in(group));
            let used = &host.status.allocated;
            if after.cpus < before.cpus.min(used.cpus)
                || after.memory < before.memory.min(used.memory)
            {
                return Err(conflict!(
                    "cannot {action}: {host} would offer {} CPUs and {}, but its VMs have {} CPUs \
                     and {}; migrate some of them first",
                    after.cpus,
                    after.memory,
                    used.cpus,
                    used.memory
                ));
            }
            changes.push((host.meta.id, group));
        }
        for (id, group) in changes {
            self.update_host(id, |status| status.group = group);
        }
        Ok(())
    }
}

impl Store<HostGroupSpec> {
    /// Chooses the group of a host with `labels`: the most specific match, then the first by name.
    pub(crate) fn grouping_for(&self, labels: &Labels) -> Option<HostGrouping> {
        let group = self
            .iter()
            .filter(|group| group.spec.selector.first_missing_in(labels).is_none())
            .min_by_key(|group| (Reverse(group.spec.selector.iter().count()), &group.meta.name))?;
        Some(HostGrouping {
            id: group.meta.id,
            cpu_percent: group.spec.cpu_overcommit_percent,
            memory_percent: group.spec.memory_overcommit_percent,
        })
    }
}

impl Lifecycle for SchedulingPolicySpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        check_policy(new)?;
        tx.create(new, format!("scheduling policy {} created", new.name))
    }

    fn update(
        tx: &mut Transaction<'_>,
        old: &SchedulingPolicy,
        new: &Manifest<Self>,
    ) -> ApplyResult {
        check_policy(new)?;
        Ok(tx.replace(old, new, format!("{old} updated")))
    }
}

fn check_policy(new: &Manifest<SchedulingPolicySpec>) -> Result<(), Rejection> {
    if new.spec.n_plus_one && new.name.as_str() != DEFAULT_POLICY {
        let message = "n_plus_one applies to all VMs; set it in the policy named default";
        return Err(conflict!("{message}").on("n_plus_one"));
    }
    if let Ok(named) = new.name.as_str().parse::<Strategy>()
        && named != new.spec.strategy
    {
        let message = format!(
            "strategy must be {named} in the policy named {named}; set it, or choose another name"
        );
        return Err(Rejection::invalid("strategy", message));
    }
    if new.spec.weights.named().iter().all(|(_, weight)| *weight == 0) {
        return Err(Rejection::invalid("weights", "weights must not all be 0"));
    }
    check_fields(new.spec.first_breach())
}

fn check_fields(error: Option<(String, String)>) -> Result<(), Rejection> {
    error.map_or(Ok(()), |(field, why)| Err(Rejection::invalid(&field, format!("{field} {why}"))))
}
