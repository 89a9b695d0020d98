//! An encrypted overlay between two shops behind NAT, through a hub.

use std::fs;

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::shop::Shop;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

use super::LIMIT;

const MARKER: &str = "card-4111-marker";
/// Writes each frame on `eth0` to the standard output.
const CAPTURE: &str = "
import os, socket
frames = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
frames.bind(('eth0', 0))
while True: os.write(1, frames.recv(65535))";

fn eventually(lab: &Lab, vm: &str, script: &str) -> Result<()> {
    wait::for_true(script, LIMIT, || lab.guest_shell(vm, script).map(|_| true))
}

#[test]
fn guests_behind_two_nats_talk_through_a_hub_and_nothing_is_in_clear_text() -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let plan = Plan { name: "wg".to_owned(), members: 1, hosts: 3, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_for_test(plan)?;
        let north = Shop::create(&lab, &[1])?;
        let _south = Shop::behind(&lab, lab.network.attach_host(&lab.plan.name, 98)?, &[2])?;
        lab.hosts[0].set_site("north")?;
        lab.hosts[1].set_site("south")?;
        lab.start()?;
        lab.start_network_services()?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        let (mut argv, file) = (north.router.entry(), lab.dir().join("frames"));
        argv.extend(["python3", "-c", CAPTURE].map(str::to_owned));
        let mut capture = Daemon::new("capture", argv, &file);
        capture.start()?;

        // Nothing answers at the hub's address at first.
        cli.run_line("network create shops --vxlan --hub h3=10.77.0.200 --subnet 10.2.0.0/24")?;
        fleet.import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
        for (vm, site) in [("a", "north"), ("b", "south")] {
            cli.run_line(&format!(
                "vm create {vm} --image tiny --memory 128MiB --network shops --site {site}"
            ))?;
        }
        wait::for_true("the warning", LIMIT, || {
            let network = cli.run_line("network show shops")?;
            Ok(network.contains("host h3 does not answer WireGuard at UDP 10.77.0.200:51820"))
        })?;
        cli.run_line("network edit shops --hub h3=10.77.0.103")?;
        fleet.wait_address("a", LIMIT)?;
        let b = fleet.wait_address("b", LIMIT)?;
        let talk =
            format!("ping -c 1 -W 2 -s 1342 {b} && echo {MARKER} | nc -w 5 {b} 7 | grep marker");
        eventually(&lab, "a", &talk)?;

        // The tunnel leads to nothing but the network's own frames.
        let hub = lab.hosts[2].space.shell("ip -brief address show | grep -o '25[0-9.]*/20'")?;
        let hub = hub.trim().trim_end_matches("/20");
        lab.hosts[0].space.shell(&format!("busybox ping -c 1 -W 5 {hub}"))?;
        let refused = lab.hosts[0].space.shell(&format!("busybox nc -w 2 {hub} 9 2>&1 || true"))?;
        ensure!(refused.contains("timed out"), "{refused}");

        lab.hosts[0].space.shell("ip link delete $(wg show interfaces)")?;
        eventually(&lab, "a", &talk)?;
        let frames = fs::read(&file)?;
        // 51820, the destination port of the packets that carried the marker.
        let has = |text: &[u8]| frames.windows(text.len()).any(|it| it == text);
        ensure!(has(&[10, 77, 0, 103, 0xca, 0x6c, 0xca, 0x6c]) && !has(MARKER.as_bytes()));
        drop(capture);
        lab.take_down()
    })
}
