//! The demo: starts a real fleet, runs VMs, cuts a site off, kills a host and the leader, and shows
//! the recovery.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use novacron_protocol::vm::VmStatus;

use crate::lab::fleet::{Fleet, SMALL};
use crate::lab::guest::{self, Guest};
use crate::lab::hypervisor::{self, Acceleration, Driver};
use crate::lab::{Lab, Plan, binaries, privilege, teardown};
use crate::wait;

mod dashboard;
pub mod federation;
pub mod narrator;
mod shop;

use narrator::Narrator;

/// Whether the fleet keeps running after the demo.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ending {
    LeaveRunning,
    TakeDown,
}

/// Runs the whole demo.
///
/// # Errors
/// If a step of the demo fails or times out.
pub fn run(ending: Ending) -> Result<()> {
    let started = Instant::now();
    let mut narrator = Narrator::new();
    let driver = choose_driver(&mut narrator);
    if teardown::existing()?.contains(NAME) {
        narrator.step("clearing", "removing the previous demo");
        teardown::down(NAME)?;
        narrator.done("previous demo removed");
    }
    let mut lab = build_lab(&mut narrator, driver)?;
    start_fleet(&mut narrator, &mut lab)?;
    lab.add_repository()?;
    let fleet = lab.fleet();
    if driver == Driver::Qemu {
        shop::run(&mut narrator, &mut lab)?;
    }
    run_vms(&mut narrator, &fleet, &lab.guest, driver)?;
    if driver == Driver::Qemu {
        show_network(&mut narrator, &lab)?;
    }
    kill_leader(&mut narrator, &mut lab, &fleet, driver)?;
    show_fleet(&mut narrator, &fleet)?;
    restart_leader(&mut narrator, &mut lab, &fleet)?;
    end(&mut narrator, lab, ending, started)
}

/// Tears down the fleets of both demos and removes their CLI wrappers.
///
/// # Errors
/// If the fleet's network namespaces or files cannot be removed.
pub fn down() -> Result<()> {
    teardown::down(NAME)?;
    federation::down()?;
    let _ = fs::remove_dir_all(wrapper()?.parent().context("the wrapper has no parent directory")?);
    Ok(())
}

/// Returns the path of the script that runs the CLI against the demo fleet.
///
/// # Errors
/// If Cargo's target directory cannot be derived from the executable's path.
pub fn wrapper() -> Result<PathBuf> {
    Ok(binaries::target_dir()?.join(NAME).join("novacron"))
}

fn choose_driver(narrator: &mut Narrator) -> Driver {
    let driver = Driver::best();
    match (driver, hypervisor::qemu_version()) {
        (Driver::Qemu, Ok(version)) => {
            narrator.title(&format!("3 members, 3 hosts, QEMU {version} on this machine"));
        }
        _ => {
            narrator.title("3 members, 3 hosts, libvirt's test driver");
            narrator.note("QEMU or libvirtd is not installed, so guests are simulated");
        }
    }
    driver
}

fn build_lab(narrator: &mut Narrator, driver: Driver) -> Result<Lab> {
    narrator.step("guest", "building a tiny bootable guest from Debian's kernel");
    let cache = binaries::guest_cache(&binaries::target_dir()?);
    let guest = Guest::obtain(&cache)?;
    let size = fs::metadata(&guest.kernel)?.len() + fs::metadata(&guest.initrd)?.len();
    narrator.done(&format!("a bootable Linux of {} MB, from Debian's kernel", size / 1_000_000));
    if driver == Driver::Qemu {
        narrator.step("probe", "checking whether KVM works");
        let text = match Acceleration::probe(&guest, &cache)? {
            Acceleration::Kvm => "guests run on KVM",
            Acceleration::Tcg => "KVM is not usable; guests run under QEMU emulation",
        };
        narrator.done(text);
    }

    narrator.step("machines", "creating namespaces and a bridge");
    let plan = Plan { name: NAME.to_owned(), members: 3, hosts: 3, driver };
    let mut lab = Lab::lay_out(plan)?;
    lab.assign_sites()?;
    lab.enable_drills()?;
    narrator.done("3 hosts, each in its own network and mount namespace");

    if driver == Driver::Qemu {
        narrator.step("libvirt", "starting a libvirtd on each host");
        lab.start_hypervisors()?;
        lab.hosts.iter_mut().try_for_each(|host| host.network.start())?;
        narrator.done("libvirtd is running on each host");
    }
    Ok(lab)
}

fn start_fleet(narrator: &mut Narrator, lab: &mut Lab) -> Result<()> {
    narrator.step("members", "initializing the cluster on m1");
    lab.start_first_member()?;
    for at in 1..lab.members.len() {
        narrator.progress(&format!("{} joins with a one-time token", lab.members[at].name()));
        lab.start_further_member(at)?;
    }
    narrator.progress("all three become voters");
    lab.fleet().wait_complete(lab.plan.members, 0, LIMIT)?;
    narrator.done(&format!("3 voters, leader {}", lab.fleet().leader()?));

    narrator.step("agents", "each host joins with a one-time token");
    lab.start_agents()?;
    lab.fleet().wait_complete(lab.plan.members, lab.plan.hosts, LIMIT)?;
    narrator.done("3 hosts connected over QUIC with mutual TLS");
    Ok(())
}

fn run_vms(narrator: &mut Narrator, fleet: &Fleet, guest: &Guest, driver: Driver) -> Result<()> {
    narrator.step("image", "importing the image");
    fleet.import_with_disk(IMAGE, guest, guest::WITH_DHCP)?;
    narrator.done("image `tiny` imported and replicated to the members");

    let mut options =
        [SMALL.as_slice(), &["--image", IMAGE, "--label", VM_LABEL, "--detach"]].concat();
    if driver == Driver::Qemu {
        narrator.step("network", "creating an overlay network");
        fleet.cli.run(&["network", "create", NETWORK, "--vxlan", "--nat", "--subnet", SUBNET])?;
        narrator.done(&format!("VXLAN network `{NETWORK}` with subnet {SUBNET} on all hosts"));
        options.extend(["--network", NETWORK]);
    }

    narrator.step("vms", "creating four VMs");
    for vm in VMS {
        fleet.cli.run(&[&["vm", "create", vm], options.as_slice()].concat())?;
    }
    for (at, vm) in VMS.iter().enumerate() {
        narrator.progress(&format!("{at} of {} running", VMS.len()));
        fleet.wait_state(vm, VmStatus::Running, LIMIT)?;
    }
    narrator.done("four VMs placed and running");
    narrator.shows("novacron vm list", &fleet.cli.run(&["vm", "list"])?);
    if driver == Driver::Qemu {
        show_consoles(narrator, fleet)?;
    }
    let explain = fleet.cli.run(&["vm", "explain", VMS[0]])?;
    narrator.shows(&format!("novacron vm explain {}", VMS[0]), &explain);
    Ok(())
}

/// Shows the line that each guest prints on its serial console once it has booted.
fn show_consoles(narrator: &mut Narrator, fleet: &Fleet) -> Result<()> {
    narrator.step("guests", "waiting for the guests to boot");
    let mut text = String::new();
    for vm in VMS {
        let console = fleet.wait_booted(vm, LIMIT)?;
        let marker = console.lines().find(|line| line.contains(guest::READY)).unwrap_or_default();
        text += &format!("{vm:<8} {}\n", marker.trim());
    }
    narrator.done("all four guests booted and printed their UUID");
    narrator.shows("novacron vm console NAME", &text);
    Ok(())
}

/// Shows the guests' addresses, and has one guest ping another on a different host by its name.
fn show_network(narrator: &mut Narrator, lab: &Lab) -> Result<()> {
    narrator.step("network", "waiting for the DHCP leases");
    let fleet = lab.fleet();
    let mut hosts = Vec::new();
    for vm in VMS {
        fleet.wait_address(vm, LIMIT)?;
        hosts.push((vm, fleet.vm(vm)?.host.context("a running VM has a host")?.name));
    }
    let (from, here) = &hosts[0];
    let (to, there) = hosts.iter().find(|it| it.1 != *here).context("all VMs are on one host")?;
    wait::for_true("a ping across hosts", LIMIT, || {
        lab.guest_shell(from, &format!("ping -c 1 {to}")).map(|_| true)
    })?;
    narrator.done(&format!("{from} on {here} resolved and pinged {to} on {there}"));
    let addresses = fleet.cli.run(&["network", "addresses", NETWORK])?;
    narrator.shows(&format!("novacron network addresses {NETWORK}"), &addresses);
    Ok(())
}

fn kill_leader(
    narrator: &mut Narrator,
    lab: &mut Lab,
    fleet: &Fleet,
    driver: Driver,
) -> Result<()> {
    let old = fleet.leader()?;
    narrator.step("failure", &format!("kill -9 {old}, the leader"));
    lab.member_mut(&old)?.daemon.kill()?;
    let killed = Instant::now();
    fleet.create_detached(AFTER, IMAGE).context("create a VM without the old leader")?;
    let acknowledged = killed.elapsed();
    narrator
        .progress(&format!("acknowledged after {}; waiting for it to run", seconds(acknowledged)));
    fleet.wait_state(AFTER, VmStatus::Running, LIMIT)?;
    let running = killed.elapsed();
    let new =
        wait::until("a new leader", LIMIT, || Ok(Some(fleet.leader()?).filter(|l| *l != old)))?;
    narrator.done(&format!(
        "killed {old}; {new} is the leader; a new VM was accepted after {} and running after {}",
        seconds(acknowledged),
        seconds(running),
    ));
    if driver == Driver::Qemu {
        let before = guest::newest_tick(&fleet.console(VMS[0])?);
        narrator.step("guests", "checking that the guests are still running");
        wait::for_true("the next tick", LIMIT, || {
            Ok(guest::newest_tick(&fleet.console(VMS[0])?) > before)
        })?;
        let tick = guest::newest_tick(&fleet.console(VMS[0])?).unwrap_or_default();
        narrator.done(&format!("{} kept running: tick {tick}", VMS[0]));
    }
    Ok(())
}

fn show_fleet(narrator: &mut Narrator, fleet: &Fleet) -> Result<()> {
    for args in [["member", "list"], ["host", "list"], ["vm", "list"]] {
        narrator.shows(&format!("novacron {}", args.join(" ")), &fleet.cli.run(&args)?);
    }
    let top = wait::until("the metrics of the VMs", LIMIT, || {
        let shown = fleet.cli.run(&["top"])?;
        Ok(Some(shown).filter(|shown| shown.lines().count() > 1))
    })?;
    narrator.shows("novacron top", &top);
    Ok(())
}

fn restart_leader(narrator: &mut Narrator, lab: &mut Lab, fleet: &Fleet) -> Result<()> {
    let killed =
        lab.members.iter_mut().find_map(|member| (!member.daemon.is_running()).then_some(member));
    let member = killed.context("one member was killed")?;
    narrator.step("restart", &format!("starting {} again", member.name()));
    member.daemon.start()?;
    let number = member.number;
    fleet.wait_complete(lab.plan.members, lab.plan.hosts, LIMIT)?;
    // The restarted member must catch up on the entries that it missed.
    wait::for_true("the restarted member to catch up", LIMIT, || {
        let vms = fleet.via(number).vms()?;
        Ok(vms.iter().any(|vm| vm.meta.name.as_str() == AFTER)
            && vms.iter().all(|vm| vm.state == VmStatus::Running))
    })?;
    narrator.done("the member restarted and caught up");
    Ok(())
}

fn end(narrator: &mut Narrator, lab: Lab, ending: Ending, started: Instant) -> Result<()> {
    if ending == Ending::TakeDown {
        narrator.step("dashboard", "creating a login link");
        dashboard::publish(&lab, "novacron")?;
        narrator.done("port forwarded and login link created");
        narrator.step("end", "tearing down the fleet");
        lab.take_down()?;
        narrator.done("all processes, namespaces, mounts and files removed");
        narrator.closing(&format!("The demo passed in {}.", seconds(started.elapsed())));
        return Ok(());
    }
    let wrapper = wrapper()?;
    lab.cli().write_wrapper(&wrapper)?;
    if lab.plan.driver == Driver::Qemu {
        narrator.step("examples", "adding a project, busy guests, a snapshot and a migration");
        dashboard::populate(&lab, &wrapper)?;
        narrator.done("five more VMs; api-1 has a shell on its serial and VNC consoles");
    }
    privilege::give_back(wrapper.parent().context("the wrapper has no parent directory")?);
    privilege::give_back(&binaries::target_dir()?.join("lab"));
    let inside = lab.network.net.entry().join(" ");
    let shown = std::env::current_dir()
        .ok()
        .and_then(|here| Some(wrapper.strip_prefix(here).ok()?.to_owned()));
    let wrapper =
        shown.map_or(wrapper.display().to_string(), |path| format!("./{}", path.display()));
    let login = dashboard::publish(&lab, &wrapper)?;
    lab.leave_running();
    narrator.closing(&format!(
        "The fleet is running after {}. Try next:\n\n    \
         {wrapper} vm create mine --image tiny --memory 128MiB\n    \
         {wrapper} vm console mine\n    \
         {wrapper} event list --follow\n    \
         {wrapper} chaos run docs/how-to/availability/drills/stop-leader.yaml\n\n\
         To enter its network namespace, for example to use curl, run as root:\n\n    \
         {inside} bash\n\n\
         Remove the fleet with `make demo-down`.\n\n{login}",
        seconds(started.elapsed()),
    ));
    Ok(())
}

fn seconds(time: Duration) -> String {
    format!("{:.1} s", time.as_secs_f64())
}

/// Name of the demo's test fleet.
pub const NAME: &str = "demo";
const IMAGE: &str = "tiny";
const NETWORK: &str = "apps";
const SUBNET: &str = "10.20.0.0/24";
/// The demo's first VMs.
pub const VMS: [&str; 4] = ["web-1", "web-2", "db-1", "cache-1"];
/// The label of [`VMS`], which the example drills select.
pub const VM_LABEL: &str = "app=shop";
const AFTER: &str = "after-1";
/// Timeout of each demo step, long enough for a loaded machine with two cores.
const LIMIT: Duration = Duration::from_secs(90);
