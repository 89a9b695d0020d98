//! Decides when to power off the hosts that consolidation has emptied, and when to power them on.
//!
//! A request that finds no room is refused at once, and a server takes minutes to boot. So a host is off
//! only while another empty host of its site could do its work. The host's cordon is all the state
//! that a new leader needs. It does not say which step came last, so that leader assumes a shutdown.

use std::collections::{BTreeMap, BTreeSet};

use novacron_protocol::scheduling::rebalance::{RebalanceGoal, RebalanceMode};
use novacron_protocol::{HostId, Millis, Timestamp};

use crate::resources::host::Host;
use crate::state::State;

/// Number of hosts that stay on in a site, so that it still fails over without the uplink.
const HOSTS_ON_MIN: usize = 3;
/// Time for a host to shut down or to boot.
const TRANSITION_TIMEOUT: Millis = Millis(300_000);
/// Time after which a host is powered on, well before its expired certificate cannot re-enrol.
const OFF_MAX: Millis = Millis(30 * 86_400_000);

/// What the leader must do with a host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PowerStep {
    /// Cordon it and shut it down.
    PowerOff,
    /// Switch it on through its BMC.
    PowerOn,
    /// Uncordon it, because it is up.
    Resume,
}

/// The leader's timers for saving power.
#[derive(Debug, Default)]
pub struct PowerSavingController {
    unneeded_since: BTreeMap<HostId, Timestamp>,
    /// The latest [`PowerStep::PowerOff`] or [`PowerStep::PowerOn`] of each host that saves power.
    last_step: BTreeMap<HostId, (PowerStep, Timestamp)>,
}

impl PowerSavingController {
    /// Returns the steps that are due. In each site, one host at a time goes off or comes on.
    pub fn reconcile(&mut self, state: &State, at: Timestamp) -> Vec<(HostId, PowerStep)> {
        self.last_step.retain(|id, _| state.host(*id).is_some_and(Host::is_saving_power));
        let (mut steps, mut busy_sites, mut wanted) = (Vec::new(), BTreeSet::new(), Vec::new());
        let earlier = std::mem::take(&mut self.unneeded_since);
        for host in state.hosts() {
            let id = host.meta.id;
            if host.is_saving_power() {
                // A host counts as connected for a while after an earlier leader has shut it down.
                // Without its cordon, nothing would switch it on again.
                let since = if host.is_connected() { at } else { Timestamp(0) };
                self.last_step.entry(id).or_insert((PowerStep::PowerOff, since));
            }
            let last = self.last_step.get(&id).copied();
            let pending = last.filter(|(_, since)| at < *since + TRANSITION_TIMEOUT).map(|it| it.0);
            if !host.is_saving_power() {
                if host.is_schedulable() && is_unneeded(state, host) {
                    let since = earlier.get(&id).copied().unwrap_or(at);
                    self.unneeded_since.insert(id, since);
                    let settings = &state.rebalancer().settings;
                    if at >= since + settings.cooldown
                        && settings.is_automatic_at(at)
                        && state.site_settings(host.site_name()).allows_maintenance(at)
                    {
                        wanted.push((host, PowerStep::PowerOff, None));
                    }
                }
            } else if host.is_connected() {
                if pending != Some(PowerStep::PowerOff) && !host.is_shutting_down() {
                    steps.push((id, PowerStep::Resume));
                    busy_sites.insert(host.site_name());
                }
            } else if pending == Some(PowerStep::PowerOn) {
                busy_sites.insert(host.site_name());
            } else if !is_unneeded(state, host) || at >= host.status.connectivity_since + OFF_MAX {
                wanted.push((host, PowerStep::PowerOn, last.map(|it| it.1)));
            }
        }
        // A host that fails to boot lets the others go first.
        wanted.sort_by_key(|(_, step, tried_at)| (*step == PowerStep::PowerOff, *tried_at));
        for (host, step, _) in wanted {
            if busy_sites.insert(host.site_name()) {
                self.unneeded_since.remove(&host.meta.id);
                self.last_step.insert(host.meta.id, (step, at));
                steps.push((host.meta.id, step));
            }
        }
        steps
    }
}

/// Whether `host` may be off: an operator allows it, it holds nothing, and its site has a spare host.
pub fn is_unneeded(state: &State, host: &Host) -> bool {
    let (id, settings) = (host.meta.id, &state.rebalancer().settings);
    let others = || {
        let peers = state.hosts_in_site(host.site_name());
        peers.filter(move |other| other.meta.id != id && other.is_schedulable())
    };
    let is_spare = |other: &Host| {
        let (offered, needed) = (other.capacity(), host.capacity());
        state.vms_on(other.meta.id).next().is_none()
            && (other.spec.projects.is_empty() || other.spec.projects == host.spec.projects)
            && other.spec.taints.iter().all(|taint| host.spec.taints.contains(taint))
            && offered.cpus >= needed.cpus
            // Machines of one model report slightly different amounts of memory.
            && offered.memory.0 >= needed.memory.0 - needed.memory.0 / 20
    };
    host.spec.bmc.as_ref().is_some_and(|bmc| bmc.settings.power_off_when_empty)
        && (settings.mode, settings.goal) == (RebalanceMode::Automatic, RebalanceGoal::Consolidate)
        && state.open_upgrade().is_none()
        && holds_nothing(state, host)
        && others().nth(HOSTS_ON_MIN - 1).is_some()
        && others().any(is_spare)
}

fn holds_nothing(state: &State, host: &Host) -> bool {
    let id = host.meta.id;
    state.vms_on(id).chain(state.replicas_on(id)).chain(state.standby_vms(id)).next().is_none()
        && state.plan_replicas_on(id).next().is_none()
        && state.backup_jobs_on(id).next().is_none()
        && state.failover_reserve.count_on(id) == 0
        && state.trash.kept_at(|place| place.host() == Some(id)).is_none()
        && state.users_of(host).is_empty()
        && host.status.leftovers.is_empty()
        && host.volumes().next().is_none()
}
