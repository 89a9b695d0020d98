//! A VM with `ha: restart` and what can befall its host: no power, no cable, an agent that is killed or
//! hangs while the cable is out. It runs again on another host, and never on two at once.
//! `NOVACRON_FAILOVERS` says how often: 4 times, each way once, unless told otherwise.

use std::env;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_protocol::api::vm::VmStatus;
use novacron_protocol::host::Connectivity;
use novacron_protocol::lease;
use novacron_tests::lab::fleet::SMALL;
use novacron_tests::lab::hypervisor::{self, Driver};
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use rustix::process::Signal;

/// What happens to the host that the VM is on.
#[derive(Debug, Clone, Copy)]
enum Loss {
    Power,
    Cable,
    /// The agent is killed and cannot come back; only the guard is left.
    AgentAndCable,
    /// The agent hangs.
    FrozenAgentAndCable,
}

#[test]
fn a_protected_vm_outlives_its_host_and_never_runs_twice() -> Result<()> {
    let name = "a_protected_vm_outlives_its_host_and_never_runs_twice";
    if acquire_for_test(name)? == Privilege::Delegated {
        return Ok(());
    }
    let rounds = match env::var("NOVACRON_FAILOVERS") {
        Ok(text) => text.parse().context("read NOVACRON_FAILOVERS")?,
        Err(_) => 4,
    };
    let plan = Plan { name: "ha".to_owned(), members: 3, hosts: 2, driver: Driver::Qemu };
    let mut lab = Lab::for_test(plan)?;
    let fleet = lab.fleet();
    fleet.import_linux("tiny", &lab.guest)?;
    let protected = [&["vm", "create", VM, "--image", "tiny", "--ha"], &SMALL[..]];
    fleet.cli.run(&protected.concat())?;
    fleet.wait_booted(VM, LIMIT)?;
    let watch = Watch::start(fleet.vm(VM)?.id.to_string());

    let losses =
        [Loss::Power, Loss::AgentAndCable, Loss::FrozenAgentAndCable, Loss::Cable].into_iter();
    for loss in losses.cycle().take(rounds) {
        let from = fleet.vm(VM)?.host.context("it runs somewhere")?.name.to_string();
        let at = lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
        let begun = Instant::now();
        inflict(&mut lab, at, loss)?;
        let moved = wait::until("the VM to run elsewhere", LIMIT, || {
            let vm = fleet.vm(VM)?;
            let elsewhere = vm.host.as_ref().is_some_and(|host| host.name.as_str() != from);
            Ok((elsewhere && vm.state == VmStatus::Running).then(|| begun.elapsed()))
        })?;
        println!("{loss:?} on {from}: it ran elsewhere after {moved:.1?}");
        watch.check()?;
        relieve(&mut lab, at, loss)?;
        wait::for_true("the old copy to be gone", LIMIT, || {
            let is_back = fleet.host(&from)?.connectivity == Connectivity::Connected;
            Ok(is_back && lab.hosts[at].domains()?.is_empty())
        })?;
        watch.check()?;
    }
    by_the_operators_word(&mut lab)?;
    watch.end()?;
    lab.take_down()
}

/// While HA is disarmed silence moves nothing, and the word of somebody who knows does.
fn by_the_operators_word(lab: &mut Lab) -> Result<()> {
    let fleet = lab.fleet();
    let host =
        || Ok::<_, anyhow::Error>(fleet.vm(VM)?.host.context("it has one")?.name.to_string());
    let from = host()?;
    let at = lab.hosts.iter().position(|host| host.name() == from).context("find its host")?;
    fleet.cli.run(&["ha", "disarm"])?;
    inflict(lab, at, Loss::Power)?;
    let lost = Instant::now();
    wait::for_true("more than a lease to pass", LIMIT, || Ok(lost.elapsed() > FAILED_OVER))?;
    ensure!((host()?, fleet.vm(VM)?.state) == (from.clone(), VmStatus::Unknown), "it was given up");
    fleet.cli.run(&["host", "confirm-down", &from])?;
    wait::for_true("the VM to run elsewhere", LIMIT, || {
        Ok(host()? != from && fleet.vm(VM)?.state == VmStatus::Running)
    })?;
    fleet.cli.run(&["ha", "arm"]).map(drop)
}

fn inflict(lab: &mut Lab, at: usize, loss: Loss) -> Result<()> {
    let host = &mut lab.hosts[at];
    match loss {
        Loss::Power => host.power_off()?,
        Loss::Cable => {}
        Loss::AgentAndCable => host.agent.kill()?,
        Loss::FrozenAgentAndCable => host.agent.signal(Signal::STOP)?,
    }
    lab.network.cut(host.number)
}

fn relieve(lab: &mut Lab, at: usize, loss: Loss) -> Result<()> {
    let host = &mut lab.hosts[at];
    lab.network.heal(host.number)?;
    match loss {
        Loss::Power => host.power_on(),
        Loss::Cable => Ok(()),
        Loss::AgentAndCable => host.agent.start(),
        Loss::FrozenAgentAndCable => host.agent.signal(Signal::CONT),
    }
}

/// Counts the QEMU processes of one VM, all the time.
struct Watch {
    most: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<Result<()>>,
}

impl Watch {
    fn start(uuid: String) -> Self {
        let (most, stop) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
        let thread = thread::spawn({
            let (most, stop) = (Arc::clone(&most), Arc::clone(&stop));
            move || {
                while !stop.load(Ordering::Relaxed) {
                    most.fetch_max(hypervisor::copies(&uuid)?, Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(20));
                }
                Ok(())
            }
        });
        Self { most, stop, thread }
    }

    fn check(&self) -> Result<()> {
        ensure!(!self.thread.is_finished(), "nobody counts any more");
        ensure!(self.most.load(Ordering::Relaxed) == 1, "the VM ran twice at the same time");
        Ok(())
    }

    fn end(self) -> Result<()> {
        self.check()?;
        self.stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("counting does not panic")
    }
}

const VM: &str = "web";
/// By then an armed fleet has started the VM elsewhere.
const FAILED_OVER: Duration = lease::OVER_AFTER.saturating_add(Duration::from_secs(10));
const LIMIT: Duration = Duration::from_secs(120);
