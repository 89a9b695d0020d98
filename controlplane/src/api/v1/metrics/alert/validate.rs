//! Validates the specs of alert rules, silences and receivers.

use std::fmt::Display;

use novacron_protocol::encoding::tagged;
use novacron_protocol::metrics::alert::{
    AlertCondition, AlertRuleSpec, ReceiverSpec, ReceiverTarget, SilenceSpec,
};
use novacron_protocol::metrics::query::{LabelMatcher, SeriesQuery};
use novacron_protocol::wire::telemetry::catalog;
use serde::Serialize;

use crate::api::http::ApiError;
use crate::api::http::extract::check_bounds;
use crate::telemetry::notify;

/// Maximum encoded size of a spec. It also bounds the lists and texts within.
const SPEC_BYTES_MAX: usize = 8 << 10;

pub(super) fn rule(spec: AlertRuleSpec) -> Result<AlertRuleSpec, ApiError> {
    check_size(&spec)?;
    check_bounds("/spec", &spec)?;
    match &spec.condition {
        AlertCondition::Threshold { query, divide_by, above, below } => {
            check_query("query", query)?;
            divide_by.iter().try_for_each(|query| check_query("divide_by", query))?;
            ensure(above.is_some() || below.is_some(), "condition", "needs `above` or `below`")?;
            ensure(
                above.zip(*below).is_none_or(|(high, low)| low <= high),
                "condition/below",
                "must not be greater than `above`, or the rule would always fire",
            )?;
        }
        AlertCondition::Absence { query } | AlertCondition::Forecast { query, .. } => {
            check_query("query", query)?;
        }
        AlertCondition::Deviation { query, factor, change_min } => {
            check_query("query", query)?;
            ensure(*factor >= 0.0, "condition/factor", "must not be negative")?;
            ensure(*change_min >= 0.0, "condition/change_min", "must not be negative")?;
        }
        AlertCondition::BurnRate { errors, total, objective, factor } => {
            check_query("errors", errors)?;
            check_query("total", total)?;
            ensure((0.0..=1.0).contains(objective), "condition/objective", "must be 0 to 1")?;
            ensure(*factor >= 0.0, "condition/factor", "must not be negative")?;
        }
        AlertCondition::HostUnreachable
        | AlertCondition::RuleFailure
        | AlertCondition::BackupFailed
        | AlertCondition::BackupOverdue
        | AlertCondition::PoolUnhealthy
        | AlertCondition::NotAsDesired
        | AlertCondition::ScheduleFailed => {}
    }
    Ok(spec)
}

pub(super) fn silence(spec: SilenceSpec) -> Result<SilenceSpec, ApiError> {
    check_size(&spec)?;
    check_bounds("/spec", &spec)?;
    check_matchers(&spec.matchers)?;
    ensure(spec.ends_at > spec.starts_at, "ends_at", "must be after starts_at")?;
    let has_pauses = spec.repeat_ms().is_none_or(|ms| ms > (spec.ends_at.0 - spec.starts_at.0).0);
    ensure(has_pauses, "repeat_days", "must be longer than the silence")?;
    Ok(spec)
}

pub(super) fn receiver(spec: ReceiverSpec) -> Result<ReceiverSpec, ApiError> {
    check_size(&spec)?;
    check_matchers(&spec.matchers)?;
    match &spec.target {
        ReceiverTarget::Webhook { url, url_secret } => {
            ensure(
                url.is_some() != url_secret.is_some(),
                "target",
                "needs either url or url_secret",
            )?;
        }
        ReceiverTarget::Smtp { user, .. } => {
            check_bounds("/spec/target", &spec.target)?;
            let is_complete = user.is_some() == spec.secret.is_some();
            ensure(is_complete, "target", "needs both user and secret to log in, or neither")?;
        }
        ReceiverTarget::Alertmanager { .. } => {}
    }
    notify::check(&spec.target).map_err(|error| ApiError::invalid("/spec/target", error))?;
    Ok(spec)
}

fn ensure(is_valid: bool, field: &str, message: impl Display) -> Result<(), ApiError> {
    if is_valid { Ok(()) } else { Err(ApiError::invalid(&format!("/spec/{field}"), message)) }
}

fn check_size(spec: &impl Serialize) -> Result<(), ApiError> {
    if tagged::encoded_len(spec) > SPEC_BYTES_MAX {
        return Err(ApiError::invalid(
            "/spec",
            format!("must total at most {SPEC_BYTES_MAX} bytes"),
        ));
    }
    Ok(())
}

fn check_matchers(matchers: &[LabelMatcher]) -> Result<(), ApiError> {
    let checked = matchers.iter().try_for_each(LabelMatcher::check);
    checked.map_err(|error| ApiError::invalid("/spec/matchers", error.message))
}

fn check_query(field: &str, query: &SeriesQuery) -> Result<(), ApiError> {
    query.check().map_err(|error| {
        ApiError::invalid(&format!("/spec/condition/{field}/{}", error.field), error.message)
    })?;
    let name = &query.metric;
    // The catalog lists only the metrics of agents.
    ensure(
        catalog::find(name).is_some() || name.starts_with("novacron_member_"),
        &format!("condition/{field}/metric"),
        format!("there is no metric {name}; see `novacron metrics list`"),
    )
}
