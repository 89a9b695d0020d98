//! The conditions of blueprints and Git sources.

use novacron_protocol::blueprint::RolloutPhase;

use super::Survey;
use crate::resources::blueprint::{Blueprint, GitSource};

pub(super) fn halted(_: &Survey<'_>, blueprint: &Blueprint) -> Option<String> {
    let reason = blueprint.halt_reason()?;
    Some(format!("the rollout of {blueprint} has halted: {reason}"))
}

/// Leaves out the sites that a halted rollout explains, if they have been rolled back.
pub(super) fn failed_sites(
    Survey { state, .. }: &Survey<'_>,
    blueprint: &Blueprint,
) -> Option<String> {
    let failed = state.deployments_of(blueprint.meta.id).filter_map(|deployment| {
        let status = &deployment.status;
        let is_explained = blueprint.status.phase == RolloutPhase::Halted
            && deployment.has_failed_at(blueprint.status.latest)
            && (!status.is_dirty || status.attempt.is_some());
        let failure = state.deployment_failure(blueprint, deployment).filter(|_| !is_explained)?;
        Some(format!("{}: {}", deployment.spec.site, failure.reason))
    });
    let (count, first) = count_with_first(failed)?;
    Some(format!("{blueprint} has failed in {count} site(s), such as {first}"))
}

pub(super) fn drifted_sites(survey: &Survey<'_>, blueprint: &Blueprint) -> Option<String> {
    let deployments = survey.state.deployments_of(blueprint.meta.id);
    let drifted = deployments
        .filter_map(|it| Some(format!("{}: {}", it.spec.site, it.status.drift.first()?)));
    let (count, first) = count_with_first(drifted)?;
    Some(format!("{count} site(s) differ from {blueprint}, such as {first}"))
}

pub(super) fn lacks_user(survey: &Survey<'_>, blueprint: &Blueprint) -> Option<String> {
    let is_gone = survey.state.user(blueprint.spec.user).is_none_or(|user| user.spec.disabled);
    is_gone.then(|| format!("{blueprint} cannot be applied: its user is disabled or deleted"))
}

pub(super) fn orphans(survey: &Survey<'_>, blueprint: &Blueprint) -> Option<String> {
    let (count, first) = count_with_first(survey.state.orphans_of(blueprint).into_iter())?;
    Some(format!("{blueprint} no longer describes {count} of its resources, such as {first}"))
}

pub(super) fn source_failed(_: &Survey<'_>, source: &GitSource) -> Option<String> {
    let error = source.status.error.as_ref().filter(|_| !source.spec.settings.paused)?;
    Some(format!("{source} has failed: {error}"))
}

fn count_with_first<T>(mut items: impl Iterator<Item = T>) -> Option<(usize, T)> {
    let first = items.next()?;
    Some((1 + items.count(), first))
}
