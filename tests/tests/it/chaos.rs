//! Sends random requests while the leader, a follower, an agent or a libvirtd is killed.
//! `NOVACRON_ROUNDS` sets the number of rounds and `NOVACRON_SEED` replays a run.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Context, Result, bail};
use novacron_api::operation::OperationStatus;
use novacron_protocol::vm::VmStatus;
use novacron_tests::chaos::{
    self, Model, ObservedFleet, ObservedVm, RequestOutcome, Round, Verb, Victim, VmRequest,
};
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::fleet::{Fleet, SMALL};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

fn run_rounds(default_rounds: u64) -> Result<()> {
    let rounds = number("NOVACRON_ROUNDS")?.unwrap_or(default_rounds);
    let seed = number("NOVACRON_SEED")?.unwrap_or_else(|| rand::rng().random_range(0..1_000_000));
    println!("chaos: {rounds} rounds, seed {seed}; replay with NOVACRON_SEED={seed}");
    let plan = Plan { name: "chaos".to_owned(), members: 3, hosts: HOSTS, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        let fleet = lab.fleet();
        fleet.import_linux(IMAGE, &lab.guest)?;
        wait_idle(&fleet)?;
        let before = fleet.operations()?.len();

        let mut rng = StdRng::seed_from_u64(seed);
        let mut model = Model::default();
        for number in 1..=rounds {
            let round = Round::draw(&mut rng, &model, usize::from(HOSTS));
            let started = Instant::now();
            run_round(lab, &round, &mut model)?;
            let replay = format!("replay with NOVACRON_SEED={seed} NOVACRON_ROUNDS={number}");
            settle(lab, &fleet, &mut model, before)
                .with_context(|| format!("round {number}: {}; {replay}", describe(&round)))?;
            let took = started.elapsed().as_secs_f64();
            println!("round {number:>2}: {}; settled after {took:.1} s", describe(&round));
        }
        println!("chaos: {} acknowledged, {} without answer", model.acknowledged(), model.lost());
        assert!(model.acknowledged() > model.lost(), "most requests should be answered");
        Ok(())
    })
}

/// Sends the VM requests of one chaos test iteration concurrently, while killing and restarting the
/// chosen process.
fn run_round(lab: &mut Lab, round: &Round, model: &mut Model) -> Result<()> {
    let cli = lab.cli();
    let responses = thread::scope(|scope| -> Result<Vec<RequestOutcome>> {
        let clients: Vec<_> =
            round.requests.iter().map(|request| scope.spawn(|| send(&cli, request))).collect();
        thread::sleep(round.kill_after);
        let killed = kill(lab, round.victim)?;
        let on_two_hosts = chaos::duplicate_domains(&domains(lab));
        thread::sleep(round.dead_for);
        restart(lab, killed)?;
        if !on_two_hosts.is_empty() {
            bail!("{}", on_two_hosts.join("\n"));
        }
        Ok(clients
            .into_iter()
            .map(|thread| thread.join().unwrap_or(RequestOutcome::Lost))
            .collect())
    })?;
    for (request, response) in round.requests.iter().zip(responses) {
        model.record(request, response);
    }
    Ok(())
}

fn send(cli: &Cli, request: &VmRequest) -> RequestOutcome {
    let vm = request.vm.as_str();
    let create = [&["vm", "create", vm, "--image", IMAGE], SMALL.as_slice()].concat();
    let args = match request.command {
        Verb::Create => create,
        Verb::Start => vec!["vm", "start", vm],
        Verb::Stop => vec!["vm", "stop", vm, "--within", "10s"],
        Verb::ForceStop => vec!["vm", "stop", "--force", vm],
        Verb::Restart => vec!["vm", "restart", vm, "--within", "10s"],
        Verb::Delete => vec!["vm", "delete", vm],
    };
    match cli.run(&[args.as_slice(), &["--detach"]].concat()) {
        Ok(_) => RequestOutcome::Acknowledged,
        Err(error) => {
            println!("  {request}: {error:#}");
            RequestOutcome::Lost
        }
    }
}

/// The process that the chaos test killed. The number is the index of its control-plane member or
/// host.
enum Killed {
    Member(usize),
    Agent(usize),
    Libvirtd(usize),
}

fn kill(lab: &mut Lab, victim: Victim) -> Result<Killed> {
    let at_role = |lab: &Lab, is_leader: bool| -> Result<usize> {
        let leader = wait::until("a leader", LIMIT, || Ok(Some(lab.fleet().leader()?)))?;
        let found = lab.members.iter().position(|m| (m.name() == leader) == is_leader);
        found.context("leader is not a lab member")
    };
    match victim {
        Victim::Leader | Victim::Follower => {
            let at = at_role(lab, victim == Victim::Leader)?;
            lab.members[at].daemon.kill()?;
            Ok(Killed::Member(at))
        }
        Victim::Agent(at) => {
            lab.hosts[at].agent.kill()?;
            Ok(Killed::Agent(at))
        }
        Victim::Libvirtd(at) => {
            lab.hosts[at].libvirtd.as_mut().context("libvirtd is not running")?.kill()?;
            Ok(Killed::Libvirtd(at))
        }
    }
}

fn restart(lab: &mut Lab, killed: Killed) -> Result<()> {
    match killed {
        Killed::Member(at) => lab.members[at].daemon.start(),
        Killed::Agent(at) => lab.hosts[at].agent.start(),
        Killed::Libvirtd(at) => lab.hosts[at].start_libvirtd(),
    }
}

/// Waits until the fleet matches the expected state in `model`. A bug such as a request applied
/// twice causes a permanent mismatch, so the wait times out.
fn settle(lab: &Lab, fleet: &Fleet, model: &mut Model, operations_before: usize) -> Result<()> {
    let settled = wait::until("the fleet to match the model", LIMIT, || {
        let mut judge = model.clone();
        let wrong = judge.check(&observe(lab, fleet, operations_before)?);
        if wrong.is_empty() { Ok(Some(judge)) } else { bail!("\n{}", wrong.join("\n")) }
    })?;
    *model = settled;
    Ok(())
}

fn wait_idle(fleet: &Fleet) -> Result<()> {
    wait::for_true("every operation to end", LIMIT, || {
        Ok(fleet.operations()?.iter().all(|op| op.status != OperationStatus::Running))
    })
}

fn observe(lab: &Lab, fleet: &Fleet, operations_before: usize) -> Result<ObservedFleet> {
    let mut vms = BTreeMap::new();
    for vm in fleet.vms()? {
        let uuid = vm.meta.id.to_string();
        let is_running = vm.state == VmStatus::Running;
        // Count the guest's boots in its console log. For a running VM, the log must be readable.
        // Otherwise the test could go on and stop the guest before its boot is logged.
        let console = fleet.console(vm.meta.name.as_str());
        let console = if is_running { Some(console?) } else { console.ok() };
        let boots = console.map(|console| guest::boots(&console, &uuid));
        let boots = boots.and_then(|boots| u32::try_from(boots).ok());
        vms.insert(vm.meta.name.to_string(), ObservedVm { uuid, is_running, boots });
    }
    let (ended, open): (Vec<_>, Vec<_>) =
        fleet.operations()?.into_iter().partition(|op| op.status != OperationStatus::Running);
    Ok(ObservedFleet {
        vms,
        domains: domains(lab),
        operations_ended: ended.len().saturating_sub(operations_before),
        leaders: fleet.leaders(&[1, 2, 3]),
        operations_open: open.into_iter().map(|op| op.meta.id.to_string()).collect(),
    })
}

/// Lists each host's libvirt domains. A host whose libvirtd is down has an empty list.
fn domains(lab: &Lab) -> Vec<BTreeMap<String, bool>> {
    let of_host = |host: &novacron_tests::lab::agent::Host| {
        let domains = host.domains().unwrap_or_default();
        domains.into_iter().map(|domain| (domain.uuid, domain.is_running)).collect()
    };
    lab.hosts.iter().map(of_host).collect()
}

fn describe(round: &Round) -> String {
    let requests: Vec<String> = round.requests.iter().map(ToString::to_string).collect();
    format!("{}; {:?} dies at {:?}", requests.join(", "), round.victim, round.kill_after)
}

fn number(variable: &str) -> Result<Option<u64>> {
    match env::var(variable) {
        Ok(text) => Ok(Some(text.parse().with_context(|| format!("read {variable}={text}"))?)),
        Err(_) => Ok(None),
    }
}

const IMAGE: &str = "tiny";
const HOSTS: u8 = 3;
/// Timeout for the fleet to recover from a killed process. Covers an election, an agent reconnect
/// and an ACPI shutdown timeout on a loaded machine.
const LIMIT: Duration = Duration::from_secs(240);

mod long {
    mod drills;

    #[test]
    fn requests_apply_exactly_once_over_many_rounds() -> anyhow::Result<()> {
        super::run_rounds(30)
    }
}
