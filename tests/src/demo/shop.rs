//! Shows that a site of two hosts runs on without its uplink, and survives the loss of a host.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use novacron_api::site::SiteView;
use novacron_protocol::site::status::{HostLossTolerance, SiteHealth};
use novacron_protocol::vm::VmStatus;

use super::narrator::Narrator;
use super::{LIMIT, seconds};
use crate::lab::{Lab, hypervisor};
use crate::wait;

/// The site of the first two hosts.
const SITE: &str = "central";
const VM: &str = "till";
/// More than twice as long as a lease.
const OUTAGE: Duration = Duration::from_secs(12);

pub(super) fn run(narrator: &mut Narrator, lab: &mut Lab) -> Result<()> {
    let fleet = lab.fleet();
    let await_protection = || {
        wait::for_true("the site to be protected", LIMIT, || {
            let SiteView { status, .. } = fleet.cli.json(&["site", "show", SITE])?;
            Ok((status.health, status.survives_host_loss)
                == (SiteHealth::Healthy, HostLossTolerance::WithUplink))
        })
    };
    narrator.step("site", "creating an HA VM in a shop with two hosts");
    fleet.import_disk("sector", &lab.guest)?;
    fleet.cli.run_line(&format!(
        "vm create {VM} --image sector --memory 64MiB --site {SITE} --ha --replicate 1m"
    ))?;
    await_protection()?;
    let name = fleet.vm(VM)?.host.context("a running VM has a host")?.name;
    let at =
        lab.hosts.iter().position(|host| host.name() == name.as_str()).context("find its host")?;
    narrator.done(&format!("{VM} runs on {name}, and has a replica on the other host"));
    narrator.shows(&format!("novacron site show {SITE}"), &fleet.cli.run(&["site", "show", SITE])?);

    narrator.step("uplink", "cutting the shop off from the control plane");
    let before = hypervisor::qemu_pids(&lab.hosts[at].space)?;
    route_to_members(lab, "add")?;
    thread::sleep(OUTAGE);
    ensure!(
        hypervisor::qemu_pids(&lab.hosts[at].space)? == before,
        "{VM} stopped without the uplink"
    );
    narrator.done(&format!("{VM} ran on through {} without the uplink", seconds(OUTAGE)));
    narrator.shows("novacron --local host list", &lab.hosts[at].locally(&["host", "list"])?);
    narrator.step("uplink", "reconnecting the shop");
    route_to_members(lab, "delete")?;
    await_protection()?;
    narrator.done("the control plane is the shop's witness again");

    narrator.step("failure", &format!("cutting the power of {name}"));
    let began = Instant::now();
    lab.hosts[at].power_off()?;
    let other = wait::until("the failover", LIMIT, || {
        let vm = fleet.vm(VM)?;
        Ok(vm.host.filter(|host| host.name != name && vm.state == VmStatus::Running))
    })?;
    narrator.done(&format!(
        "{VM} ran on {} from its replica after {}",
        other.name,
        seconds(began.elapsed())
    ));
    narrator.step("restart", &format!("starting {name} again"));
    lab.hosts[at].power_on()?;
    await_protection()?;
    narrator.done(&format!("{name} is back, and holds the replica now"));
    Ok(())
}

/// Runs `ip route` with `verb` for routes that drop the site's packets to the members.
fn route_to_members(lab: &Lab, verb: &str) -> Result<()> {
    for (host, member) in
        lab.hosts[..2].iter().flat_map(|host| lab.members.iter().map(move |it| (host, it.number)))
    {
        host.space.net.ip(&[
            "route",
            verb,
            "blackhole",
            &lab.network.subnet.member_address(member).to_string(),
        ])?;
    }
    Ok(())
}
