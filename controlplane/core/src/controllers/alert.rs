//! Decides when alerts fire and resolve.
//!
//! The leader keeps one [`AlertEvaluator`] per term. In each round it runs the [`queries`] of each
//! rule from [`AlertEvaluator::start_round`], passes the results to [`AlertEvaluator::evaluate`],
//! and ends with [`maintain`]. Timers are not replicated, so they restart with a new leader.

mod condition;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use novacron_protocol::host::Connectivity;
use novacron_protocol::metrics::alert::{Alert, AlertCondition, SilenceSpec};
use novacron_protocol::metrics::query::{QueryResult, SeriesLabels};
use novacron_protocol::{LogIndex, Millis, Name, Timestamp, UtcTime};

use self::condition::Findings;
use crate::command::{AlertCommand, Command};
use crate::conditions::{CONDITIONS, GENERAL_RULE, Survey};
use crate::resources::alert::{AlertRule, FiringAlert, RULE_ALERTS_MAX, overflow_labels};
use crate::resources::host::Host;
use crate::state::State;

pub use self::condition::queries;

/// How long an alert keeps firing without data. This bridges restarts and reconnections.
const NO_DATA_GRACE: Duration = Duration::from_secs(120);
/// How long a silence is kept after its end.
const SILENCE_RETENTION: Millis = Millis(7 * 24 * 3_600_000);
/// Limit on an alert's labels. With [`SUMMARY_BYTES_MAX`], it lets a rule replace all its alerts
/// in one Raft command.
const LABELS_BYTES_MAX: usize = 768;
const SUMMARY_BYTES_MAX: usize = 512;

/// The leader's timers for all enabled rules.
#[derive(Debug, Default)]
pub struct AlertEvaluator {
    rules: BTreeMap<Name, RuleProgress>,
}

#[derive(Debug, Default)]
struct RuleProgress {
    generation: LogIndex,
    rounds_to_skip: u32,
    /// Since when each series has met the condition.
    met_since: BTreeMap<SeriesLabels, Duration>,
    /// Since when each firing alert has had no data.
    missing_since: BTreeMap<SeriesLabels, Duration>,
    /// Why the latest evaluation failed.
    error: Option<String>,
}

impl AlertEvaluator {
    /// Returns the rules to evaluate in this round, in order. Rules that read much history skip
    /// rounds, but a new or edited rule is due at once.
    pub fn start_round(&mut self, state: &State) -> Vec<AlertRule> {
        let (mut previous, mut due) = (std::mem::take(&mut self.rules), Vec::new());
        for rule in state.alert_rules().into_iter().filter(|rule| !rule.spec.disabled) {
            let (name, generation) = (rule.meta.name.clone(), rule.meta.generation);
            let known = previous.remove(&name).filter(|it| it.generation == generation);
            let mut progress = RuleProgress { generation, ..known.unwrap_or_default() };
            if progress.rounds_to_skip == 0 {
                progress.rounds_to_skip = match rule.spec.condition {
                    AlertCondition::Forecast { .. } | AlertCondition::Deviation { .. } => 20,
                    AlertCondition::Absence { .. }
                    | AlertCondition::BackupOverdue
                    | AlertCondition::NotAsDesired => 4,
                    _ => 1,
                };
                due.push(rule);
            }
            progress.rounds_to_skip -= 1;
            self.rules.insert(name, progress);
        }
        due.sort_by_key(|rule| match rule.spec.condition {
            AlertCondition::HostUnreachable => 0,
            AlertCondition::RuleFailure => 2,
            _ => 1,
        });
        due
    }

    /// Records that a query of `rule` failed. The rule's alerts stay as they are.
    pub fn handle_error(&mut self, rule: &AlertRule, error: String) {
        self.rules.entry(rule.meta.name.clone()).or_default().error = Some(error);
    }

    /// Returns the command that updates the alerts of `rule`, if any change. `now` is monotonic
    /// time, and `results` answer the rule's [`queries`] for the wall-clock time `at`.
    pub fn evaluate(
        &mut self,
        now: Duration,
        at: Timestamp,
        state: &State,
        rule: &AlertRule,
        results: &[QueryResult],
    ) -> Option<Command> {
        let is_partial = results.iter().any(|result| result.partial);
        if is_partial {
            self.handle_error(rule, "some hosts' metrics are unavailable".to_owned());
            if !condition::tolerates_partial_results(&rule.spec.condition) {
                return None;
            }
        }
        let no_alerts = BTreeMap::new();
        let firing = state.alerts.firing.get(&rule.meta.name).unwrap_or(&no_alerts);
        let sites = lost_sites(state);
        let is_cut_off = |labels: &SeriesLabels| match state.alert_host(labels) {
            Some(host) => is_unreachable(host),
            None => labels.get("site").is_some_and(|site| sites.contains_key(site.as_str())),
        };
        let (findings, grace) = match &rule.spec.condition {
            AlertCondition::HostUnreachable => (unreachable_hosts(state, &sites), Duration::ZERO),
            AlertCondition::BackupFailed => conditions(state, at, "backup-failed"),
            AlertCondition::BackupOverdue => conditions(state, at, "backup-overdue"),
            AlertCondition::ScheduleFailed => conditions(state, at, "schedule-failed"),
            AlertCondition::PoolUnhealthy => conditions(state, at, "pool-unhealthy"),
            AlertCondition::NotAsDesired => conditions(state, at, GENERAL_RULE),
            AlertCondition::RuleFailure => (self.failures(), Duration::ZERO),
            other => {
                let mut findings = condition::check(other, results, firing, state, at);
                findings.retain(|labels, _| !is_cut_off(labels));
                (findings, NO_DATA_GRACE)
            }
        };
        let progress = self.rules.entry(rule.meta.name.clone()).or_default();
        let before = std::mem::take(progress);
        (progress.generation, progress.rounds_to_skip) = (before.generation, before.rounds_to_skip);
        if is_partial {
            progress.error.clone_from(&before.error);
            progress.met_since.clone_from(&before.met_since);
            progress.met_since.retain(|labels, _| !findings.contains_key(labels));
        }

        let overflow = overflow_labels();
        let (mut fired, mut resolved, mut room) = (Vec::new(), Vec::new(), RULE_ALERTS_MAX - 1);
        for (labels, known) in firing.iter().filter(|(labels, _)| **labels != overflow) {
            let continues = match findings.get(labels) {
                _ if is_partial => true,
                Some(detail) => detail.is_some(),
                None if is_cut_off(labels) => true,
                None => {
                    let since = before.missing_since.get(labels).copied().unwrap_or(now);
                    progress.missing_since.insert(labels.clone(), since);
                    now.saturating_sub(since) < grace
                }
            };
            // Receivers are chosen by severity, so another severity makes a new alert.
            if continues && known.alert.severity == rule.spec.severity {
                room = room.saturating_sub(1);
            } else {
                resolved.push(labels.clone());
            }
        }

        let (mut omitted, mut any_pending) = (Vec::new(), false);
        for (labels, detail) in findings {
            let Some(detail) = detail else { continue };
            let since = before.met_since.get(&labels).copied().unwrap_or(now);
            progress.met_since.insert(labels.clone(), since);
            if firing.contains_key(&labels) {
                continue;
            }
            if now.saturating_sub(since) < Duration::from_millis(rule.spec.for_ms) {
                any_pending = true;
                continue;
            }
            let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
            let alert = new_alert(rule, labels, &detail, at);
            // Silenced alerts must leave room for those that someone will be notified of.
            let is_silenced = state.is_silenced(&alert, at);
            let reserved = if is_silenced { RULE_ALERTS_MAX / 2 } else { 0 };
            if room > reserved && bytes <= LABELS_BYTES_MAX {
                room -= 1;
                fired.push(alert);
            } else if !is_silenced {
                omitted.push(alert);
            }
        }
        match (firing.contains_key(&overflow), omitted.len()) {
            (false, count @ 1..) => {
                fired.push(new_alert(rule, overflow, &format!("{count} more alerts"), at));
            }
            // After a leader change, the omitted alerts are pending again.
            (true, 0) if !any_pending && !is_partial => resolved.push(overflow),
            _ => {}
        }
        let (rule, changed) = (rule.meta.name.clone(), !fired.is_empty() || !resolved.is_empty());
        // This postpones the transition to the next evaluation, at most once per receiver.
        let routing = route_overflow(state, rule.clone(), omitted, at);
        routing.or(changed.then_some(Command::Alert(AlertCommand::Transition {
            rule,
            fired,
            resolved,
        })))
    }

    /// Reports all failing rules as one finding, because they usually have a common cause.
    fn failures(&self) -> Findings {
        let mut errors =
            self.rules.iter().filter_map(|(rule, it)| Some((rule, it.error.as_ref()?)));
        let detail = errors.next().map(|(rule, error)| match errors.count() {
            0 => format!("{rule}: {error}"),
            more => format!("{rule} and {more} more: {error}"),
        });
        Findings::from([(SeriesLabels::new(), detail)])
    }
}

/// Returns the commands that resolve the alerts of deleted and disabled rules, queue alerts after
/// a silence or for a new receiver, and delete old silences.
pub fn maintain(state: &State, at: Timestamp) -> Vec<Command> {
    // Use the time at which the commands will be applied, so that they have an effect.
    let (rules, at) = (state.alert_rules(), at.max(state.clock()));
    let mut commands = Vec::new();
    for (rule, alerts) in &state.alerts.firing {
        let is_enabled = rules.iter().any(|it| it.meta.name == *rule && !it.spec.disabled);
        if !is_enabled || alerts.values().any(|it| !state.receivers_to_notify(it, at).is_empty()) {
            let resolved = if is_enabled { Vec::new() } else { alerts.keys().cloned().collect() };
            let (rule, fired) = (rule.clone(), Vec::new());
            commands.push(Command::Alert(AlertCommand::Transition { rule, fired, resolved }));
        }
    }
    for silence in state.store::<SilenceSpec>().iter() {
        if silence.spec.repeat_days.is_none() && at - silence.spec.ends_at.0 > SILENCE_RETENTION {
            let expected = Some(silence.meta.generation);
            commands.push(Command::delete::<SilenceSpec>(silence.meta.id, expected));
        }
    }
    commands
}

/// Returns the command that sends a rule's overflow alert to the receivers of the `omitted` alerts.
/// It has no project, site or host, so their matchers may not select it.
fn route_overflow(
    state: &State,
    rule: Name,
    omitted: Vec<Alert>,
    at: Timestamp,
) -> Option<Command> {
    let overflow = state.alerts.firing.get(&rule)?.get(&overflow_labels())?;
    let mut receivers = BTreeSet::new();
    for alert in omitted {
        let firing = FiringAlert { alert, notified: overflow.notified.clone() };
        receivers.extend(state.receivers_to_notify(&firing, at));
    }
    let is_due = !receivers.is_empty() && !state.is_silenced(&overflow.alert, at);
    let receivers = receivers.into_iter().collect();
    is_due.then_some(Command::Alert(AlertCommand::Overflow { rule, receivers }))
}

fn new_alert(rule: &AlertRule, labels: SeriesLabels, detail: &str, at: Timestamp) -> Alert {
    let mut summary = format!("{} ({detail})", rule.spec.summary);
    while summary.len() > SUMMARY_BYTES_MAX {
        summary.pop();
    }
    let (rule, severity) = (rule.meta.name.clone(), rule.spec.severity);
    Alert { rule, severity, labels, summary, started_at: UtcTime(at), ended_at: None }
}

/// Finds the conditions that the built-in `rule` reports. They resolve without a grace period.
fn conditions(state: &State, now: Timestamp, rule: &str) -> (Findings, Duration) {
    let (survey, mut findings) = (Survey { state, now, includes: &|_| true }, Findings::new());
    for kind in CONDITIONS.iter().filter(|kind| kind.rule == Some(rule)) {
        for condition in kind.find(&survey) {
            let mut labels = condition.labels();
            labels.extend(
                (rule == GENERAL_RULE).then(|| ("condition".to_owned(), kind.name.to_owned())),
            );
            findings.insert(labels, Some(condition.message));
        }
    }
    (findings, Duration::ZERO)
}

fn is_unreachable(host: &Host) -> bool {
    matches!(host.status.connectivity, Connectivity::Disconnected | Connectivity::Down)
}

/// Counts the unreachable hosts of each site that has no connected host.
fn lost_sites(state: &State) -> BTreeMap<&str, usize> {
    let mut sites = BTreeMap::new();
    for site in state.hosts().filter(|host| is_unreachable(host)).filter_map(Host::site) {
        *sites.entry(site).or_insert(0) += 1;
    }
    for site in state.hosts().filter(|host| host.is_connected()).filter_map(Host::site) {
        sites.remove(site);
    }
    sites
}

fn unreachable_hosts(state: &State, lost_sites: &BTreeMap<&str, usize>) -> Findings {
    let finding = |host: &Host| {
        let mut labels = SeriesLabels::new();
        labels.extend(host.site().map(|site| ("site".to_owned(), site.to_owned())));
        if let Some(count @ 2..) = host.site().and_then(|site| lost_sites.get(site)).copied() {
            return (labels, Some(format!("all {count} hosts of the site are unreachable")));
        }
        labels.insert("host".to_owned(), host.meta.name.to_string());
        (labels, Some(format!("{host} is {}", host.status.connectivity.as_str())))
    };
    state.hosts().filter(|host| is_unreachable(host)).map(finding).collect()
}
