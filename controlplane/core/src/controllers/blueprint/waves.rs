//! Decides which sites a rollout changes next, and when it halts or finishes.
//!
//! A wave is a number of sites, not a list, so a site that is offline leaves its place to another.

use novacron_protocol::blueprint::RolloutPhase;
use novacron_protocol::vm::TargetState;

use crate::command::RolloutStep;
use crate::resources::blueprint::{Blueprint, Deployment};
use crate::state::State;

/// The sites of a rollout that have hosts.
#[derive(Default)]
struct SiteTally<'a> {
    total: usize,
    canaries: usize,
    /// Sites that run the revision, including those in which it has changed nothing.
    current: usize,
    /// Sites that the revision has changed, and that have passed their checks.
    passed: usize,
    failed: Vec<&'a Deployment>,
    /// Reachable sites in a wave that have no result yet.
    active: usize,
    /// Sites in a wave that went offline before, or after, the revision changed them.
    absent: usize,
    lost: usize,
    /// Reachable sites outside the waves, each with whether it is a canary.
    candidates: Vec<(bool, &'a Deployment)>,
}

/// Returns the next step of the rollout of `blueprint`. Takes no time once that has ended.
pub(super) fn next_step(state: &State, blueprint: &Blueprint) -> Option<RolloutStep> {
    let (policy, status) = (&blueprint.spec.settings.rollout, &blueprint.status);
    if status.is_suspended || !matches!(status.phase, RolloutPhase::Running | RolloutPhase::Paused)
    {
        return None;
    }
    let mut sites = SiteTally::of(state, blueprint);
    let wave = status.wave as usize;
    let tolerated = if wave == 0 { 0 } else { policy.failures_max as usize };
    if let Some(Deployment { spec, status, .. }) = sites.failed.get(tolerated) {
        return Some(RolloutStep::Halt(format!(
            "site {}: {}",
            spec.site,
            status.failure.as_ref()?.reason
        )));
    }
    if status.phase == RolloutPhase::Paused {
        return None;
    }
    // The canaries take the place of the first share, even if that is the only one.
    let share = policy.waves.get(wave).map_or(100, |percent| usize::from(*percent));
    let is_canary_wave = wave == 0 && sites.canaries > 0;
    let quota = if is_canary_wave { sites.canaries } else { (sites.total * share).div_ceil(100) };
    // The change may be what has cut a site off, so that site keeps its place. An absent site still
    // gets the revision on its return, so only as many are replaced as the wave has.
    let offline = sites.lost + sites.absent.saturating_sub(quota);
    let used = sites.passed + sites.failed.len() + sites.active + offline;
    let free = quota.saturating_sub(used);
    if free > 0 && !sites.candidates.is_empty() {
        sites.candidates.sort_by_cached_key(|&(is_canary, site)| {
            (has_stopped_vm(state, blueprint, site), !is_canary, &site.spec.site)
        });
        return Some(RolloutStep::Admit(
            sites.candidates.iter().take(free).map(|it| it.1.meta.id).collect(),
        ));
    }
    if sites.active > 0 {
        None
    } else if sites.candidates.is_empty() {
        // The remaining sites get the revision without waves, so half must have proved it.
        // A site in which it has changed nothing proves nothing.
        let is_proven = sites.passed > 0 && sites.current * 2 >= sites.total;
        (is_proven || sites.current == sites.total).then_some(RolloutStep::Finish)
    } else {
        (sites.passed >= sites.lost.max(1) && quota < sites.total).then_some(RolloutStep::NextWave)
    }
}

/// Such a VM changes without a check, so its site proves nothing.
fn has_stopped_vm(state: &State, blueprint: &Blueprint, site: &Deployment) -> bool {
    state
        .deployed_vms(blueprint, &site.spec.site)
        .any(|vm| vm.status.target != TargetState::Running)
}

impl<'a> SiteTally<'a> {
    fn of(state: &'a State, blueprint: &Blueprint) -> Self {
        let (latest, canary) = (blueprint.status.latest, &blueprint.spec.settings.rollout.canary);
        let mut tally = Self::default();
        for deployment in state.deployments_of(blueprint.meta.id) {
            let name = &deployment.spec.site;
            if state.hosts_in_site(name.as_str()).next().is_none() {
                continue;
            }
            let is_canary = !canary.is_empty()
                && state
                    .site(name.as_str())
                    .is_some_and(|it| canary.selects_site(name, &it.meta.labels));
            tally.total += 1;
            tally.canaries += usize::from(is_canary);
            if deployment.running_revision() == Some(latest) {
                tally.current += 1;
                tally.passed += usize::from(deployment.status.changed_by == latest);
            } else if deployment.has_failed_at(latest) {
                tally.failed.push(deployment);
            } else {
                let is_admitted = deployment.status.admitted_to == latest;
                match (is_admitted, state.reaches_deployment(blueprint, deployment)) {
                    (true, true) => tally.active += 1,
                    (true, false) if deployment.status.is_dirty => tally.lost += 1,
                    (true, false) => tally.absent += 1,
                    (false, true) => tally.candidates.push((is_canary, deployment)),
                    (false, false) => {}
                }
            }
        }
        tally
    }
}
