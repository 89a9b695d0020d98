//! Lookup of host groups and scheduling policies.

use novacron_protocol::ObjectId;
use novacron_protocol::scheduling::policy::{DEFAULT_POLICY, SchedulingPolicySpec};

use super::State;
use crate::resources::host::{Host, HostKey};
use crate::resources::scheduling::policy::HostGroup;
use crate::resources::vm::Vm;

impl State {
    /// The group to which `host` belongs, if any.
    pub fn host_group_of(&self, host: &Host) -> Option<&HostGroup> {
        self.resources.host_groups.get(host.status.group?.id)
    }

    /// The hosts of a group, in id order.
    pub fn hosts_in_group(&self, group: ObjectId) -> impl Iterator<Item = &Host> {
        self.resources.hosts.with_key(&HostKey::Group(group))
    }

    /// Finds a stored scheduling policy, or else a built-in one.
    pub fn policy(&self, name: &str) -> Option<SchedulingPolicySpec> {
        let mut stored = self.resources.scheduling_policies.iter();
        let stored = stored.find(|policy| policy.meta.name.as_str() == name);
        stored.map(|policy| policy.spec).or_else(|| SchedulingPolicySpec::built_in(name))
    }

    /// The policy of the VMs that name none.
    pub fn default_policy(&self) -> SchedulingPolicySpec {
        self.policy(DEFAULT_POLICY).unwrap_or_default()
    }

    /// The policy that applies to `vm`. `n_plus_one` always comes from the default policy, so that
    /// a VM cannot take the capacity that is reserved for others.
    pub fn policy_of(&self, vm: &Vm) -> SchedulingPolicySpec {
        let default = self.default_policy();
        let named = vm.spec.placement.policy.as_ref().and_then(|name| self.policy(name.as_str()));
        SchedulingPolicySpec { n_plus_one: default.n_plus_one, ..named.unwrap_or(default) }
    }
}
