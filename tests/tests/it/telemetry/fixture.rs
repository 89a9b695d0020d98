//! Fleet setup and faults that the telemetry tests share.

use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use crate::namespace::in_member_namespace;

const LIMIT: Duration = Duration::from_secs(180);

/// Runs `test` in the members' network namespace, in a fleet of three members and one host.
pub(super) fn with_lab(name: &str, test: impl FnOnce(&mut Lab) -> Result<()>) -> Result<()> {
    let plan = Plan { name: name.to_owned(), members: 3, hosts: 1, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| in_member_namespace(lab, test))
}

/// Kills the agent, and returns the time of each row in its spool in Unix milliseconds.
pub(super) fn kill_agent_and_read_spool(lab: &mut Lab) -> Result<Vec<u64>> {
    lab.hosts[0].agent.kill()?;
    let spool = sled::Config::new().path(lab.hosts[0].data().join("spool"));
    let mut times = Vec::new();
    for key in spool.segment_size(64 << 10).open()?.iter().keys() {
        times.push(u64::from_be_bytes(key?[..8].try_into()?));
    }
    // A large row has several keys.
    times.dedup();
    Ok(times)
}

/// Kills a member, deletes its whole data directory and joins it again as a new member.
pub(super) fn replace_disk(lab: &mut Lab, index: usize, connected_hosts: u8) -> Result<()> {
    let (fleet, name) = (lab.fleet(), lab.members[index].name());
    lab.members[index].daemon.kill()?;
    lab.members[index].wipe()?;
    wait::for_true("the member to be removed", LIMIT, || {
        if fleet.members()?.len() < lab.members.len() {
            return Ok(true);
        }
        fleet.cli.run(&["member", "remove", &name]).map(|_| false)
    })?;
    lab.start_further_member(index)?;
    fleet.wait_complete(lab.plan.members, connected_hosts, LIMIT)
}
