//! Two shops with the same subnet, each behind its own NAT.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::process::Stdio;
use std::thread;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::Shop;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan, guest};
use novacron_tests::wait;

use super::LIMIT;
use crate::namespace::in_member_namespace;

#[test]
fn guest_migrates_and_is_reached_between_two_nats() -> Result<()> {
    testing::as_root(CpuLoad::High, || {
        let plan = Plan { name: "relay".to_owned(), members: 3, hosts: 2, driver: Driver::Qemu };
        let mut lab = Lab::lay_out_for_test(plan)?;
        let _north = Shop::create(&lab, &[1])?;
        let _south = Shop::behind(&lab, lab.network.attach_host(&lab.plan.name, 98)?, &[2])?;
        // In the north, an agent that is not h2 answers at h2's address. In the south, nothing answers.
        lab.hosts[0].space.net.ip(&["addr", "add", "192.168.12.102/24", "dev", "eth0"])?;
        lab.hosts[0].set_site("north")?;
        lab.hosts[1].set_site("south")?;
        lab.start()?;
        lab.start_network_services()?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.import_with_disk("tiny", &lab.guest, guest::WITH_DHCP)?;
        cli.run_line("host cordon h2")?;
        cli.run_line("vm create web --image tiny --memory 128MiB --network default")?;
        cli.run_line("host uncordon h2")?;
        fleet.wait_address("web", LIMIT)?;
        wait::until("the echo server", LIMIT, || {
            lab.guest_shell("web", "netstat -ltn | grep :7").map(Some)
        })?;
        in_member_namespace(&mut lab, |lab| forward_port(lab))?;

        let boot = lab.guest_shell("web", "cat /proc/sys/kernel/random/boot_id")?;
        for (source, to) in [(0, "h2"), (1, "h1")] {
            cli.run_line(&format!("vm migrate web --to {to}"))?;
            wait::for_true("the cleanup", LIMIT, || Ok(fleet.vm("web")?.migration.is_none()))?;
            ensure!(lab.hosts[source].agent.count_in_log("through a member")? > 0);
            assert_eq!(lab.guest_shell("web", "cat /proc/sys/kernel/random/boot_id")?, boot);
        }
        lab.take_down()
    })
}

/// Sends data through the guest's echo server while reading it back, and ends with a half-close.
fn forward_port(lab: &Lab) -> Result<()> {
    let mut cli = lab.cli().command(&["vm", "port-forward", "web", ":7", ":8"]);
    let mut cli = cli.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(cli.stdout.take().context("no output")?).lines();
    let mut connect = || {
        let line = lines.next().context("no address")??;
        let stream = TcpStream::connect(line.split(' ').nth(1).context("no address")?)?;
        stream.set_read_timeout(Some(LIMIT))?;
        anyhow::Ok(stream)
    };
    let mut exchange = || {
        let (echo, mut closed) = (connect()?, connect()?);
        let (sent, mut received) =
            (Vec::from_iter(rand::random_iter::<u8>().take(2 << 20)), Vec::new());
        thread::scope(|threads| {
            threads
                .spawn(|| (&echo).write_all(&sent).and_then(|()| echo.shutdown(Shutdown::Write)));
            (&echo).read_to_end(&mut received)
        })?;
        ensure!(received == sent, "received {} bytes", received.len());
        ensure!(closed.read(&mut [0])? == 0);
        Ok(())
    };
    let result = exchange();
    cli.kill()?;
    cli.wait()?;
    result?;
    let events = lab.cli().run_line("event list")?;
    ensure!(events.contains("TCP port 7 of") && !events.contains("TCP port 8 of"), "{events}");
    ensure!(events.contains("failed connection to the TCP port 8"), "{events}");
    Ok(())
}
