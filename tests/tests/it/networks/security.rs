//! Security groups, anti-spoofing, project isolation and NIC hot-plug.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_tests::lab::binaries::Binaries;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest, process};
use novacron_tests::wait;
use serde_json::Value;

const LIMIT: Duration = Duration::from_secs(90);

fn cli(lab: &Lab, line: &str) -> Result<String> {
    lab.cli().run(&line.split_whitespace().collect::<Vec<_>>())
}

/// A guest on the network `apps`, with the address `10.2.0.<number>`.
struct TestVm<'a> {
    lab: &'a Lab,
    /// The arguments that identify the VM in a command.
    target: String,
    address: String,
}

impl<'a> TestVm<'a> {
    fn create(lab: &'a Lab, project: &str, name: &str, host: u8, number: u8) -> Result<Self> {
        let (target, address) = (format!("{name} --project {project}"), format!("10.2.0.{number}"));
        let options = format!("--memory 128MiB --label role={name} --network apps={address}");
        cli(lab, &format!("host cordon h{}", 3 - host))?;
        cli(lab, &format!("vm create {target} --image tiny {options}"))?;
        cli(lab, &format!("host uncordon h{}", 3 - host))?;
        let vm = Self { lab, target, address };
        vm.eventually(&format!("ip address | grep -F {}/", vm.address))?;
        Ok(vm)
    }

    fn view(&self) -> Result<Value> {
        Ok(serde_json::from_str(&cli(self.lab, &format!("vm show {} -o json", self.target))?)?)
    }

    fn shell(&self, script: &str) -> Result<String> {
        let view = self.view()?;
        let [host, id] = [&view["host"]["name"], &view["id"]].map(Value::as_str);
        self.lab.host(host.unwrap_or_default())?.guest_shell(id.unwrap_or_default(), script)
    }

    fn eventually(&self, script: &str) -> Result<()> {
        wait::for_true(script, LIMIT, || self.shell(script).map(|_| true))
    }

    /// Returns a script that succeeds if this VM echoes over TCP.
    fn echo(&self) -> String {
        format!("echo hi | nc -w 2 {} 7 | grep hi", self.address)
    }

    fn ping(&self) -> String {
        format!("ping -c 1 -W 2 {}", self.address)
    }

    /// Returns the guest kernel's count of `InEchos`.
    fn pings_received(&self) -> Result<u32> {
        let script = r#"awk '/^Icmp:/ { if (n) print $n; else while ($(++n) != "InEchos"); }'"#;
        Ok(self.shell(&format!("{script} /proc/net/snmp"))?.trim().parse()?)
    }

    fn mac(&self, nic: &str) -> Result<String> {
        Ok(self.shell(&format!("cat /sys/class/net/{nic}/address"))?.trim().to_owned())
    }
}

#[test]
fn security_group_blocks_and_allows_traffic_on_an_overlay() -> Result<()> {
    let plan = Plan { name: "allow".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        lab.start_network_services()?;
        lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
        cli(lab, "network create apps --vxlan --nat --subnet 10.2.0.0/24")?;
        cli(lab, "security-group create db --selector role=db --ingress icmp@role=web")?;
        let web = TestVm::create(lab, "default", "web", 1, 11)?;
        let db = TestVm::create(lab, "default", "db", 2, 13)?;
        web.eventually("ping -c 1 -W 2 db")?;
        web.shell(&format!("! {}", db.echo()))?;
        cli(lab, "security-group allow db --ingress tcp:7@role=web")?;
        web.eventually(&db.echo())
    })
}

/// `db` opens a connection and only receives, so a new host first sees an incoming segment.
fn connections_survive_migration(web: &TestVm<'_>, db: &TestVm<'_>) -> Result<()> {
    web.shell("echo first >/sent; nc -l -p 9 -e tail -f /sent &")?;
    web.eventually("netstat -ltn | grep ':9 '")?;
    db.shell(&format!("sleep 999 | nc {} 9 >/received &", web.address))?;
    db.eventually("grep first /received")?;
    for host in ["h1", "h2"] {
        cli(db.lab, &format!("vm migrate db --to {host}"))?;
        wait::for_true("the migration to end", LIMIT, || Ok(db.view()?["migration"].is_null()))?;
        // Both hosts have seen the connection, which a third host would not have.
        db.lab.host(host)?.space.shell("conntrack --flush")?;
        web.shell(&format!("echo {host} >>/sent"))?;
        db.eventually(&format!("grep {host} /received"))?;
    }
    Ok(())
}

fn spoofed_packets_are_dropped(
    thief: &TestVm<'_>,
    owner: &TestVm<'_>,
    peer: &TestVm<'_>,
) -> Result<()> {
    let (address, mac, ping) = (&owner.address, owner.mac("eth0")?, peer.ping());
    // A static entry makes the guest send its pings even though ARP fails.
    let neighbour = format!("arp -s {} {}", peer.address, peer.mac("eth0")?);
    thief.shell(&format!("{neighbour}; {ping}"))?;
    let before = peer.pings_received()?;
    thief.shell(&format!("ip address add {address}/32 dev eth0; ! {ping} -I {address}"))?;
    thief.shell(&format!("arping -U -c 2 -I eth0 -s {address} {address}"))?;
    peer.shell(&format!("grep -F {address} /proc/net/arp | grep {mac}"))?;
    thief.shell(&format!("ip link set eth0 address {mac}; {neighbour}; ! {ping} -I {address}"))?;
    ensure!(peer.pings_received()? == before, "a spoofed ping arrived");
    owner.eventually(&peer.echo())
}

fn projects_are_isolated(near: &TestVm<'_>, far: &TestVm<'_>) -> Result<()> {
    cli(near.lab, "project create red")?;
    let (kernel, initrd) = (near.lab.guest.kernel.display(), near.lab.guest.initrd.display());
    let (kernel, initrd) = (format!("--kernel={kernel}"), format!("--initrd={initrd}"));
    let cmdline = format!("--cmdline={} {}", guest::CMDLINE, guest::WITH_DHCP);
    let import = ["image", "import", "tiny", "--project=red", &kernel, &initrd, &cmdline];
    near.lab.cli().run(&import)?;
    let stranger = TestVm::create(near.lab, "red", "stranger", 1, 14)?;
    stranger.eventually("ping -c 1 -W 2 10.77.0.11")?;
    for vm in [near, far] {
        let (before, address, ping) = (vm.pings_received()?, &vm.address, vm.ping());
        stranger.shell(&format!("arp -s {address} {}; ! {ping}", vm.mac("eth0")?))?;
        stranger.shell(&format!("ip route add {address} via 10.2.0.1; ! {ping}"))?;
        vm.shell(&format!("! {}", stranger.echo()))?;
        ensure!(vm.pings_received()? == before, "another project's ping arrived");
    }
    Ok(())
}

fn nics_are_hot_plugged(vm: &TestVm<'_>) -> Result<()> {
    cli(vm.lab, "network create extra --vxlan --nat --subnet 10.3.0.0/24")?;
    vm.lab.fleet().wait_network("extra", 2, LIMIT)?;
    cli(vm.lab, &format!("vm nic attach {} extra", vm.target))?;
    vm.eventually("network eth1; ping -c 1 -W 2 -I eth1 10.3.0.1")?;
    cli(vm.lab, &format!("vm migrate {} --to h2", vm.target))?;
    wait::for_true("the migration to end", LIMIT, || Ok(vm.view()?["migration"].is_null()))?;
    vm.eventually("ping -c 1 -W 2 -I eth1 10.3.0.1")?;
    cli(vm.lab, &format!("vm nic detach {} {}", vm.target, vm.mac("eth1")?))?;
    vm.eventually("test ! -e /sys/class/net/eth1; test -e /sent")
}

#[test]
fn snapshot_keeps_its_network_and_a_revert_without_it_spares_the_guest() -> Result<()> {
    let plan = Plan { name: "revertnet".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        lab.start_network_services()?;
        lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
        cli(lab, "network create old --nat --subnet 10.2.0.0/24")?;
        lab.fleet().wait_network("old", 1, LIMIT)?;
        cli(lab, "vm create db --image tiny --memory 128MiB --network old")?;
        let vm = TestVm { lab, target: "db".to_owned(), address: String::new() };
        vm.eventually("touch /early")?;
        cli(lab, "vm snapshot create db first")?;
        vm.shell("touch /late")?;
        cli(lab, &format!("vm nic detach db {}", vm.mac("eth0")?))?;
        let refusal = format!("{:#}", cli(lab, "network delete old").unwrap_err());
        ensure!(refusal.contains("a snapshot of VM db "), "{refusal}");

        // The host removes the bridge of a network that is not meant for it.
        cli(lab, "network edit old --host-label site=moon")?;
        wait::for_true("the bridge to go", LIMIT, || {
            Ok(!lab.hosts[0].space.shell("ip address")?.contains("10.2.0.1/"))
        })?;
        let refusal = format!("{:#}", cli(lab, "vm snapshot revert db first").unwrap_err());
        ensure!(refusal.contains("the guest had the bridge ncb"), "{refusal}");
        vm.shell("test -e /late")?;

        cli(lab, "network edit old --clear host-label")?;
        lab.fleet().wait_network("old", 1, LIMIT)?;
        cli(lab, "vm snapshot revert db first")?;
        vm.eventually("test -e /early; test ! -e /late")?;
        cli(lab, "vm snapshot delete db first")?;
        wait::for_true("the network to be unused", LIMIT, || {
            cli(lab, "network delete old").map(|_| true)
        })
    })
}

fn check_packets(kernel: &str) -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let (binaries, dir) = (Binaries::obtain()?, tempfile::tempdir()?);
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/lab/firewall.sh");
        let mut command = Command::new(script);
        command.arg(&binaries.agent).arg(kernel).current_dir(&dir);
        process::output(process::without_our_variables(&mut command)).map(drop)
    })
}

mod long {
    use super::*;

    #[test]
    fn guests_on_two_hosts_are_filtered() -> Result<()> {
        let plan = Plan { name: "filter".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.start_network_services()?;
            let lab = &*lab;
            lab.fleet().import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
            cli(lab, "network create apps --vxlan --nat --subnet 10.2.0.0/24")?;
            cli(lab, "security-group create db --selector role=db --ingress tcp:7@role=web")?;
            let web = TestVm::create(lab, "default", "web", 1, 11)?;
            let other = TestVm::create(lab, "default", "other", 1, 12)?;
            // These pings would find a gap in the rules at the start or during a migration.
            other.shell("ping -q -i 0.05 10.2.0.13 &")?;
            let db = TestVm::create(lab, "default", "db", 2, 13)?;

            web.eventually(&db.echo())?;
            other.shell(&format!("! {}", db.echo()))?;
            db.eventually(&other.echo())?;
            connections_survive_migration(&web, &db)?;
            other.shell(&format!("! {}", db.echo()))?;
            ensure!(db.pings_received()? == 0, "a blocked ping arrived");
            cli(lab, "security-group allow db --ingress icmp@10.2.0.0/28")?;
            wait::for_true("the pings to arrive", LIMIT, || Ok(db.pings_received()? > 0))?;
            other.shell("killall ping")?;

            spoofed_packets_are_dropped(&other, &web, &db)?;
            cli(lab, "security-group allow db --egress icmp@role=web")?;
            db.eventually(&format!("! {}", web.echo()))?;
            db.eventually("ping -c 1 -W 2 web")?;
            web.eventually(&db.echo())?;
            cli(lab, "security-group delete db")?;
            db.eventually(&web.echo())?;
            cli(lab, "vm delete other")?;
            projects_are_isolated(&web, &db)?;
            nics_are_hot_plugged(&web)
        })
    }

    #[test]
    fn packets_are_filtered_by_the_running_kernel() -> Result<()> {
        check_packets("running")
    }

    #[test]
    fn packets_are_filtered_by_the_debian_kernel() -> Result<()> {
        check_packets("debian")
    }
}
