//! Compares a migration through a member with a direct one, on the same uplink.

use std::time::Instant;

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::network::host_address;
use novacron_tests::lab::{Lab, Plan, two_uplinks};
use serde_json::json;

use crate::harness::report::Report;

pub(super) fn run(report: &mut Report) -> Result<()> {
    let plan = Plan { name: "benchnat".to_owned(), members: 1, hosts: 2, driver: Driver::Qemu };
    let mut lab = Lab::lay_out(plan)?;
    let ([line, _], echo) = two_uplinks::start(&mut lab, "[]", &["one", "two"])?;
    drop(echo);
    line.shell("tc qdisc change dev eth0 root tbf rate 16mbit burst 16kb latency 100ms")?;
    let migrate = |vm: &str| {
        let began = Instant::now();
        lab.cli().run_line(&format!("vm migrate {vm} --to h2")).map(|_| began.elapsed())
    };
    let direct = migrate("one")?;
    let chain =
        format!("type filter hook forward priority -10; ip daddr {} drop;", host_address(2));
    line.shell(&format!("nft 'table ip nat {{ chain closed {{ {chain} }}; }}'"))?;
    let relayed = migrate("two")?;
    ensure!(lab.hosts[0].agent.count_in_log("through a member")? == 1, "no relay was used");
    let case = json!({ "name": "relayed-migration" });
    report.section("novacron", case).add("goodput_ratio", direct.div_duration_f64(relayed), "x");
    lab.take_down()
}
