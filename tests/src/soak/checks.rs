//! Invariants that the soak test checks after each round and at its end.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::backup::BackupView;
use novacron_api::operation::OperationStatus;
use novacron_api::vm::VmView;
use novacron_protocol::backup::catalog::BackupState;
use novacron_protocol::vm::{TargetState, VmStatus};
use serde_json::Value;

use super::CONVERGE_LIMIT;
use super::workload::{BACKUPS_KEPT, DB_ADDRESS, run};
use crate::lab::{Lab, guest, hypervisor};
use crate::{chaos, wait};

/// Checks that no daemon has exited by itself.
pub(super) fn daemons_run(lab: &mut Lab) -> Result<()> {
    lab.members.iter_mut().try_for_each(|member| member.daemon.expect_running())?;
    lab.hosts.iter_mut().try_for_each(|host| {
        host.agent.expect_running()?;
        host.network.expect_running()
    })
}

/// Checks that all operations have ended, and that the hosts run exactly what was requested.
pub(super) fn converged(lab: &Lab) -> Result<()> {
    let fleet = lab.fleet();
    let open = fleet.operations()?.into_iter().find(|it| it.status == OperationStatus::Running);
    ensure!(open.is_none(), "an operation does not end: {open:?}");
    let vms = fleet.vms()?;
    vms.iter()
        .try_for_each(|vm| vm_converged(vm).with_context(|| format!("VM {}", vm.meta.name)))?;
    fleet.wait_complete(lab.plan.members, lab.plan.hosts, Duration::ZERO)?;

    let group: Value = fleet.cli.json(&["group", "show", "farm"])?;
    let instances = vms.iter().filter(|vm| vm.meta.name.as_str().starts_with("farm-")).count();
    ensure!(group["spec"]["size"] == instances, "the group has {instances} instances: {group}");

    let mut domains: Vec<BTreeMap<String, bool>> = Vec::new();
    for host in &lab.hosts {
        domains.push(host.domains()?.into_iter().map(|it| (it.uuid, it.is_running)).collect());
    }
    let mut wrong = chaos::duplicate_domains(&domains);
    let is_known = |uuid: &&String| vms.iter().any(|vm| vm.meta.id.to_string() == **uuid);
    let stray = domains.iter().flat_map(BTreeMap::keys).filter(|uuid| !is_known(uuid));
    wrong.extend(stray.map(|uuid| format!("a domain {uuid} was left behind")));
    ensure!(wrong.is_empty(), "{}", wrong.join("; "));

    if vms.iter().any(|vm| vm.meta.name.as_str() == "web" && vm.state == VmStatus::Running) {
        lab.guest_shell("web", &format!("echo hi | nc -w 2 {DB_ADDRESS} 7 | grep hi"))?;
    }
    Ok(())
}

fn vm_converged(vm: &VmView) -> Result<()> {
    let should_run = vm.target == TargetState::Running;
    let state = if should_run { VmStatus::Running } else { VmStatus::Stopped };
    ensure!(vm.state == state, "is {} instead of {state}: {:?}", vm.state, vm.observed);
    ensure!(vm.migration.is_none(), "the migration does not end: {:?}", vm.migration);
    let copies = hypervisor::copies(&vm.meta.id.to_string())?;
    ensure!(copies == usize::from(should_run), "is {state} with {copies} QEMU processes");
    let has_replica = vm.replica.as_ref().is_none_or(|replica| replica.at.is_some());
    ensure!(has_replica, "has no replica: {:?}", vm.replica);
    Ok(())
}

/// Checks the backups, the audit log, the metrics and the alerts.
pub(super) fn final_state(lab: &Lab) -> Result<()> {
    let cli = lab.cli();
    for line in ["repository prune default --immediate", "repository verify default"] {
        println!("{}", run(&cli, line)?.trim());
    }
    for vm in ["db", "web"] {
        let backups: Vec<BackupView> = cli.json(&["backup", "list", "--vm", vm])?;
        let is_over =
            |it: &BackupView| matches!(it.state, BackupState::Complete | BackupState::Failed);
        ensure!(backups.iter().all(is_over), "a backup is damaged or does not end: {backups:?}");
        let complete =
            Vec::from_iter(backups.iter().filter(|it| it.state == BackupState::Complete));
        let count = complete.len();
        ensure!((1..=BACKUPS_KEPT).contains(&count), "{vm} has {count} backups after pruning");
        cli.run(&["backup", "test", complete[0].meta.name.as_str(), "--expect", guest::READY])?;
    }
    println!("{}", run(&cli, "audit verify")?.trim());
    wait::for_true("current metrics and alerts", CONVERGE_LIMIT, || {
        let cpus: Value =
            cli.json(&["metrics", "query", "novacron_host_cpus", "--since", "30s"])?;
        let hosts = cpus["series"].as_array().map(Vec::len);
        ensure!(hosts == Some(lab.hosts.len()), "a host has no metrics: {cpus}");
        let alerts = run(&cli, "alert list")?;
        ensure!(alerts.contains("always-firing"), "an alert does not fire: {alerts}");
        ensure!(!alerts.contains("host-unreachable"), "an alert is not resolved: {alerts}");
        Ok(true)
    })
}
