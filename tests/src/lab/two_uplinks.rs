//! A shop with two uplinks, whose host `h1` migrates VMs to `h2` in an office.

use std::time::Duration;

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::echo::EchoSession;
use super::shop::{SITE, Shop};
use super::{Lab, guest};
use crate::wait;

const LIMIT: Duration = Duration::from_secs(120);

/// Starts `lab` with `uplinks` as that setting of `h1`, each limited to 8 Mbit/s. It runs each of `movers`
/// with 60 MiB of random data, and one more VM. Returns the uplinks, and a session with that VM.
///
/// # Errors
/// If a step fails.
pub fn start(lab: &mut Lab, uplinks: &str, movers: &[&str]) -> Result<([Shop; 2], EchoSession)> {
    let shops = [Shop::create(lab, &[1])?, Shop::second_uplink(lab, 1)?];
    for shop in &shops {
        shop.meter_uplink()?;
        shop.shell("tc qdisc add dev eth0 root tbf rate 8mbit burst 16kb latency 100ms")?;
    }
    lab.hosts[0].set_site(SITE)?;
    lab.hosts[0].configure(&format!("uplinks = {uplinks}"))?;
    lab.hosts[0].agent.kill()?;
    lab.hosts[1].set_site("office")?;
    lab.start()?;
    lab.start_network_services()?;
    let (fleet, cli) = (lab.fleet(), lab.cli());
    fleet.import_with_disk("os", &lab.guest, guest::WITH_DHCP)?;
    cli.run_line("host cordon h2")?;
    lab.create_vm(
        "name = 'desk'\nimage = 'os'\nmemory = '128MiB'\nnetworks = [{ network = 'default' }]\n\
         disks = [{ name = 'data', size = '8MiB' }]",
    )?;
    for vm in movers {
        lab.create_vm(&format!(
            "name = '{vm}'\nimage = 'os'\nmemory = '128MiB'\nplacement.across_sites = true\n\
             disks = [{{ name = 'data', size = '64MiB' }}]"
        ))?;
        let fill = "test -b /dev/vdb; dd if=/dev/urandom of=/dev/vdb bs=1M count=60 conv=fsync";
        wait::until("the data", LIMIT, || lab.guest_shell(vm, fill).map(Some))?;
    }
    cli.run_line("host uncordon h2")?;
    fleet.wait_address("desk", LIMIT)?;
    wait::until("the echo server", LIMIT, || {
        lab.guest_shell("desk", "netstat -ltn | grep :7").map(Some)
    })?;
    let mut echo = EchoSession::open(lab, "desk")?;
    echo.round_trip()?;
    Ok((shops, echo))
}

/// Returns the bytes that `h2` has received.
///
/// # Errors
/// If `ip` fails.
pub fn received_bytes(lab: &Lab) -> Result<u64> {
    let link = lab.hosts[1].space.net.ip(&["-json", "-stats", "link", "show", "eth0"])?;
    serde_json::from_str::<Value>(&link)?[0]["stats64"]["rx"]["bytes"]
        .as_u64()
        .context("no counter")
}
