//! A metered site behind a NAT that forgets UDP flows after 30 s.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use novacron_api::site::SiteView;
use novacron_protocol::site::status::HostLossTolerance;
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::Lab;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::shell;
use novacron_tests::wait;

use super::{LIMIT, join_all, with_shop};

/// Longer than the NAT's timeout, and than two heartbeats.
const IDLE: Duration = Duration::from_secs(65);

fn await_protection(lab: &Lab) -> Result<()> {
    wait::for_true("the site to be protected", LIMIT, || {
        let SiteView { status, .. } = lab.cli().json(&["site", "show", "shop"])?;
        Ok(status.survives_host_loss == HostLossTolerance::WithUplink)
    })
}

#[test]
fn quiet_hosts_keep_one_session_take_commands_and_fail_over() -> Result<()> {
    with_shop("metered", (3, 2, Driver::Qemu), |lab, shop| {
        shop.meter_uplink()?;
        let fleet = lab.fleet();
        fleet.cli.run_line("site create shop --metered")?;
        join_all(lab)?;
        fleet.import_disk("sector", &lab.guest)?;
        fleet.cli.run_line("vm create till --image sector --memory 64MiB --ha=recreate")?;
        await_protection(lab)?;
        wait::for_true("the hosts to close their spare sessions", LIMIT, || {
            let unused = lab.hosts.iter().map(|it| it.locally(&["host", "list"]));
            Ok(unused.collect::<Result<String>>()?.matches("unused").count() == 4)
        })?;

        let (leader, events) = (fleet.leader()?, fleet.cli.run_line("event list")?);
        std::thread::sleep(IDLE);
        let later = fleet.cli.run_line("event list")?;
        let has_kept_leader = fleet.leader()? == leader;
        ensure!(!has_kept_leader || later.lines().count() == events.lines().count(), "{later}");
        // Two of the members have no session of their own.
        (1..=3).try_for_each(|member| fleet.via(member).console("till").map(drop))?;
        let query = "metrics query novacron_host_cpus --since 50s";
        ensure!(fleet.cli.run_line(query)?.contains("h2"));

        // Cut off from the other members, the leader steps down but keeps the hosts' sessions.
        let (own, all) = (format!("10.77.0.1{}", &leader[1..]), "10.77.0.11-10.77.0.13");
        let chain = format!(
            "type filter hook input priority 0; tcp dport 7411 accept; tcp sport 7411 accept;
             ip saddr {own} ip daddr {own} accept;
             ip saddr {all} ip daddr {own} drop; ip saddr {own} ip daddr {all} drop;"
        );
        shell(&lab.network.net, &format!("nft 'table ip cut {{ chain members {{ {chain} }}; }}'"))?;
        let other = fleet.via(if leader == "m1" { 2 } else { 1 });
        wait::for_true("an election", LIMIT, || Ok(other.leader()? != leader))?;
        wait::until("a command past the old leader", LIMIT, || other.console("till").map(Some))?;
        shell(&lab.network.net, "nft delete table ip cut")?;

        let leader = other.leader()?;
        lab.member_mut(&leader)?.daemon.kill()?;
        wait::until("a command through the new leader", LIMIT, || fleet.console("till").map(Some))?;
        await_protection(lab)?;
        fleet.wait_protected("till", LIMIT)?;

        let home = fleet.vm("till")?.host.context("no host")?.name;
        let at = usize::from(home.as_str() == "h2");
        wait::for_true("both hosts to be connected", LIMIT, || {
            let states = lab.hosts.iter().map(|it| it.locally(&["host", "list"]));
            Ok(states.collect::<Result<String>>()?.matches("is connected to the control").count()
                == 2)
        })?;
        lab.hosts[at].power_off()?;
        wait::for_true("the failover", LIMIT, || {
            let vm = fleet.vm("till")?;
            Ok(vm.state == VmStatus::Running && vm.host.is_some_and(|it| it.name != home))
        })
    })
}
