//! The soak test's VMs, schedules and requests, and the state that the requests should produce.
//!
//! Every change switches a setting between two states, so the amount of live data is bounded and
//! any lasting growth of resource use is a leak.

use std::time::Duration;
use std::{fmt, fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_api::operation::OperationStatus;
use novacron_api::schedule::RunList;
use novacron_protocol::schedule::RunState;
use rand::RngExt;
use rand::rngs::StdRng;

use super::CONVERGE_LIMIT;
use crate::chaos::RequestOutcome;
use crate::lab::cli::Cli;
use crate::lab::{Lab, guest};
use crate::wait;

/// A setting with two states. It is on if the output of `query` contains `marker`.
struct Setting {
    /// Settings of one client change one after another; the clients run concurrently.
    client: usize,
    turn_on: &'static str,
    turn_off: &'static str,
    query: &'static str,
    marker: &'static str,
}

const fn setting(client: usize, lines: [&'static str; 4]) -> Setting {
    let [turn_on, turn_off, query, marker] = lines;
    Setting { client, turn_on, turn_off, query, marker }
}

const CLIENTS: usize = 3;
#[rustfmt::skip]
const SETTINGS: [Setting; 11] = [
    setting(0, ["vm migrate web --to h2", "vm migrate web --to h1",
                "vm show web -o json", r#""name": "h2""#]),
    setting(0, ["vm snapshot create web extra", "vm snapshot delete web extra",
                "vm snapshot list web", "extra"]),
    setting(0, ["vm stop web", "vm start web",
                "vm show web -o json", r#""target": "stopped""#]),
    setting(1, ["vm create extra --image sector --memory 64MiB --network apps", "vm delete extra",
                "vm list", "extra"]),
    setting(1, ["volume create extra --size 8MiB --pool shared", "volume delete extra",
                "volume list", "extra"]),
    setting(1, ["group scale farm 1", "group scale farm 0",
                "group show farm -o json", r#""size": 1"#]),
    setting(2, ["project create extra", "project delete extra",
                "project list", "extra"]),
    setting(2, ["user create extra --service", "user delete extra",
                "user list", "extra"]),
    setting(2, ["secret create extra --file /proc/version", "secret delete extra",
                "secret list", "extra"]),
    setting(2, ["network create extra --vxlan --subnet 10.3.0.0/24", "network delete extra",
                "network list", "extra"]),
    setting(2, ["security-group allow db --ingress tcp:8080@role=web",
                "security-group revoke db --ingress tcp:8080@role=web",
                "security-group list", "tcp:8080"]),
];
/// Requests that change no setting, with the client that sends them at the end of every round.
const OTHER_REQUESTS: [(usize, &str); 6] = [
    (1, "backup create db"),
    (1, "repository prune default --immediate"),
    (2, "metrics query novacron_vm_cpu_seconds_total --function rate --since 30m --step 1m"),
    (2, "alert list"),
    (2, "event list"),
    (2, "audit list"),
];
/// Each schedule runs once a minute.
const SCHEDULES: [(&str, &str); 3] = [
    ("backup", "--selector role=web"),
    ("snapshot", "--selector role=replicated --keep 1"),
    ("prune", ""),
];
/// Reads fail while the guest's kernel powers off, which the counter would report as damage.
const STOP_COUNTER_AT_SHUTDOWN: &str = "sed -i \"2i kill $!\" /etc/acpi/PWRF/00000080\n";
const ALERT_RULE: &str = "\
kind: alert-rule
name: always-firing
spec:
  summary: The host has CPUs
  condition: {type: threshold, query: {metric: novacron_host_cpus}, above: 0}
";
/// Number of backups of each VM that pruning keeps.
pub(super) const BACKUPS_KEPT: usize = 2;
/// Address of the VM `db`, which echoes TCP connections from `web`.
pub(super) const DB_ADDRESS: &str = "10.2.0.11";

/// Runs the CLI with the words of `line` as arguments.
pub(super) fn run(cli: &Cli, line: &str) -> Result<String> {
    cli.run(&Vec::from_iter(line.split_whitespace()))
}

/// Creates the objects that last for the whole run. The guests `db`, `replicated` and `web` each
/// write and verify a counter on their disk.
pub(super) fn set_up(lab: &mut Lab) -> Result<()> {
    lab.start_network_services()?;
    lab.add_repository()?;
    lab.add_shared_pool("shared")?;
    let fleet = lab.fleet();
    fleet.import_with_disk("linux", &lab.guest, guest::WITH_DHCP)?;
    fleet.import_disk("sector", &lab.guest)?;
    let (counter, rule) = (lab.dir().join("counter"), lab.dir().join("rule.yaml"));
    // One write per second leaves CPU time for the daemons.
    let script = include_str!("../../guest/counter").replace("sleep 0.1", "sleep 1");
    fs::write(&counter, script + STOP_COUNTER_AT_SHUTDOWN)?;
    fs::write(&rule, ALERT_RULE)?;
    // The group's guests ignore a shutdown request.
    let template = lab.dir().join("farm.toml");
    fs::write(&template, "image = 'sector'\nmemory = '64MiB'\nstop_timeout = '2s'")?;
    let create = |vm: &str, options: &str| {
        let common = "--image linux --memory 128MiB --user-data-secret counter";
        format!("vm create {vm} --label role={vm} {common} {options}")
    };
    for line in [
        format!("secret create counter --file {}", counter.display()),
        format!("apply -f {}", rule.display()),
        format!("repository edit default --min-age-hours 0 --keep-last {BACKUPS_KEPT}"),
        "network create apps --vxlan --nat --subnet 10.2.0.0/24".to_owned(),
        "security-group create db --selector role=db --ingress tcp:7@role=web".to_owned(),
        format!("group create farm --size 0 --delete-disks --file {}", template.display()),
        create("web", "--network apps"),
        create("db", &format!("--network apps={DB_ADDRESS} --pool shared --ha=restart")),
        create("replicated", "--network apps --replicate 1m --ha=restart"),
    ] {
        run(&fleet.cli, &line)?;
    }
    // The setting for migration must start in its off state.
    if fleet.vm("web")?.host.is_some_and(|host| host.name.as_str() != "h1") {
        run(&fleet.cli, "vm migrate web --to h1")?;
    }
    for vm in ["web", "db", "replicated"] {
        fleet.wait_address(vm, CONVERGE_LIMIT)?;
    }
    // The first replica may predate the guest's first write.
    let replica_time = || anyhow::Ok(fleet.vm("replicated")?.replica.and_then(|it| it.at));
    let first = wait::until("the first replica", CONVERGE_LIMIT, replica_time)?;
    wait::for_true("the second replica", CONVERGE_LIMIT, || Ok(replica_time()? > Some(first)))
}

pub(super) fn start_schedules(lab: &Lab) -> Result<()> {
    SCHEDULES.into_iter().try_for_each(|(action, options)| {
        let line = format!("schedule create {action} {action} {options} --cron");
        lab.cli().run(&Vec::from_iter(line.split_whitespace().chain(["* * * * *"]))).map(drop)
    })
}

/// Pauses each schedule once it has succeeded, and waits until its runs have ended.
pub(super) fn stop_schedules(lab: &Lab) -> Result<()> {
    let fleet = lab.fleet();
    for (name, _) in SCHEDULES {
        let has_run = |state| {
            let runs: RunList = fleet.cli.json(&["schedule", "history", name])?;
            anyhow::Ok(runs.items.iter().any(|run| run.state == state))
        };
        let description = format!("a successful run of the schedule {name}");
        wait::for_true(&description, CONVERGE_LIMIT, || has_run(RunState::Succeeded))?;
        fleet.cli.run(&["schedule", "pause", name])?;
        let description = format!("the runs of the schedule {name} to end");
        wait::for_true(&description, CONVERGE_LIMIT, || Ok(!has_run(RunState::Running)?))?;
    }
    wait::for_true("every operation to end", CONVERGE_LIMIT, || {
        Ok(fleet.operations()?.iter().all(|it| it.status != OperationStatus::Running))
    })
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Request {
    line: &'static str,
    /// Index of the setting that the request switches.
    setting: Option<usize>,
    delay: Duration,
}

/// The requests of one client in one round.
#[derive(Debug, Default)]
pub(super) struct Batch(Vec<Request>);

impl Batch {
    /// Sends the requests in order, and waits for the result of each.
    pub(super) fn send(&self, cli: &Cli) -> Vec<(Request, RequestOutcome)> {
        let send = |request: &Request| {
            thread::sleep(request.delay);
            let result = run(cli, request.line).inspect_err(|error| println!("  {error:#}"));
            (*request, result.map_or(RequestOutcome::Lost, |_| RequestOutcome::Acknowledged))
        };
        self.0.iter().map(send).collect()
    }
}

/// The expected state of the settings.
#[derive(Debug, Default)]
pub(super) struct Workload {
    /// Whether each setting is on; `None` after a failed request, which may have taken effect.
    expected: [Option<bool>; SETTINGS.len()],
    acknowledged: usize,
    failed: usize,
}

impl Workload {
    pub(super) fn new() -> Self {
        Self { expected: [Some(false); SETTINGS.len()], ..Self::default() }
    }

    /// Draws the requests of a round, which switch all settings or a random subset.
    pub(super) fn draw(&self, rng: &mut StdRng, switch_all: bool) -> [Batch; CLIENTS] {
        let mut batches: [Batch; CLIENTS] = Default::default();
        for (at, setting) in SETTINGS.iter().enumerate() {
            let is_on = self.expected[at] == Some(true);
            let line = if is_on { setting.turn_off } else { setting.turn_on };
            let delay = DELAY_MAX.mul_f64(rng.random());
            if rng.random_ratio(2, 3) || switch_all {
                batches[setting.client].0.push(Request { line, setting: Some(at), delay });
            }
        }
        for (client, line) in OTHER_REQUESTS {
            batches[client].0.push(Request { line, setting: None, delay: Duration::ZERO });
        }
        batches
    }

    /// Records the outcomes of a round, and returns the number of failed requests.
    pub(super) fn record(&mut self, outcomes: &[(Request, RequestOutcome)]) -> usize {
        let mut failed = 0;
        for (request, outcome) in outcomes {
            let is_acknowledged = *outcome == RequestOutcome::Acknowledged;
            failed += usize::from(!is_acknowledged);
            if let Some(at) = request.setting {
                self.expected[at] = is_acknowledged.then_some(request.line == SETTINGS[at].turn_on);
            }
        }
        self.acknowledged += outcomes.len() - failed;
        self.failed += failed;
        failed
    }

    /// Checks that no acknowledged change is lost, and learns the effect of failed requests.
    pub(super) fn compare(&mut self, cli: &Cli) -> Result<()> {
        let mut found = self.expected;
        for (setting, state) in SETTINGS.iter().zip(&mut found) {
            let output = run(cli, setting.query).context("read a setting")?;
            let is_on = output.contains(setting.marker);
            let lost = if is_on { setting.turn_off } else { setting.turn_on };
            ensure!(*state.get_or_insert(is_on) == is_on, "`{lost}` is lost:\n{output}");
        }
        self.expected = found;
        Ok(())
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} requests acknowledged, {} failed in faults", self.acknowledged, self.failed)
    }
}

/// Maximum pause before a request, which spreads a client's requests around the start of a fault.
const DELAY_MAX: Duration = Duration::from_millis(1_500);
