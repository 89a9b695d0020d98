//! The agent's client for BMCs, against `ipmi_sim` and sushy-tools, and its use to save power.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_agent::power::bmc::apply;
use novacron_protocol::power::{
    BmcAccess, BmcPassword, BmcProtocol, BmcSettings, HostPower, PowerAction,
};
use novacron_tests::lab::bmc::{IpmiSimulator, PASSWORD, USER};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Plan, network};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(60);

fn access(protocol: BmcProtocol, address: SocketAddr) -> BmcAccess {
    let settings = BmcSettings {
        protocol,
        address: address.into(),
        user: USER.to_owned(),
        system: None,
        insecure: false,
        // ipmi_sim does not list its suites, for which ipmitool would wait 3 s.
        cipher_suite: (protocol == BmcProtocol::Ipmi).then_some(3),
        power_off_when_empty: false,
    };
    BmcAccess { settings, password: BmcPassword(PASSWORD.to_owned()) }
}

/// Takes a machine through all actions, and leaves it off.
fn switch_and_leave_off(bmc: &BmcAccess) -> Result<()> {
    wait::until("the BMC to answer", LIMIT, || Ok(Some(apply(bmc, None)?)))?;
    for (action, power) in [
        (PowerAction::On, HostPower::On),
        (PowerAction::Cycle, HostPower::On),
        (PowerAction::Off, HostPower::Off),
        (PowerAction::Off, HostPower::Off),
    ] {
        ensure!([apply(bmc, Some(action))?, apply(bmc, None)?] == [power; 2], "{action}");
    }
    let guess = BmcAccess { password: BmcPassword("wrong".to_owned()), ..bmc.clone() };
    expect_unknown(&guess)
}

fn expect_unknown(bmc: &BmcAccess) -> Result<()> {
    let answer = apply(bmc, None);
    ensure!(answer.is_err() && !format!("{answer:?}").contains(&bmc.password.0), "{answer:?}");
    Ok(())
}

#[test]
fn ipmi_switches_the_power_and_takes_no_failure_for_off() -> Result<()> {
    let (dir, address) = (tempfile::tempdir()?, UdpSocket::bind("127.0.0.1:0")?.local_addr()?);
    let mut simulator = IpmiSimulator::start(Vec::new(), address, dir.path())?;
    let bmc = access(BmcProtocol::Ipmi, address);
    switch_and_leave_off(&bmc)?;
    ensure!(simulator.switches() == "010");
    simulator.set_power("unreadable")?;
    expect_unknown(&bmc)?;
    simulator.set_power("0")?;
    simulator.daemon.kill()?;
    expect_unknown(&bmc)?;
    ensure!(apply(&bmc, Some(PowerAction::Off)).is_err());
    Ok(())
}

#[test]
fn leader_switches_a_needed_host_on_and_keeps_one_that_cannot_shut_down() -> Result<()> {
    let plan = Plan { name: "saving".to_owned(), members: 1, hosts: 4, driver: Driver::Simulated };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        // A killed agent must count as connected until the leader has asked it to power off.
        lab.members[0].daemon.kill()?;
        lab.members[0].append_config("[agents]\ndisconnect_after_ms = 30000\n")?;
        lab.members[0].daemon.start()?;
        lab.fleet().wait_complete(1, 4, LIMIT)?;
        let (cli, ip, dir) = (lab.cli(), network::member_address(1), lab.dir().join("bmc"));
        let await_output = |line: &str, text: &str, times: usize| {
            wait::for_true(text, LIMIT, || Ok(cli.run_line(line)?.matches(text).count() >= times))
        };
        let simulator = IpmiSimulator::start(lab.network.net.entry(), (ip, 623).into(), &dir)?;
        simulator.set_power("1")?;
        std::fs::write(dir.join("password"), PASSWORD)?;
        let line = format!(
            "host bmc h4 --ipmi {ip} --user {USER} --cipher-suite 3 --power-off-when-empty"
        );
        let mut command = cli.command(&Vec::from_iter(line.split(' ')));
        ensure!(command.stdin(std::fs::File::open(dir.join("password"))?).status()?.success());

        lab.hosts[3].agent.kill()?;
        cli.run_line("rebalance edit --mode automatic --goal consolidate --cooldown 1s")?;
        await_output("host show h4", "powered off to save energy", 1)?;
        simulator.set_power("0")?;
        await_output("host show h4", "disconnected", 1)?;

        // Without consolidation, no host may stay off.
        cli.run_line("rebalance edit --goal relieve")?;
        wait::for_true("the power to be switched on", LIMIT, || Ok(simulator.switches() == "1"))?;
        lab.hosts[3].agent.start()?;
        await_output("event list", "host h4 uncordoned", 1)?;

        // An agent that is not a systemd service refuses to take the machine down.
        cli.run_line("rebalance edit --goal consolidate")?;
        await_output("event list", "host h4 uncordoned", 2)?;
        ensure!(lab.hosts[3].agent.count_in_log("asks this host to power off")? > 0);
        ensure!(simulator.switches() == "1");
        Ok(())
    })
}

mod integrations {
    use std::fs;
    use std::net::TcpListener;

    use anyhow::Result;
    use novacron_protocol::power::{BmcAccess, BmcProtocol};
    use novacron_tests::lab::bmc::{PASSWORD, USER};
    use novacron_tests::lab::process::{self, Daemon};

    use super::{access, expect_unknown, switch_and_leave_off};

    /// The only machine of sushy-tools' fake driver.
    const SYSTEM: &str = "27946b59-9e44-4fa7-8e91-f3527a1ef094";

    #[test]
    fn redfish_switches_the_power_and_takes_no_failure_for_off() -> Result<()> {
        let (dir, address) =
            (tempfile::tempdir()?, TcpListener::bind("127.0.0.1:0")?.local_addr()?);
        let (root, port) = (dir.path().display(), address.port());
        let prepare = format!(
            "cd {root}; openssl req -x509 -newkey rsa:2048 -nodes -keyout key -out cert -subj /CN=bmc
            python -c \"import bcrypt; print('{USER}:' + bcrypt.hashpw(b'{PASSWORD}', bcrypt.gensalt(4)).decode())\" >users"
        );
        process::run("sh", &["-ec", &prepare])?;
        let config = format!(
            "SUSHY_EMULATOR_AUTH_FILE = '{root}/users'\nSUSHY_EMULATOR_STATE_DIR = '{root}/state'\n"
        );
        fs::write(dir.path().join("config"), config)?;
        let line = format!(
            "sushy-emulator --fake --config {root}/config --interface 127.0.0.1 --port {port} \
             --ssl-certificate {root}/cert --ssl-key {root}/key"
        );
        let argv = line.split(' ').map(str::to_owned).collect();
        let mut sushy = Daemon::new("sushy", argv, &dir.path().join("log"));
        sushy.start()?;
        let redfish = |system: &str, insecure: bool| -> Result<BmcAccess> {
            let mut bmc = access(BmcProtocol::Redfish, address);
            (bmc.settings.system, bmc.settings.insecure) = (Some(system.parse()?), insecure);
            Ok(bmc)
        };
        let (bmc, untrusted, other) =
            (redfish(SYSTEM, true)?, redfish(SYSTEM, false)?, redfish("other", true)?);
        let result = switch_and_leave_off(&bmc)
            .and_then(|()| expect_unknown(&untrusted))
            .and_then(|()| expect_unknown(&other));
        sushy.kill()?;
        result?;
        expect_unknown(&bmc)
    }
}
