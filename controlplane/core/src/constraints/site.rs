//! Keeps VMs and their replicas in their site, and applies limits per site.

use std::collections::BTreeMap;

use novacron_protocol::Labels;
use novacron_protocol::scheduling::cloud::CloudPolicy;
use novacron_protocol::site::SITE_LABEL;

use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::state::State;

/// Whether `vm` may fail over to a host outside its site.
pub(super) fn may_leave(vm: &Vm) -> bool {
    vm.spec.placement.across_sites || vm.spec.placement.cloud != CloudPolicy::Never
}

/// Whether `host` is outside the site to which automatic decisions confine `vm`.
pub(super) fn is_elsewhere(state: &State, vm: &Vm, host: &Host) -> bool {
    // The log of release 0.2.0 must replay as it ran, and has no voters.
    !state.sites.voters.is_empty()
        && host.cloud().is_none()
        && !vm.spec.placement.across_sites
        // A VM that names a site may have to move there.
        && vm.spec.host_labels.value(SITE_LABEL).is_none()
        && state.site_of(vm).is_some_and(|site| site != host.site_name())
}

/// Whether `vm` is being restored from a repository of a site that `host` is not in.
pub(super) fn lacks_repository(state: &State, vm: &Vm, host: &Host) -> bool {
    vm.status.restore.as_ref().is_some_and(|it| state.is_withheld_from(it.repository, host.meta.id))
}

/// Whether two host selectors name different sites.
pub(crate) fn differs_in_site(a: &Labels, b: &Labels) -> bool {
    a.value(SITE_LABEL).zip(b.value(SITE_LABEL)).is_some_and(|(a, b)| a != b)
}

/// Counts how many of the `others` a site can have beside an object with the host selector `own`.
pub(crate) fn most_beside<'a>(own: &Labels, others: impl Iterator<Item = &'a Labels>) -> usize {
    let mut counts: BTreeMap<Option<&str>, usize> = BTreeMap::new();
    for other in others.filter(|other| !differs_in_site(own, other)) {
        *counts.entry(other.value(SITE_LABEL)).or_default() += 1;
    }
    counts.remove(&None).unwrap_or(0) + counts.into_values().max().unwrap_or(0)
}
