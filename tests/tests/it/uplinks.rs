//! Hosts behind NAT, proxies and metered links.

mod diagnosis;
mod failover;
mod metered;
mod overlay;
mod proxy;
mod queue;
mod relay;

use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::shop::{SITE, Shop};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};

const LIMIT: Duration = Duration::from_secs(120);

/// Runs `test` once the members are up. The hosts are in one shop, and have not joined.
fn with_shop(
    name: &str,
    (members, hosts, driver): (u8, u8, Driver),
    test: impl FnOnce(&mut Lab, &Shop) -> Result<()>,
) -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let mut lab =
            Lab::lay_out_for_test(Plan { name: name.to_owned(), members, hosts, driver })?;
        let shop = Shop::create(&lab, &Vec::from_iter(1..=hosts))?;
        lab.members.iter().try_for_each(|member| member.open_web_port(lab.network.subnet))?;
        lab.hosts.iter().try_for_each(|host| host.set_site(SITE))?;
        lab.start_hypervisors()?;
        lab.start_members()?;
        test(&mut lab, &shop)?;
        lab.take_down()
    })
}

fn join_all(lab: &mut Lab) -> Result<()> {
    lab.start_agents()?;
    lab.fleet().wait_complete(lab.plan.members, lab.plan.hosts, LIMIT)
}
