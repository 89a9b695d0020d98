//! Workload generator and checker for the chaos test, which kills processes during random requests.
//! The module is pure, so that the checker can be tested on its own.
//!
//! Each VM has at most one request in flight. An acknowledged request therefore has one valid
//! outcome, and a request with a lost response has two.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use novacron_protocol::vm::TargetState;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;

/// A request, such as start or delete, that the chaos test sends for one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmRequest {
    pub vm: String,
    pub command: Verb,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    Create,
    Start,
    Stop,
    ForceStop,
    Restart,
    Delete,
}

/// The process to kill with SIGKILL. Hosts are indexed from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Victim {
    Leader,
    Follower,
    Agent(usize),
    Libvirtd(usize),
}

/// One iteration of the chaos test: concurrent VM requests, and a process to kill while they run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Round {
    pub requests: Vec<VmRequest>,
    pub victim: Victim,
    /// Delay between sending the VM requests and killing the victim process.
    pub kill_after: Duration,
    /// Delay between killing the victim process and restarting it.
    pub dead_for: Duration,
}

/// Outcome of a request, as seen by the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RequestOutcome {
    Acknowledged,
    /// The request failed or timed out, and may or may not have been applied.
    Lost,
}

/// Expected state of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ExpectedVm {
    /// The VM's expected power state; [`TargetState::Absent`] for a deleted VM.
    target: TargetState,
    /// How often the guest has booted since it was created.
    boots: u32,
}

/// Expected state of the fleet.
#[derive(Debug, Clone, Default)]
pub struct Model {
    vms: BTreeMap<String, ExpectedVm>,
    /// Alternative expected state of each VM whose request got no response. The VM has this state
    /// if the request took effect, and the state in `vms` otherwise.
    also: BTreeMap<String, ExpectedVm>,
    acknowledged: usize,
    lost: usize,
}

/// State of the fleet as observed after an iteration of the chaos test.
#[derive(Debug, Clone, Default)]
pub struct ObservedFleet {
    /// VMs listed by the control plane, by name.
    pub vms: BTreeMap<String, ObservedVm>,
    /// Each host's libvirt domains by UUID. The value is `true` if the domain is running.
    pub domains: Vec<BTreeMap<String, bool>>,
    /// Number of finished operations.
    pub operations_ended: usize,
    pub operations_open: Vec<String>,
    /// Leaders reported by the members, by term.
    pub leaders: BTreeMap<u64, BTreeSet<String>>,
}

/// Observed state of one VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ObservedVm {
    pub uuid: String,
    /// Whether the control plane reports the VM as running.
    pub is_running: bool,
    /// Number of boots in the VM's serial console log; `None` if the log was not read.
    pub boots: Option<u32>,
}

impl Round {
    /// Picks random VM requests that are valid for the VM states in `model`, and a random process
    /// to kill.
    pub fn draw(rng: &mut StdRng, model: &Model, hosts: usize) -> Self {
        let mut requests = Vec::new();
        let mut names: Vec<String> = (1..=VMS).map(|number| format!("chaos-{number}")).collect();
        for _ in 0..rng.random_range(1..=REQUESTS_MAX) {
            let vm = names.swap_remove(rng.random_range(0..names.len()));
            let command =
                *model.valid_verbs(&vm).choose(rng).expect("every state has a valid verb");
            requests.push(VmRequest { vm, command });
        }
        let victim = match rng.random_range(0..4) {
            0 => Victim::Leader,
            1 => Victim::Follower,
            2 => Victim::Agent(rng.random_range(0..hosts)),
            _ => Victim::Libvirtd(rng.random_range(0..hosts)),
        };
        let mut up_to = |limit: Duration| limit.mul_f64(rng.random());
        Self { requests, victim, kill_after: up_to(KILL_AFTER_MAX), dead_for: up_to(DEAD_FOR_MAX) }
    }
}

impl Model {
    fn valid_verbs(&self, vm: &str) -> &'static [Verb] {
        match self.vms.get(vm).map(|expected| expected.target) {
            None | Some(TargetState::Absent | TargetState::Paused) => &[Verb::Create],
            Some(TargetState::Stopped) => &[Verb::Start, Verb::Start, Verb::Delete],
            Some(TargetState::Running) => {
                &[Verb::Stop, Verb::ForceStop, Verb::Restart, Verb::Restart, Verb::Delete]
            }
        }
    }

    /// Records a request and its outcome.
    pub fn record(&mut self, request: &VmRequest, response: RequestOutcome) {
        let absent = ExpectedVm { target: TargetState::Absent, boots: 0 };
        let before = self.vms.get(&request.vm).cloned().unwrap_or(absent);
        let boots = before.boots;
        let after = match request.command {
            Verb::Create => ExpectedVm { target: TargetState::Running, boots: 1 },
            Verb::Start | Verb::Restart => {
                ExpectedVm { target: TargetState::Running, boots: boots + 1 }
            }
            Verb::Stop | Verb::ForceStop => ExpectedVm { target: TargetState::Stopped, boots },
            Verb::Delete => ExpectedVm { target: TargetState::Absent, boots: 0 },
        };
        match response {
            RequestOutcome::Acknowledged => {
                self.acknowledged += 1;
                self.vms.insert(request.vm.clone(), after);
            }
            RequestOutcome::Lost => {
                self.lost += 1;
                self.vms.insert(request.vm.clone(), before);
                self.also.insert(request.vm.clone(), after);
            }
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.acknowledged
    }

    pub fn lost(&self) -> usize {
        self.lost
    }

    /// Returns all differences between the observed and the expected state. If a request got no
    /// response, the observed state decides whether the request counts as applied.
    pub fn check(&mut self, findings: &ObservedFleet) -> Vec<String> {
        let mut wrong = Vec::new();
        for name in self.vms.keys().cloned().collect::<Vec<_>>() {
            let found = findings.vms.get(&name);
            let first = self.vms[&name].mismatch(found);
            let second = self.also.remove(&name).map(|also| (also.mismatch(found), also));
            match (first, second) {
                (None, _) => {}
                (Some(_), Some((None, also))) => {
                    self.vms.insert(name, also);
                }
                (Some(mismatch), _) => wrong.push(format!("{name}: {mismatch}")),
            }
        }
        for name in findings.vms.keys().filter(|name| !self.vms.contains_key(*name)) {
            wrong.push(format!("{name}: was never created"));
        }
        wrong.extend(duplicate_domains(&findings.domains));
        wrong.extend(domain_mismatches(&findings.vms, &findings.domains));
        wrong
            .extend(findings.operations_open.iter().map(|id| format!("operation {id} never ends")));
        for (term, names) in findings.leaders.iter().filter(|(_, names)| names.len() > 1) {
            wrong.push(format!("term {term} has the leaders {names:?}"));
        }
        let (least, most) = (self.acknowledged, self.acknowledged + self.lost);
        let operations = findings.operations_ended + findings.operations_open.len();
        if !(least..=most).contains(&operations) {
            let asked = format!("{least} acknowledged and {} unacknowledged requests", self.lost);
            wrong.push(format!("{operations} operations for {asked}"));
        }
        wrong
    }
}

impl ExpectedVm {
    fn mismatch(&self, found: Option<&ObservedVm>) -> Option<String> {
        match (self.target, found) {
            (TargetState::Absent, None) => None,
            (TargetState::Absent, Some(_)) => Some("should be gone".to_owned()),
            (_, None) => Some("is lost".to_owned()),
            (target, Some(found)) if (target == TargetState::Running) != found.is_running => {
                Some(format!("should be {target}, is_running={}", found.is_running))
            }
            (_, Some(ObservedVm { boots: Some(boots), .. })) if *boots != self.boots => {
                Some(format!("booted {boots} times, should have {}", self.boots))
            }
            _ => None,
        }
    }
}

/// Reports VMs whose libvirt domain is defined on two hosts. The chaos test may run this check at
/// any time, even while requests are in progress.
pub fn duplicate_domains(domains: &[BTreeMap<String, bool>]) -> Vec<String> {
    let mut seen = BTreeSet::new();
    let all = domains.iter().flat_map(BTreeMap::keys);
    all.filter(|uuid| !seen.insert(*uuid)).map(|uuid| format!("{uuid} is on two hosts")).collect()
}

/// Reports differences between the control plane's VM list and libvirt's domains.
fn domain_mismatches(
    vms: &BTreeMap<String, ObservedVm>,
    domains: &[BTreeMap<String, bool>],
) -> Vec<String> {
    let running = |uuid: &str| domains.iter().find_map(|host| host.get(uuid)).copied();
    let mut wrong = Vec::new();
    for (name, found) in vms {
        // A VM without a libvirt domain counts as stopped.
        if running(&found.uuid).unwrap_or(false) != found.is_running {
            let state = running(&found.uuid);
            wrong.push(format!("{name}: listed as running={}, domain {state:?}", found.is_running));
        }
    }
    let known: BTreeSet<&String> = vms.values().map(|found| &found.uuid).collect();
    let stray = domains.iter().flat_map(BTreeMap::keys).filter(|uuid| !known.contains(uuid));
    wrong.extend(stray.map(|uuid| format!("a domain {uuid} was left behind")));
    wrong
}

impl fmt::Display for VmRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {}", self.command, self.vm)
    }
}

/// Number of VMs: enough for concurrent requests, few enough to emulate on two cores.
const VMS: usize = 5;
const REQUESTS_MAX: usize = 3;
/// Maximum delay between sending VM requests and killing a process. Requests are acknowledged in
/// about 50 ms and complete in about 3 s, so a kill can hit any phase of a request.
const KILL_AFTER_MAX: Duration = Duration::from_millis(2_500);
/// Maximum delay before the chaos test restarts a killed process. The value makes some outages
/// shorter than the election, session and reconnect timeouts, and others longer.
const DEAD_FOR_MAX: Duration = Duration::from_secs(4);

#[cfg(test)]
mod tests {
    use super::*;
    use rand::SeedableRng;

    fn request(command: Verb) -> VmRequest {
        VmRequest { vm: "chaos-1".to_owned(), command }
    }

    fn found(is_running: bool, boots: u32) -> ObservedFleet {
        let found = ObservedVm { uuid: "u1".to_owned(), is_running, boots: Some(boots) };
        let domains = BTreeMap::from([("u1".to_owned(), is_running)]);
        ObservedFleet {
            vms: BTreeMap::from([("chaos-1".to_owned(), found)]),
            domains: vec![domains, BTreeMap::new()],
            operations_ended: 1,
            operations_open: Vec::new(),
            leaders: BTreeMap::new(),
        }
    }

    fn created() -> Model {
        let mut model = Model::default();
        model.record(&request(Verb::Create), RequestOutcome::Acknowledged);
        model
    }

    #[test]
    fn matching_observation_passes() {
        assert_eq!(created().check(&found(true, 1)), Vec::<String>::new());
    }

    #[test]
    fn an_acknowledged_request_that_was_lost_is_found() {
        let empty = ObservedFleet { operations_ended: 1, ..ObservedFleet::default() };
        assert_eq!(created().check(&empty), ["chaos-1: is lost"]);
        let mut model = created();
        model.record(&request(Verb::Stop), RequestOutcome::Acknowledged);
        let findings = ObservedFleet { operations_ended: 2, ..found(true, 1) };
        assert_eq!(model.check(&findings), ["chaos-1: should be stopped, is_running=true"]);
    }

    #[test]
    fn a_request_done_twice_is_found() {
        let twice = ObservedFleet { operations_ended: 2, ..found(true, 2) };
        assert_eq!(
            created().check(&twice),
            [
                "chaos-1: booted 2 times, should have 1",
                "2 operations for 1 acknowledged and 0 unacknowledged requests"
            ]
        );
    }

    #[test]
    fn a_request_without_an_response_may_have_happened_once_or_not() {
        let mut model = created();
        model.record(&request(Verb::Delete), RequestOutcome::Lost);
        assert_eq!(model.clone().check(&found(true, 1)), Vec::<String>::new());
        let gone = ObservedFleet { operations_ended: 2, ..ObservedFleet::default() };
        assert_eq!(model.check(&gone), Vec::<String>::new());
        // Once the model has seen that the VM was deleted, it must report an error if the VM
        // reappears.
        let back = ObservedFleet { operations_ended: 2, ..found(true, 1) };
        assert_eq!(model.check(&back), ["chaos-1: should be gone"]);
    }

    #[test]
    fn a_vm_on_two_hosts_and_a_domain_left_behind_are_found() {
        let mut findings = found(true, 1);
        findings.domains[1].insert("u1".to_owned(), false);
        findings.domains[1].insert("u2".to_owned(), false);
        assert_eq!(
            created().check(&findings),
            ["u1 is on two hosts", "a domain u2 was left behind"]
        );
    }

    #[test]
    fn an_operation_that_never_ends_is_found() {
        let findings = ObservedFleet {
            operations_ended: 0,
            operations_open: vec!["op".to_owned()],
            ..found(true, 1)
        };
        assert_eq!(created().check(&findings), ["operation op never ends"]);
    }

    #[test]
    fn two_leaders_of_one_term_are_found() {
        let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
        let leaders = BTreeMap::from([(2, names(&["m1"])), (3, names(&["m1", "m3"]))]);
        let findings = ObservedFleet { leaders, ..found(true, 1) };
        let output = created().check(&findings);
        assert_eq!(output, ["term 3 has the leaders {\"m1\", \"m3\"}"]);
    }

    #[test]
    fn a_seed_replays() {
        let draw = || {
            let mut rng = StdRng::seed_from_u64(7);
            let mut model = Model::default();
            let mut rounds = Vec::new();
            for _ in 0..20 {
                let round = Round::draw(&mut rng, &model, 3);
                round.requests.iter().for_each(|r| model.record(r, RequestOutcome::Acknowledged));
                rounds.push(round);
            }
            rounds
        };
        assert_eq!(draw(), draw());
    }
}
