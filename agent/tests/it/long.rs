//! Memory usage of the agent binary with the maximum number of VMs.

use std::fs;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use novacron_protocol::limits::VMS_PER_HOST_MAX;
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::agent::FromAgent;
use novacron_protocol::wire::desired::DesiredVm;
use novacron_protocol::wire::telemetry::Batch;

use crate::agent::{config, desired_vm, enrol};
use crate::member::Member;

/// Maximum resident anonymous memory (`RssAnon`) of the agent, in MiB. Excludes shared libraries.
const RESIDENT_MIB_MAX: u64 = 50;

#[tokio::test]
async fn thousand_idle_vms_use_little_memory() {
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
        let program = AgentProcess(run(dir.path(), &uri));
        let agent = member.accept(1).await;
        let vms: Vec<DesiredVm> = (1..=VMS_PER_HOST_MAX as u64).map(desired_vm).collect();
        agent.desire(1, &vms).await;
        let running = |message| match message {
            FromAgent::Report(report) => {
                let running = report.vms.iter().filter(|vm| vm.state == VmState::Running);
                Some(running.count())
            }
            _ => None,
        };
        // The timeout restarts with each agent report, so the test passes on a slow machine as long
        // as reports keep arriving.
        while agent.receive(running).await < VMS_PER_HOST_MAX {}
        // The bulk statistics of libvirt 9.0's test driver have only the state, so no VM has series.
        let has_vm_series = |batch: &Batch| batch.layout().iter().any(|key| key.vm.is_some());
        agent.batch(|batch| scheme == "test" || has_vm_series(batch)).await;
        let resident = resident_mib(&program.0);
        println!("{VMS_PER_HOST_MAX} VMs on {scheme}: {resident} MiB");
        assert!(resident <= RESIDENT_MIB_MAX, "{resident} MiB on {scheme}");
    }
}

/// Kills the agent when dropped, also after a failed assertion.
struct AgentProcess(Child);

impl Drop for AgentProcess {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Starts the agent binary with the default heartbeat and metrics intervals.
fn run(dir: &Path, uri: &str) -> Child {
    let path = dir.join("agent.toml");
    let data = dir.join("data");
    let text = format!("data_dir = '{}'\nname = 'h1'\nhypervisor = '{uri}'\n", data.display());
    fs::write(&path, text).unwrap();
    let mut command = Command::new(env!("CARGO_BIN_EXE_novacron-agent"));
    command.args(["run", "--config"]).arg(path).env("NOVACRON_LOG", "warn");
    // `make test` sets `NOVACRON_BIN_DIR`, which the agent would reject as an unknown configuration
    // key.
    command.env_remove("NOVACRON_BIN_DIR");
    command.stdin(Stdio::null()).spawn().unwrap()
}

fn resident_mib(program: &Child) -> u64 {
    let status = fs::read_to_string(format!("/proc/{}/status", program.id())).unwrap();
    let line = status.lines().find(|line| line.starts_with("RssAnon:")).unwrap();
    line.split_whitespace().nth(1).unwrap().parse::<u64>().unwrap() / 1024
}
