//! Resource usage of the agent binary with the maximum number of VMs.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::vm::{DesiredVm, VmState};
use novacron_protocol::wire::agent::FromAgent;

use crate::agent::{config, desired_vm, enrol};
use crate::member::Member;

/// Idle measurement period, covering two metrics samples and a domain poll.
const WATCHED: Duration = Duration::from_secs(20);
/// CPU limit for an unoptimized build on a busy machine.
const CPU_PERCENT_MAX: f64 = 5.0;
const RESIDENT_MIB_MAX: u64 = 60;

#[tokio::test]
async fn thousand_idle_vms_use_little_memory_and_cpu() {
    for scheme in ["sim", "test"] {
        let dir = tempfile::tempdir().unwrap();
        let node = dir.path().join("node.xml");
        fs::write(&node, "<node/>").unwrap();
        let uri = match scheme {
            "sim" => "sim://".to_owned(),
            _ => format!("test://{}", node.display()),
        };
        let member = Member::start();
        enrol(&config(dir.path(), &uri), &member).await;
        let mut program = run(dir.path(), &uri);
        let agent = member.accept(1).await;
        let vms: Vec<DesiredVm> = (1..=VMS_PER_HOST_MAX as u64).map(desired_vm).collect();
        agent.desire(1, &vms).await;
        let all_run = |message| match message {
            FromAgent::Report(report) => {
                let running = report.vms.iter().filter(|vm| vm.state == VmState::Running);
                (running.count() == VMS_PER_HOST_MAX).then_some(())
            }
            _ => None,
        };
        agent.receive(all_run).await;
        let before = cpu_seconds(&program);
        tokio::time::sleep(WATCHED).await;
        let percent = (cpu_seconds(&program) - before) / WATCHED.as_secs_f64() * 100.0;
        let resident = resident_mib(&program);
        println!("{VMS_PER_HOST_MAX} VMs on {scheme}: {percent:.2} % of a core, {resident} MiB");
        program.kill().unwrap();
        program.wait().unwrap();
        assert!(percent <= CPU_PERCENT_MAX, "{percent} % of a core on {scheme}");
        assert!(resident <= RESIDENT_MIB_MAX, "{resident} MiB on {scheme}");
    }
}

/// Starts the agent binary with default intervals.
fn run(dir: &Path, uri: &str) -> Child {
    let path = dir.join("agent.toml");
    let data = dir.join("data");
    let text = format!("data_dir = '{}'\nname = 'h1'\nhypervisor = '{uri}'\n", data.display());
    fs::write(&path, text).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
    command.args(["run", "--config"]).arg(path).env("NOVACRON_LOG", "warn");
    // `make test` sets this variable, which the agent would reject as an unknown configuration key.
    command.env_remove("NOVACRON_BIN_DIR");
    command.stdin(Stdio::null()).spawn().unwrap()
}

/// Returns the process's total CPU time from `/proc/<pid>/stat`.
fn cpu_seconds(program: &Child) -> f64 {
    /// Linux's fixed `USER_HZ`.
    const TICKS_PER_SECOND: f64 = 100.0;
    let stat = fs::read_to_string(format!("/proc/{}/stat", program.id())).unwrap();
    let after_name = stat.rsplit(')').next().unwrap();
    let fields: Vec<&str> = after_name.split_whitespace().collect();
    let ticks = |at: usize| fields[at].parse::<f64>().unwrap();
    (ticks(11) + ticks(12)) / TICKS_PER_SECOND
}

fn resident_mib(program: &Child) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", program.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}
