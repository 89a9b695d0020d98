//! Every verb in every state that a VM can be in, on real QEMU on three hosts: it is done, or refused in the
//! words of the control plane's own table.

use std::collections::BTreeMap;
use std::fs;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_protocol::api::vm::VmStatus;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::privilege::{Privilege, acquire_for_test};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use rustix::process::Signal;

/// Lines of a verb, a state and what comes of it, in columns.
const TABLE: &str = include_str!(
    "../../../controlplane/core/src/snapshots/novacron_controlplane_core__verb__tests__verbs.snap"
);

#[test]
fn every_verb_in_every_state_is_done_or_refused_as_the_table_says() -> Result<()> {
    let name = "every_verb_in_every_state_is_done_or_refused_as_the_table_says";
    if acquire_for_test(name)? == Privilege::Delegated {
        return Ok(());
    }
    let plan = Plan { name: "states".to_owned(), members: 1, hosts: 3, driver: Driver::Qemu };
    let lab = Lab::for_test(plan)?;
    let fleet = lab.fleet();
    fleet.import_disk(IMAGE, &lab.guest)?;
    for state in VmStatus::ALL {
        let cases = cases(state)?;
        enter(&lab, &fleet, state, &cases).with_context(|| format!("bring VMs to be {state}"))?;
        ask(&lab, &fleet, state, &cases)?;
        leave(&lab, &fleet, state)?;
        settle(&fleet, state, &cases)?;
        println!("{state}: {} verbs", cases.len());
        clear(&fleet)?;
    }
    lab.take_down()
}

/// One verb in one state, tried on a VM of its own.
struct Case {
    verb: &'static str,
    vm: String,
    /// What the operator is told; `None` when the verb is done.
    refusal: Option<String>,
}

fn cases(state: VmStatus) -> Result<Vec<Case>> {
    let cases: Vec<Case> = TABLE
        .lines()
        .filter_map(|line| {
            let (verb, rest) = line.split_at_checked(16)?;
            let (status, answer) = rest.split_at_checked(11)?;
            let verb = verb.trim();
            let vm = format!("{state}-{verb}");
            let refusal = answer.strip_prefix("refused: ").map(|why| match verb {
                "migrate" => format!("{vm} cannot migrate: {}", why.trim_end_matches(FAILURE)),
                _ => format!("{vm} {}", why.trim_start_matches("it ")),
            });
            (status.trim() == state.to_string()).then_some(Case { verb, vm, refusal })
        })
        .collect();
    ensure!(!cases.is_empty(), "the table has nothing about VMs that are {state}");
    Ok(cases)
}

/// Makes a VM for each case and brings all of them to `state`.
fn enter(lab: &Lab, fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    let run = |args: &[&str]| fleet.cli.run(args).map(drop);
    let each = |args: &(dyn Fn(&Case) -> Vec<String> + Sync)| {
        at_once(cases, |case| run(&args(case).iter().map(String::as_str).collect::<Vec<_>>()))
    };
    let create = |flag: &str| {
        at_once(cases, |case| {
            let file = lab.dir().join(format!("{}.toml", case.vm));
            let model = if state == VmStatus::Failed { "cpu_model = 'Abacus'" } else { "" };
            let devices = match case.verb {
                "edit" => "disks = [{ name = 'old', size = '1MiB' }]",
                "console" => "display = 'vnc'",
                _ => "",
            };
            fs::write(&file, format!("image = '{IMAGE}'\nmemory = '64MiB'\n{model}\n{devices}\n"))?;
            run(&["vm", "create", &case.vm, "-f", &file.to_string_lossy(), flag])
        })
    };
    match state {
        VmStatus::Pending | VmStatus::Placed | VmStatus::Preparing => {
            for host in &lab.hosts {
                run(&["host", "cordon", &host.name()])?;
            }
            create("--detach")?;
        }
        VmStatus::Stopped => create("--stopped")?,
        _ => create("--detach")?,
    }
    let is_off = state == VmStatus::Stopped;
    if is_off || matches!(state, VmStatus::Running | VmStatus::Paused) {
        wait_all(fleet, cases, if is_off { state } else { VmStatus::Running })?;
        // One with a snapshot stays on its host, and keeps its disks.
        let kept: Vec<_> =
            cases.iter().filter(|case| !matches!(case.verb, "migrate" | "edit")).collect();
        at_once(&kept, |case| run(&["vm", "snapshot", "create", &case.vm, SNAPSHOT]))?;
    }
    match state {
        VmStatus::Paused => each(&|case| words(&["vm", "pause", &case.vm]))?,
        VmStatus::Placed | VmStatus::Preparing => {
            for host in &lab.hosts {
                match state {
                    VmStatus::Placed => host.agent.signal(Signal::STOP)?,
                    _ => signal_libvirtd(host, Signal::STOP)?,
                }
            }
            for host in &lab.hosts {
                run(&["host", "uncordon", &host.name()])?;
            }
        }
        VmStatus::Stopping | VmStatus::Deleting | VmStatus::Unknown => {
            wait_all(fleet, cases, VmStatus::Running)?;
            match state {
                // This guest knows no power button.
                VmStatus::Stopping => {
                    each(&|case| words(&["vm", "stop", &case.vm, "--within", "20s", "--detach"]))?;
                }
                VmStatus::Deleting => {
                    lab.hosts.iter().try_for_each(|host| signal_libvirtd(host, Signal::STOP))?;
                    each(&|case| words(&["vm", "delete", &case.vm, "--detach"]))?;
                }
                _ => lab.hosts.iter().try_for_each(|host| lab.network.cut(host.number))?,
            }
        }
        _ => {}
    }
    wait_all(fleet, cases, state)
}

/// Asks for each verb, and compares what the operator is told.
fn ask(lab: &Lab, fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    at_once(cases, |case| {
        for mut args in commands(lab, case)? {
            if !is_steady(state) && case.verb != "console" {
                args.push("--detach".to_owned());
            }
            let (line, args) =
                (args.join(" "), args.iter().map(String::as_str).collect::<Vec<_>>());
            match (fleet.cli.run(&args), &case.refusal) {
                (Ok(_), None) => {}
                (Err(error), None) => return Err(error.context(format!("{state}: {line}"))),
                (Ok(_), Some(why)) => anyhow::bail!("{state}: {line} was done, though {why}"),
                (Err(error), Some(why)) => {
                    let said = format!("{error:#}");
                    ensure!(said.contains(why), "{state}: {line}: {said}, not {why}");
                }
            }
        }
        Ok(())
    })
}

/// What an operator types for a verb of the table.
fn commands(lab: &Lab, case: &Case) -> Result<Vec<Vec<String>>> {
    let vm = case.vm.as_str();
    let (clone, picture) = (format!("{vm}-2"), lab.dir().join(format!("{vm}.png")));
    let picture = picture.to_string_lossy();
    let lines: &[&[&str]] = match case.verb {
        "start" | "pause" | "resume" | "reset" | "migrate" | "delete" => &[&["vm", case.verb, vm]],
        "stop" | "restart" => &[&["vm", case.verb, vm, "--force"]],
        "snapshot" => &[&["vm", "snapshot", "create", vm, "another"]],
        "revert" => &[&["vm", "snapshot", "revert", vm, SNAPSHOT]],
        "delete-snapshot" => &[&["vm", "snapshot", "delete", vm, SNAPSHOT]],
        "clone" => &[&["vm", "clone", vm, &clone]],
        "edit" => &[
            &["vm", "resize", vm, "--cpus", "2"],
            &["vm", "disk", "attach", vm, "new", "--size", "1MiB"],
            &["vm", "disk", "resize", vm, "old", "2MiB"],
            &["vm", "disk", "detach", vm, "old"],
        ],
        "console" => &[&["vm", "screenshot", vm, &picture]],
        verb => anyhow::bail!("this test does not know the verb {verb}"),
    };
    Ok(lines.iter().map(|line| words(line)).collect())
}

/// Takes away what kept the VMs in `state`.
fn leave(lab: &Lab, fleet: &Fleet, state: VmStatus) -> Result<()> {
    for host in &lab.hosts {
        match state {
            VmStatus::Pending => fleet.cli.run(&["host", "uncordon", &host.name()]).map(drop)?,
            VmStatus::Placed => host.agent.signal(Signal::CONT)?,
            VmStatus::Preparing | VmStatus::Deleting => signal_libvirtd(host, Signal::CONT)?,
            VmStatus::Unknown => lab.network.heal(host.number)?,
            _ => {}
        }
    }
    Ok(())
}

/// Waits until every VM is what it was told to be last.
fn settle(fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    let untouched = match state {
        VmStatus::Deleting => None,
        // Its time to go down by itself is over.
        VmStatus::Stopping => Some(VmStatus::Stopped),
        state if is_steady(state) || state == VmStatus::Failed => Some(state),
        _ => Some(VmStatus::Running),
    };
    let wanted = |case: &Case| match case.verb {
        _ if case.refusal.is_some() => untouched,
        "start" | "restart" | "resume" if state != VmStatus::Failed => Some(VmStatus::Running),
        "stop" => Some(VmStatus::Stopped),
        "pause" => Some(VmStatus::Paused),
        "delete" => None,
        _ => untouched,
    };
    let wanted: BTreeMap<&str, Option<VmStatus>> =
        cases.iter().map(|case| (case.vm.as_str(), wanted(case))).collect();
    let mut left = BTreeMap::new();
    let settled = wait::for_true("every VM to be what it should", LIMIT, || {
        let seen = states(fleet)?;
        left = wanted
            .iter()
            .filter(|(vm, state)| seen.get(**vm) != state.as_ref())
            .map(|(vm, state)| ((*vm).to_owned(), (*state, seen.get(*vm).copied())))
            .collect();
        Ok(left.is_empty())
    });
    settled.with_context(|| format!("after {state}: wanted and seen: {left:?}"))
}

fn clear(fleet: &Fleet) -> Result<()> {
    let vms: Vec<String> = states(fleet)?.into_keys().collect();
    at_once(&vms, |vm| fleet.cli.run(&["vm", "delete", vm, "--detach"]).map(drop))?;
    wait::for_true("no VM to be left", LIMIT, || Ok(states(fleet)?.is_empty()))
}

fn wait_all(fleet: &Fleet, cases: &[Case], state: VmStatus) -> Result<()> {
    let mut seen = BTreeMap::new();
    let all = wait::for_true(&format!("all VMs to be {state}"), LIMIT, || {
        seen = states(fleet)?;
        Ok(cases.iter().all(|case| seen.get(&case.vm) == Some(&state)))
    });
    all.with_context(|| format!("they are {seen:?}"))
}

fn states(fleet: &Fleet) -> Result<BTreeMap<String, VmStatus>> {
    Ok(fleet.vms()?.into_iter().map(|vm| (vm.name.to_string(), vm.state)).collect())
}

fn signal_libvirtd(host: &Host, signal: Signal) -> Result<()> {
    host.libvirtd.as_ref().context("the host has a libvirtd")?.signal(signal)
}

/// Whether a VM stays so, and can do what is asked at once.
fn is_steady(state: VmStatus) -> bool {
    matches!(state, VmStatus::Running | VmStatus::Paused | VmStatus::Stopped)
}

/// Does the same with all of them, and gives the first failure.
fn at_once<T: Sync>(all: &[T], act: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let threads: Vec<_> = all.iter().map(|one| scope.spawn(|| act(one))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("it does not panic"))
    })
}

fn words(words: &[&str]) -> Vec<String> {
    words.iter().map(|&word| word.to_owned()).collect()
}

const IMAGE: &str = "sector";
const SNAPSHOT: &str = "before";
/// Why the VM of the table has failed.
const FAILURE: &str = "no such bus";
/// A dozen emulated guests at once on a machine that builds meanwhile are slow.
const LIMIT: Duration = Duration::from_secs(120);
