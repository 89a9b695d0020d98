//! The tables of `novacron get host-groups` and `get scheduling-policies`.

use novacron_api::scheduling::policy::{HostGroupView, SchedulingPolicyView};

use crate::invocation::Invocation;
use crate::output::table::{Cell, Table};

pub(crate) fn host_group_table(invocation: &Invocation, groups: &[HostGroupView]) -> String {
    let mut table = Table::new(&["NAME", "SELECTOR", ">HOSTS", ">CPUS", ">MEMORY", "OVERCOMMIT"]);
    for HostGroupView { meta, spec, hosts, capacity, allocated } in groups {
        let ratios =
            [("CPU", spec.cpu_overcommit_percent), ("memory", spec.memory_overcommit_percent)];
        let ratios = ratios.into_iter().filter_map(|(name, it)| Some(format!("{name} {} %", it?)));
        table.row(vec![
            Cell::new(&meta.name),
            Cell::or_dash(Some(&spec.selector)),
            Cell::new(hosts),
            Cell::new(format!("{}/{}", allocated.cpus, capacity.cpus)),
            Cell::new(format!("{}/{}", allocated.memory, capacity.memory)),
            Cell::or_dash(super::rules::joined(ratios)),
        ]);
    }
    invocation.output.table_or(&table, "no host groups")
}

pub(crate) fn policy_table(invocation: &Invocation, policies: &[SchedulingPolicyView]) -> String {
    let mut table = Table::new(&["NAME", "STRATEGY", "N+1", "WEIGHTS"]);
    for SchedulingPolicyView { meta, spec } in policies {
        let weights = spec.weights.named().map(|(name, weight)| format!("{name}={weight}"));
        table.row(vec![
            Cell::new(&meta.name),
            Cell::new(spec.strategy),
            Cell::or_dash(spec.n_plus_one.then_some("on")),
            Cell::new(weights.join(" ")),
        ]);
    }
    invocation.output.table_or(&table, "only the built-in policies: balanced, pack and spread")
}
