//! CA rotation on a running cluster.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result, ensure};
use novacron_api::identity::ca::CaView;
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::pki::CaPhase;
use novacron_tests::lab::cli::Cli;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use novacron_transport::Identity;

const LIMIT: Duration = Duration::from_secs(240);
const LOAD_PAUSE: Duration = Duration::from_millis(200);

#[test]
fn ca_rotation_fails_no_request_touches_no_vm_and_refuses_old_certificates() -> Result<()> {
    let plan = Plan { name: "rotate".to_owned(), members: 3, hosts: 2, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        let fleet = lab.fleet();
        fleet.import_disk("tiny", &lab.guest)?;
        fleet.create("web-1", "tiny")?;
        fleet.create("web-2", "tiny")?;
        let old = Identity::load(lab.hosts[0].data())?;
        switch_off(lab, 1)?;
        let untouched = domains(lab)?;

        // Every request makes a new handshake with one member, and trusts only the first CA.
        let members = [1, 2, 3].map(|number| fleet.via(number));
        let (stop_tx, stop_rx) = mpsc::channel::<()>();
        let load = thread::spawn(move || -> Result<()> {
            for member in members.iter().cycle() {
                run_without_retry(&member.cli, &["vm", "list"])?;
                run_without_retry(&member.cli, &["host", "uncordon", "h1"])?;
                if stop_rx.recv_timeout(LOAD_PAUSE) != Err(RecvTimeoutError::Timeout) {
                    break;
                }
            }
            Ok(())
        });
        fleet.cli.run(&["cluster", "rotate-ca", "--detach"])?;
        wait_for_ca(lab, |ca| (ca.generation, ca.phase) == (2, CaPhase::Stable))?;
        drop(stop_tx);
        load.join().ok().context("the load panicked")??;
        let ca: CaView = fleet.cli.json(&["cluster", "ca", "--save"])?;
        ensure!(ca.absent_hosts.iter().any(|host| host.as_str() == "h2"), "{ca:?}");

        lab.hosts[1].agent.start()?;
        wait_for_ca(lab, |ca| ca.absent_hosts.is_empty())?;
        for host in &lab.hosts {
            ensure!(Identity::load(host.data())?.ca() != old.ca(), "a host kept its certificate");
        }
        ensure!(domains(lab)? == untouched, "the rotation changed a domain");
        fleet.create("web-3", "tiny")?;

        // Remove the journal, which the old identity cannot verify.
        lab.hosts[0].agent.kill()?;
        fs::remove_dir_all(lab.hosts[0].data().join("journal"))?;
        old.save(lab.hosts[0].data())?;
        lab.hosts[0].agent.start()?;
        wait_for_refusal(lab)
    })
}

mod long {
    use novacron_tests::lab::agent;

    use super::*;

    #[test]
    fn strict_rotation_waits_for_a_member_and_makes_an_absent_host_rejoin() -> Result<()> {
        let plan =
            Plan { name: "strict".to_owned(), members: 3, hosts: 1, driver: Driver::Simulated };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let fleet = lab.fleet();
            fleet.import_disk("tiny", &lab.guest)?;
            fleet.create("web-1", "tiny")?;
            switch_off(lab, 0)?;
            lab.members[2].daemon.kill()?;
            fleet.cli.run(&["cluster", "rotate-ca", "--strict", "--detach"])?;
            wait_for_ca(lab, |ca| ca.phase == CaPhase::Trust && ca.waiting_for == ["member m3"])?;
            lab.members[2].daemon.start()?;
            fleet.cli.run(&["cluster", "rotate-ca"])?;

            for member in &mut lab.members {
                member.daemon.kill()?;
                member.daemon.start()?;
            }
            lab.hosts[0].agent.start()?;
            wait_for_refusal(lab)?;
            lab.hosts[0].agent.kill()?;
            lab.hosts[0].join_again(&agent::rejoin_token(&lab.cli(), "h1")?)?;
            lab.hosts[0].agent.start()?;
            fleet.wait_complete(3, 1, LIMIT)?;
            fleet.create("web-2", "tiny")
        })
    }
}

/// Runs a CLI command, and fails also if it succeeded only by repeating a request.
fn run_without_retry(cli: &Cli, args: &[&str]) -> Result<()> {
    let output = cli.output(args)?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && !stderr.contains("trying again"), "{args:?}: {stderr}");
    Ok(())
}

fn switch_off(lab: &mut Lab, at: usize) -> Result<()> {
    lab.hosts[at].agent.kill()?;
    wait::for_true("the host to be disconnected", LIMIT, || {
        Ok(lab.fleet().host(&lab.hosts[at].name())?.connectivity == Connectivity::Disconnected)
    })
}

fn wait_for_ca(lab: &Lab, is_reached: impl Fn(&CaView) -> bool) -> Result<()> {
    wait::for_true("the rotation to progress", LIMIT, || {
        let ca: CaView = lab.cli().json(&["cluster", "ca"])?;
        Ok(is_reached(&ca))
    })
}

fn wait_for_refusal(lab: &Lab) -> Result<()> {
    wait::for_true("the old certificate to be refused", LIMIT, || {
        Ok(lab.hosts[0].agent.tail().contains("is from a retired CA; rejoin"))
    })
}

fn domains(lab: &Lab) -> Result<Vec<Vec<u8>>> {
    lab.hosts.iter().map(|host| Ok(fs::read(host.data().join("simulated.bin"))?)).collect()
}
