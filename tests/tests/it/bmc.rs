//! The agent's client for BMCs, against `ipmi_sim` and sushy-tools.

use std::net::{SocketAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_agent::power::bmc::apply;
use novacron_protocol::power::{
    BmcAccess, BmcPassword, BmcProtocol, BmcSettings, HostPower, PowerAction,
};
use novacron_tests::lab::bmc::{IpmiSimulator, PASSWORD, USER};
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
