//! Tries every VM action (start, stop, migrate and so on) in every VM state on real QEMU, and
//! compares the results with the control plane's golden table of allowed actions.

use std::collections::BTreeMap;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::virsh;
use novacron_tests::lab::{Lab, testing};
use novacron_tests::wait;
use rustix::process::Signal;

/// Golden table of the expected outcome of each VM action in each VM state.
const TABLE: &str = include_str!(
    "../../../controlplane/core/src/resources/vm/snapshots/novacron_controlplane_core__resources__vm__action__tests__verbs.snap"
);

/// A test case: one VM action, such as `start`, and the VM to try it on.
#[derive(Clone)]
struct Case {
    verb: &'static str,
    vm: String,
    /// Expected error message, or `None` if the VM action must succeed.
    rejection: Option<String>,
}

fn cases(state: VmStatus) -> Result<Vec<Case>> {
    let cases: Vec<Case> = TABLE
        .lines()
        .filter_map(|line| {
            let (verb, rest) = line.split_at_checked(16)?;
            let (status, response) = rest.split_at_checked(11)?;
            let verb = verb.trim();
            // A rejected action leaves the VM unchanged, so cases that expect a rejection share one
            // VM unless they need a special setup.
            let is_shared =
                response.starts_with("refused") && !matches!(verb, "migrate" | "edit" | "console");
            let vm = format!("{state}-{}", if is_shared { "shared" } else { verb });
            let rejection = response.strip_prefix("refused: ").map(|why| match verb {
                "migrate" => format!("{vm} cannot migrate: {}", why.trim_end_matches(FAILURE)),
                _ => format!("{vm} {}", why.trim_start_matches("it ")),
            });
            (status.trim() == state.to_string()).then_some(Case { verb, vm, rejection })
        })
        .collect();
    ensure!(!cases.is_empty(), "the table has no rows for state {state}");
    Ok(cases)
}

/// Creates the VMs of `cases` and brings them to `state`.
fn enter(lab: &Lab, fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    let by_vm: BTreeMap<_, _> = cases.iter().map(|case| (&case.vm, case.clone())).collect();
    let cases = &by_vm.into_values().collect::<Vec<_>>();
    let run = |args: &[&str]| fleet.cli.run(args).map(drop);
    let each = |args: &(dyn Fn(&Case) -> Vec<String> + Sync)| {
        in_parallel(cases, |case| run(&args(case).iter().map(String::as_str).collect::<Vec<_>>()))
    };
    let create = |flag: &str| {
        in_parallel(cases, |case| {
            let file = lab.dir().join(format!("{}.toml", case.vm));
            for host in lab.hosts.iter().filter(|_| state == VmStatus::Failed) {
                // libvirt defines a domain whose log it cannot open, but does not start it.
                fs::create_dir_all(host.space.dir().join(format!("log/qemu/{}.log", case.vm)))?;
            }
            let devices = match case.verb {
                "edit" => "disks = [{ name = 'old', size = '1MiB' }]",
                "console" => "display = 'vnc'",
                _ => "",
            };
            fs::write(&file, format!("image = '{IMAGE}'\nmemory = '64MiB'\n{devices}\n"))?;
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
        // Create a snapshot of each VM, except those that test disk changes.
        let kept: Vec<_> = cases.iter().filter(|case| case.verb != "edit").collect();
        in_parallel(&kept, |case| run(&["vm", "snapshot", "create", &case.vm, SNAPSHOT]))?;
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
                // This guest ignores ACPI shutdown, so the VM stays in `stopping`.
                VmStatus::Stopping => {
                    each(&|case| words(&["vm", "stop", &case.vm, "--within", "10m", "--detach"]))?;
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

/// Runs the VM action (start, stop and so on) of each test case, and checks the outcome against the
/// golden table of allowed actions.
fn run_verbs(lab: &Lab, fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    in_parallel(cases, |case| {
        for mut args in commands(lab, case)? {
            if !is_steady(state) && case.verb != "console" {
                args.push("--detach".to_owned());
            }
            let (line, args) =
                (args.join(" "), args.iter().map(String::as_str).collect::<Vec<_>>());
            match (fleet.cli.run(&args), &case.rejection) {
                (Ok(_), None) => {}
                (Err(error), None) => return Err(error.context(format!("{state}: {line}"))),
                (Ok(_), Some(why)) => anyhow::bail!("{state}: {line} was done, though {why}"),
                (Err(error), Some(why)) => {
                    let output = format!("{error:#}");
                    ensure!(output.contains(why), "{state}: {line}: {output}, not {why}");
                }
            }
        }
        Ok(())
    })
}

/// Returns the CLI commands that perform the VM action of `case`.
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

/// Removes the condition that the test set up to hold the VMs in `state`, such as a partition or a
/// suspended daemon.
fn leave(lab: &Lab, fleet: &Fleet, state: VmStatus) -> Result<()> {
    for host in &lab.hosts {
        match state {
            VmStatus::Pending => fleet.cli.run(&["host", "uncordon", &host.name()]).map(drop)?,
            VmStatus::Placed => host.agent.signal(Signal::CONT)?,
            VmStatus::Preparing | VmStatus::Deleting => signal_libvirtd(host, Signal::CONT)?,
            VmStatus::Stopping => power_off_guests(host)?,
            VmStatus::Unknown => lab.network.heal(host.number)?,
            _ => {}
        }
    }
    Ok(())
}

/// Powers off all guests on `host`, as if they had obeyed the pending ACPI shutdown.
fn power_off_guests(host: &Host) -> Result<()> {
    for domain in host.domains()? {
        // The agent may already have stopped or deleted the domain.
        let _ = virsh(&host.space, &["destroy", &domain.uuid]);
    }
    Ok(())
}

/// Waits until every VM reaches the state that its last accepted action should produce.
fn settle(fleet: &Fleet, state: VmStatus, cases: &[Case]) -> Result<()> {
    let untouched = match state {
        VmStatus::Deleting => None,
        // VMs that were held in `stopping` end up stopped, because the test powered their guests
        // off.
        VmStatus::Stopping => Some(VmStatus::Stopped),
        state if is_steady(state) || state == VmStatus::Failed => Some(state),
        _ => Some(VmStatus::Running),
    };
    let wanted = |case: &Case| match case.verb {
        _ if case.rejection.is_some() => untouched,
        "start" | "restart" | "resume" if state != VmStatus::Failed => Some(VmStatus::Running),
        "stop" => Some(VmStatus::Stopped),
        "pause" => Some(VmStatus::Paused),
        "delete" => None,
        _ => untouched,
    };
    let wanted: BTreeMap<&str, Option<VmStatus>> =
        cases.iter().map(|case| (case.vm.as_str(), wanted(case))).collect();
    let mut left = BTreeMap::new();
    let settled = wait::for_true("every VM to reach its expected state", LIMIT, || {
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
    in_parallel(&vms, |vm| fleet.cli.run(&["vm", "delete", vm, "--detach"]).map(drop))?;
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
    Ok(fleet.vms()?.into_iter().map(|vm| (vm.meta.name.to_string(), vm.state)).collect())
}

fn signal_libvirtd(host: &Host, signal: Signal) -> Result<()> {
    host.libvirtd.as_ref().context("the host has a libvirtd")?.signal(signal)
}

/// Returns whether a VM stays in `state` by itself. The test holds VMs in the other states by
/// injecting a fault, so a CLI command must not wait for completion in those states.
fn is_steady(state: VmStatus) -> bool {
    matches!(state, VmStatus::Running | VmStatus::Paused | VmStatus::Stopped)
}

/// Runs `act` on all items concurrently and returns the first error.
fn in_parallel<T: Sync>(all: &[T], act: impl Fn(&T) -> Result<()> + Sync) -> Result<()> {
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
/// Placeholder for the cause of a VM failure in the expected error messages. The real cause
/// differs, so the test removes this text before it compares messages.
const FAILURE: &str = "no such bus";
/// Generous timeout for a dozen emulated guests on a loaded machine.
const LIMIT: Duration = Duration::from_secs(240);

mod long {
    use super::*;

    #[test]
    fn every_verb_in_every_state_matches_the_table() -> Result<()> {
        testing::THREE_HOSTS.run(|lab| {
            let fleet = lab.fleet();
            fleet.import_disk(IMAGE, &lab.guest)?;
            for state in VmStatus::ALL {
                let cases = cases(state)?;
                enter(lab, &fleet, state, &cases)
                    .with_context(|| format!("bring VMs to be {state}"))?;
                run_verbs(lab, &fleet, state, &cases)?;
                leave(lab, &fleet, state)?;
                settle(&fleet, state, &cases)?;
                println!("{state}: {} verbs", cases.len());
                clear(&fleet)?;
            }
            Ok(())
        })
    }
}
