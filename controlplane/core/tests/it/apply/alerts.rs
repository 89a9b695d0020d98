//! Evaluation of alert rules, silences, and the receivers' queues.

use std::time::Duration;

use novacron_controlplane_core::command::{AlertCommand, HostCommand, VmAction};
use novacron_controlplane_core::controllers::alert::{AlertEvaluator, maintain, queries};
use novacron_controlplane_core::resources::Kind;
use novacron_controlplane_core::resources::actor::Actor;
use novacron_controlplane_core::resources::alert::{OUTBOX_ALERTS_MAX, RULE_ALERTS_MAX};
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, Envelope, State};
use novacron_protocol::UserId;
use novacron_protocol::host::Connectivity;
use novacron_protocol::metrics::alert::{
    Alert, AlertCondition, AlertRuleSpec, AlertSeverity, ReceiverSpec, ReceiverTarget, SilenceSpec,
};
use novacron_protocol::metrics::query::{QueryResult, ResultSeries, SeriesQuery, WindowFunction};
use novacron_protocol::vm::{StopMode, VmState};
use novacron_protocol::{Millis, ObjectId, UtcTime};

use crate::fixture::{Fixture, host, id, name, vm};

/// Hosts h1 and h2 in site `a`, the VM `web` on h1, the rule `test`, and a receiver for everything.
struct AlertLab {
    cluster: Fixture,
    evaluator: AlertEvaluator,
}

const RULE: u128 = 1;
const RECEIVER: u128 = 2;

fn object(n: u128) -> ObjectId {
    ObjectId::from_uuid(id(n))
}

impl AlertLab {
    fn new(condition: AlertCondition, for_ms: u64) -> Self {
        let mut cluster = Fixture::new();
        for n in [1, 2] {
            cluster.add_host(n, 8, 8);
            cluster.label(n, ["site=a"]);
        }
        cluster.run_vm(1, "web", 1);
        let mut lab = Self { cluster, evaluator: AlertEvaluator::default() };
        let (severity, summary) = (AlertSeverity::Warning, "Bad".to_owned());
        lab.create(
            RULE,
            "test",
            AlertRuleSpec { condition, for_ms, severity, summary, disabled: false },
        );
        lab.add_receiver(RECEIVER, "alertname!=");
        lab
    }

    /// Applies a command after a round trip through the log's encoding.
    fn apply(&mut self, command: Command) {
        let bytes = Envelope::system(self.cluster.clock(), command).encode().unwrap();
        self.cluster.apply_envelope(Envelope::decode(&bytes).unwrap()).unwrap();
    }

    fn create<S: Kind<Id = ObjectId>>(&mut self, n: u128, text: &str, spec: S) {
        self.apply(Command::create(Manifest::new(object(n), name(text), spec)));
    }

    fn add_receiver(&mut self, n: u128, matcher: &str) {
        let target = ReceiverTarget::Alertmanager { url: "http://localhost".to_owned() };
        let matchers = vec![matcher.parse().unwrap()];
        self.create(n, &format!("r{n}"), ReceiverSpec { target, secret: None, matchers });
    }

    /// Adds a silence of ten minutes that starts now.
    fn silence(&mut self, matcher: &str, repeat_days: Option<u16>) {
        let [starts_at, ends_at] =
            [0, 600_000].map(|ms| UtcTime(self.cluster.clock() + Millis(ms)));
        let (matchers, comment) = (vec![matcher.parse().unwrap()], String::new());
        self.create(9, "quiet", SilenceSpec { matchers, starts_at, ends_at, repeat_days, comment });
    }

    fn connect(&mut self, n: u128, connectivity: Connectivity) {
        self.apply(HostCommand::SetConnectivity { hosts: vec![(host(n), connectivity)] }.into());
    }

    fn change_leader(&mut self) {
        let restored = State::from_snapshot(&self.cluster.state.to_snapshot().unwrap()).unwrap();
        (self.cluster.state, self.evaluator) = (restored, AlertEvaluator::default());
    }

    /// Runs a round after `seconds`, in which only the rule `test` has query results.
    fn round(&mut self, seconds: u64, results: &[QueryResult]) {
        self.cluster.now += seconds;
        let (now, at) = (Duration::from_secs(self.cluster.now), self.cluster.clock());
        for rule in self.evaluator.start_round(&self.cluster.state) {
            let results = if rule.meta.id == object(RULE) { results } else { &[] };
            if let Some(command) =
                self.evaluator.evaluate(now, at, &self.cluster.state, &rule, results)
            {
                self.apply(command);
            }
        }
        for command in maintain(&self.cluster.state, at) {
            self.apply(command);
        }
        assert!(maintain(&self.cluster.state, at).is_empty());
    }

    /// Empties a receiver's queue, and lists its alerts with `+` for firing and `-` for resolved.
    fn deliver(&mut self, n: u128) -> String {
        let outbox = self.cluster.state.alert_outbox(object(n)).cloned().unwrap_or_default();
        for &id in outbox.pending.keys() {
            self.apply(Command::Alert(AlertCommand::Delivered { receiver: object(n), id }));
        }
        let line = |alert: &Alert| {
            let sign = if alert.ended_at.is_some() { '-' } else { '+' };
            format!("{sign}{} {}", alert.rule, alert.subject())
        };
        outbox.pending.values().flatten().map(line).collect::<Vec<_>>().join(", ")
    }

    fn step(&mut self, seconds: u64, result: QueryResult) -> String {
        self.round(seconds, &[result]);
        self.deliver(RECEIVER)
    }
}

fn query() -> SeriesQuery {
    SeriesQuery::new("load", WindowFunction::Last)
}

fn above_one() -> AlertCondition {
    AlertCondition::Threshold { query: query(), divide_by: None, above: Some(1.0), below: None }
}

fn series(labels: &str, values: &[f64]) -> ResultSeries {
    let pairs = labels.split(' ').map(|pair| pair.split_once('=').unwrap());
    let labels = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
    ResultSeries { labels, values: values.iter().copied().map(Some).collect() }
}

/// A result with the series of the VM `web`, or with none if `values` is empty.
fn web_on(host: &str, values: &[f64]) -> QueryResult {
    let web = series(&format!("vm=web vm_id={} host={host}", vm(1)), values);
    QueryResult {
        series: if values.is_empty() { vec![] } else { vec![web] },
        ..QueryResult::default()
    }
}

fn web(value: f64) -> QueryResult {
    web_on("h1", &[value])
}

fn disks(count: usize, value: f64) -> QueryResult {
    let series = (0..count).map(|n| series(&format!("disk={n:0700}"), &[value])).collect();
    QueryResult { series, ..QueryResult::default() }
}

#[test]
fn alert_fires_after_its_delay_and_survives_migration_and_a_leader_change() {
    let mut lab = AlertLab::new(above_one(), 60_000);
    for value in [2.0, 2.0, 1.0, 2.0, 2.0] {
        assert_eq!(lab.step(30, web(value)), "");
    }
    lab.round(30, &[web(2.0)]);
    lab.change_leader();
    assert_eq!(lab.step(30, web_on("h2", &[3.0])), "+test vm=web");
    assert_eq!(lab.step(300, web_on("h2", &[3.0])), "");
    assert_eq!(lab.step(30, web(0.5)), "-test vm=web");
    let event = lab.cluster.state.events().iter().last().unwrap();
    assert_eq!(event.kind.to_string(), "alert.resolved");
    assert_eq!(event.project, Some(name("default")));
}

#[test]
fn each_condition_fires_only_beyond_its_limit() {
    #[track_caller]
    fn check(condition: &AlertCondition, values: &[&[f64]], detail: Option<&str>) {
        let mut lab = AlertLab::new(condition.clone(), 0);
        assert_eq!(queries(condition, lab.cluster.clock()).len(), values.len());
        lab.round(600, &values.iter().map(|it| web_on("h1", it)).collect::<Vec<_>>());
        let summary = lab.cluster.state.alerts().next().map(|it| it.alert.summary.clone());
        assert_eq!(summary, detail.map(|detail| format!("Bad ({detail})")));
    }
    let ratio = AlertCondition::Threshold {
        query: query(),
        divide_by: Some(query()),
        above: Some(10.0),
        below: Some(0.5),
    };
    check(&ratio, &[&[1.0], &[4.0]], Some("25 % is below 50 %"));
    check(&ratio, &[&[2.0], &[4.0]], None);
    check(&ratio, &[&[20.0], &[0.0]], None);

    for (function, detail) in [
        (WindowFunction::Last, "26.81 MiB is above 1 B"),
        (WindowFunction::Rate, "26.81 MiB/s is above 1 B/s"),
        (WindowFunction::Count, "28110848 is above 1"),
    ] {
        let query = SeriesQuery::new("sent_bytes_total", function);
        let bytes =
            AlertCondition::Threshold { query, divide_by: None, above: Some(1.0), below: None };
        check(&bytes, &[&[28_110_848.0]], Some(detail));
    }

    let absence = AlertCondition::Absence { query: query() };
    check(&absence, &[&[1.0], &[]], Some("no samples for 5m"));
    check(&absence, &[&[1.0], &[0.0]], None);

    let forecast = AlertCondition::Forecast { query: query(), zero_within_ms: 7_200_000 };
    check(&forecast, &[&[3600.0], &[-1.0]], Some("nothing left in 1.0 h"));
    check(&forecast, &[&[0.0], &[0.0]], Some("nothing left in 0.0 h"));
    for slope in [-0.4, 0.0, 1.0] {
        check(&forecast, &[&[3600.0], &[slope]], None);
    }

    let weekly = AlertCondition::Deviation { query: query(), factor: 3.0, change_min: 2.0 };
    check(&weekly, &[&[9.0, 10.0, 12.0, 500.0, 20.0]], Some("20 instead of the usual 11"));
    check(&weekly, &[&[9.0, 10.0, 12.0, 500.0, 17.0]], None);
    check(&weekly, &[&[10.0, 10.0, 11.0]], None);
    check(&weekly, &[&[10.0, 99.0]], None);

    let burn =
        AlertCondition::BurnRate { errors: query(), total: query(), objective: 0.99, factor: 10.0 };
    check(&burn, &[&[10.0], &[2.0], &[10.0], &[3.0]], Some("20.00 % errors"));
    check(&burn, &[&[10.0], &[2.0], &[10.0], &[0.5]], None);
    check(&burn, &[&[0.002], &[0.001], &[0.002], &[0.001]], None);
    check(&burn, &[&[10.0], &[0.5], &[10.0], &[3.0]], None);
}

#[test]
fn stopped_or_just_started_vm_is_not_absent() {
    for (state, seconds) in [(VmState::Stopped, 600), (VmState::Running, 10)] {
        let mut lab = AlertLab::new(AlertCondition::Absence { query: query() }, 0);
        lab.cluster.report(1, state, "").unwrap();
        lab.round(seconds, &[web(1.0), QueryResult::default()]);
        assert_eq!(lab.deliver(RECEIVER), "");
    }
}

#[test]
fn lost_site_is_one_alert_and_freezes_the_alerts_of_its_vms() {
    let (mut lab, nothing) = (AlertLab::new(above_one(), 0), QueryResult::default);
    assert_eq!(lab.step(0, web(2.0)), "+test vm=web");
    for n in [1, 2] {
        lab.connect(n, Connectivity::Disconnected);
        assert_eq!(lab.step(15, nothing()), "");
    }
    assert_eq!(lab.step(600, nothing()), "+host-unreachable site=a");
    lab.connect(1, Connectivity::Connected);
    assert_eq!(lab.step(15, nothing()), "-host-unreachable site=a");
    assert_eq!(lab.step(60, nothing()), "+host-unreachable host=h2 site=a");
    assert_eq!(lab.step(60, nothing()), "-test vm=web");
}

#[test]
fn partial_results_resolve_nothing_and_are_reported() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.step(0, web(2.0));
    let partial = || QueryResult { partial: true, ..web(0.0) };
    assert_eq!(lab.step(15, partial()), "");
    assert_eq!(lab.step(900, partial()), "+rule-failure the cluster");
    assert_eq!(lab.step(15, web(2.0)), "-rule-failure the cluster");
}

#[test]
fn maintenance_window_of_a_host_delays_the_alerts_of_its_vms_every_day() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.silence("host=h1", Some(1));
    assert_eq!(lab.step(0, web(2.0)), "");
    assert_eq!(lab.step(599, web(2.0)), "");
    assert_eq!(lab.step(1, web(2.0)), "+test vm=web");
    assert_eq!(lab.step(10 * 86_400 - 600, web(0.0)), "-test vm=web");
    assert_eq!(lab.step(15, web(2.0)), "");
    assert_eq!(lab.step(15, web(0.0)), "");
}

#[test]
fn ended_silence_is_deleted_after_a_week() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.silence("host=h1", None);
    for left in [1, 0] {
        lab.round(4 * 86_400, &[]);
        assert_eq!(lab.cluster.state.store::<SilenceSpec>().len(), left);
    }
}

#[test]
fn new_receiver_gets_matching_alerts_and_deleting_their_rule_resolves_them() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.step(0, web(2.0));
    lab.add_receiver(3, "site=a");
    lab.add_receiver(4, "severity=critical");
    assert_eq!(lab.step(15, web(2.0)), "");
    lab.apply(Command::delete::<AlertRuleSpec>(object(RULE), None));
    lab.round(15, &[]);
    assert_eq!([3, 4].map(|n| lab.deliver(n)), ["+test vm=web, -test vm=web", ""]);
}

#[test]
fn flood_of_alerts_and_a_dead_receiver_are_bounded() {
    let mut lab = AlertLab::new(above_one(), 0);
    for _ in 0..6 {
        lab.round(15, &[disks(150, 2.0)]);
        assert_eq!(lab.cluster.state.alerts().count(), RULE_ALERTS_MAX);
        assert!(lab.cluster.state.alerts().any(|it| it.alert.summary == "Bad (51 more alerts)"));
        lab.round(15, &[disks(150, 0.0)]);
    }
    let outbox = lab.cluster.state.alert_outbox(object(RECEIVER)).unwrap();
    assert_eq!((outbox.pending.values().flatten().count(), outbox.dropped), (OUTBOX_ALERTS_MAX, 2));
}

#[test]
fn unreadable_host_hides_no_alert_of_another_and_is_not_absent() {
    let partial = |values: &[f64]| QueryResult { partial: true, ..web_on("h1", values) };
    let mut lab = AlertLab::new(above_one(), 60_000);
    assert_eq!(lab.step(0, partial(&[2.0])), "");
    assert_eq!(lab.step(30, partial(&[])), "");
    assert_eq!(lab.step(30, partial(&[2.0])), "+test vm=web");

    let mut lab = AlertLab::new(AlertCondition::Absence { query: query() }, 0);
    lab.round(600, &[web(1.0), partial(&[])]);
    assert_eq!(lab.deliver(RECEIVER), "");
}

#[test]
fn reconnection_without_samples_does_not_repeat_an_absence_alert() {
    let mut lab = AlertLab::new(AlertCondition::Absence { query: query() }, 0);
    let absent = [web(1.0), QueryResult::default()];
    lab.round(600, &absent);
    lab.connect(1, Connectivity::Disconnected);
    lab.connect(1, Connectivity::Connected);
    for _ in 0..8 {
        lab.round(60, &absent);
    }
    assert_eq!(lab.deliver(RECEIVER), "+test vm=web");
}

#[test]
fn flood_of_silenced_alerts_leaves_room_for_others() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.silence("disk!=", None);
    let mut result = disks(150, 2.0);
    result.series.extend(web(2.0).series);
    assert_eq!(lab.step(0, result), "+test vm=web");
}

#[test]
fn overflow_alert_reaches_the_receivers_of_the_omitted_alerts() {
    let mut lab = AlertLab::new(above_one(), 0);
    lab.add_receiver(3, "site=a");
    lab.add_receiver(4, "site=b");
    for value in [2.0, 2.0, 2.0, 0.0] {
        let mut result = disks(RULE_ALERTS_MAX, value);
        result.series.extend(web(value).series);
        lab.round(15, &[result]);
    }
    let overflow = "+test alert_overflow=true, -test alert_overflow=true";
    assert_eq!([3, 4].map(|n| lab.deliver(n)), [overflow, ""]);
}

#[test]
fn absence_alert_lasts_until_the_vm_reports_or_stops() {
    let nothing = QueryResult::default;
    let day = |lab: &mut AlertLab, result: QueryResult| {
        for _ in 0..8 {
            lab.round(3 * 3_600, &[result.clone(), result.clone()]);
        }
        lab.deliver(RECEIVER)
    };
    for (state, result) in [
        (VmState::Running, web(1.0)),
        (VmState::Running, web_on("h1 device=vdb", &[1.0])),
        (VmState::Stopped, nothing()),
    ] {
        let mut lab = AlertLab::new(AlertCondition::Absence { query: query() }, 0);
        lab.round(600, &[web(1.0), nothing()]);
        lab.change_leader();
        assert_eq!(day(&mut lab, nothing()), "+test vm=web");
        if state == VmState::Stopped {
            lab.cluster.act(1, VmAction::Stop(StopMode::Force), 9).unwrap();
        }
        lab.cluster.report(1, state, "").unwrap();
        assert_eq!(day(&mut lab, result), "-test vm=web");
    }
}

#[test]
fn drained_host_raises_no_alert_until_it_is_uncordoned() {
    let (mut lab, nothing) = (AlertLab::new(above_one(), 0), QueryResult::default);
    for n in [1, 2] {
        lab.apply(HostCommand::Cordon { host: host(n), reason: "new disks".to_owned() }.into());
    }
    let mut switch_off = |n| {
        lab.connect(3 - n, Connectivity::Connected);
        lab.connect(n, Connectivity::Disconnected);
        lab.round(15, &[]);
        lab.step(120, nothing())
    };
    assert_eq!(switch_off(1), "+host-unreachable host=h1 site=a", "h1 still has a VM");
    assert_eq!(switch_off(2), "-host-unreachable host=h1 site=a");
    lab.apply(HostCommand::Uncordon { host: host(2) }.into());
    assert_eq!(lab.step(15, nothing()), "+host-unreachable host=h2 site=a");
}

#[test]
fn site_in_maintenance_is_silent_unless_a_host_failed_its_reboot() {
    for (reason, sent) in [("new rack", ""), ("rolling reboot", "+host-unreachable site=a")] {
        let mut lab = AlertLab::new(above_one(), 0);
        lab.cluster.act(1, VmAction::Stop(StopMode::Force), 9).unwrap();
        for (n, reason) in [(1, "new rack"), (2, reason)] {
            lab.apply(HostCommand::Cordon { host: host(n), reason: reason.to_owned() }.into());
            lab.connect(n, Connectivity::Disconnected);
        }
        lab.round(15, &[]);
        assert_eq!(lab.step(120, QueryResult::default()), sent);
    }
}

#[test]
fn silence_is_reported_once_its_author_is_gone() {
    let mut lab = Fixture::new();
    let [starts_at, ends_at] = [0, 600_000].map(|ms| UtcTime(lab.clock() + Millis(ms)));
    let (matchers, comment) = (vec!["vm=db".parse().unwrap()], String::new());
    let spec = SilenceSpec { matchers, starts_at, ends_at, repeat_days: Some(1), comment };
    let silence = Manifest::new(ObjectId::from_uuid(id(9)), name("quiet"), spec);
    let admin = lab.state.users().next().unwrap().meta.id;
    let mut save = |user, command| {
        let actor = Actor::User { id: user, name: name("ann") };
        lab.apply_envelope(Envelope::from_actor(lab.clock(), actor, command)).unwrap();
        lab.conditions().iter().any(|it| it.contains("author-gone"))
    };
    assert!(save(UserId::from_uuid(id(77)), Command::create(silence.clone())));
    assert!(!save(admin, Command::update(silence, None)));
}
