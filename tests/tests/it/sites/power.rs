//! A shop's hosts use each other's BMCs, and shut down when their UPS runs out.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use novacron_tests::lab::bmc::{IpmiSimulator, PASSWORD, USER};
use novacron_tests::lab::copies::CopyMonitor;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::shop::{GATEWAY, SITE};
use novacron_tests::wait;

use super::{FAILED_OVER, LIMIT, TestSite, with_site};

/// Runs `change`, and waits until each host has got a new desired set.
fn deliver(site: &TestSite, change: impl FnOnce() -> Result<()>) -> Result<()> {
    let counts = || -> Result<Vec<usize>> {
        site.lab.hosts.iter().map(|it| it.agent.count_in_log("accepted VM assignments")).collect()
    };
    let before = counts()?;
    change()?;
    wait::for_true("the hosts to hear of the change", LIMIT, || {
        Ok(counts()?.iter().zip(&before).all(|(now, before)| now > before))
    })
}

fn set_bmc(site: &TestSite, host: &str) -> Result<()> {
    let file = site.lab.dir().join("password");
    fs::write(&file, PASSWORD)?;
    let line = format!("host bmc {host} --ipmi {GATEWAY} --user {USER} --cipher-suite 3");
    let mut command = site.lab.cli().command(&Vec::from_iter(line.split(' ')));
    let output = command.stdin(fs::File::open(&file)?).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[test]
fn two_hosts_fail_over_without_their_uplink_only_if_the_bmc_says_off() -> Result<()> {
    with_site("shopbmc", 2, |site| {
        let (cli, lost) = (site.lab.cli(), site.await_host(&site.till)?);
        let (name, other) = (site.lab.hosts[lost].name(), 1 - lost);
        let (entry, dir) = (site.shop.router.entry(), site.lab.dir().join("bmc"));
        let mut bmc = IpmiSimulator::start(entry, (GATEWAY, 623).into(), &dir)?;
        deliver(site, || set_bmc(site, &name))?;
        site.await_output(&format!("host power status {name}"), "is on")?;
        let refusal = cli.run_line(&format!("host fence {name}")).err();
        ensure!(refusal.context("a running host was fenced")?.to_string().contains("--force"));
        bmc.set_power("0")?;
        let refusal = set_bmc(site, &name).err().context("another machine's BMC was accepted")?;
        ensure!(refusal.to_string().contains("the running host is off"), "{refusal}");

        bmc.daemon.kill()?;
        let watch = site.watch();
        site.shop.set_uplink(false)?;
        site.expect_no_change(FAILED_OVER * 2 / 3)?;
        site.lab.hosts[lost].power_off()?;
        wait::for_true("the BMC to time out", LIMIT, || {
            Ok(site.lab.hosts[other].agent.count_in_log("cannot ask the BMC")? > 0)
        })?;
        ensure!(site.copies(&site.till)?.is_empty(), "a silent BMC was taken for off");
        bmc.daemon.start()?;
        ensure!(site.await_host(&site.till)? == other && bmc.switches().is_empty());

        site.shop.set_uplink(true)?;
        site.await_output("event list", &format!("the BMC of host {name} reported"))?;
        site.await_output(&format!("host power on {name}"), "is on")?;
        cli.run_line(&format!("host fence {name}"))?;
        ensure!(bmc.switches().ends_with("10"));
        site.await_output("event list", &format!("host {name} confirmed down"))?;
        site.await_output("audit list -o json", "/fence")?;
        for line in ["host list -o json", "event list -o json", "audit list -o json"] {
            ensure!(!cli.run_line(line)?.contains(PASSWORD), "{line}");
        }
        ensure!(site.lab.hosts[other].agent.count_in_log(PASSWORD)? == 0);
        watch.iter().try_for_each(CopyMonitor::check)
    })
}

/// Starts NUT's server on the router, with a UPS whose variables are in the file `ups.dev` of `dir`.
/// Both processes end with the lab.
fn start_ups(site: &TestSite, dir: &Path) -> Result<[Daemon; 2]> {
    fs::write(
        dir.join("ups.conf"),
        "[ups]\ndriver = dummy-ups\nport = ups.dev\npollinterval = 1\n",
    )?;
    fs::write(dir.join("upsd.conf"), format!("LISTEN {GATEWAY}\n"))?;
    fs::write(dir.join("upsd.users"), "")?;
    let path = dir.to_string_lossy();
    let start = |name: &str, options: &[&str]| -> Result<Daemon> {
        let mut argv = site.shop.router.entry();
        // The `upsd` on Debian's PATH is a script that needs a configured system.
        argv.push(format!("/lib/nut/{name}"));
        argv.extend(["-F", "-u", "root"].iter().chain(options).map(|it| (*it).to_owned()));
        let mut daemon = Daemon::new(name, argv, &dir.join(format!("{name}.log")));
        for variable in ["NUT_CONFPATH", "NUT_STATEPATH", "NUT_ALTPIDPATH"] {
            daemon.set_env(variable, &path);
        }
        daemon.start()?;
        Ok(daemon)
    };
    let driver = start("dummy-ups", &["-a", "ups"])?;
    wait::for_true("the UPS's driver", LIMIT, || Ok(dir.join("dummy-ups-ups").exists()))?;
    Ok([driver, start("upsd", &[])?])
}

#[test]
fn site_shuts_down_on_a_low_battery_and_no_vm_fails_over() -> Result<()> {
    with_site("shopups", 2, |site| {
        let (cli, dir) = (site.lab.cli(), tempfile::tempdir()?);
        // The guests ignore the power button.
        for vm in ["till", "kiosk"] {
            let mut view: serde_json::Value = cli.json(&["vm", "show", vm])?;
            view["spec"]["stop_timeout"] = "3s".into();
            let file = dir.path().join("vm.yaml");
            fs::write(&file, view["spec"].to_string())?;
            cli.run_line(&format!("vm edit {vm} -f {}", file.display()))?;
        }
        let hosts = [site.await_host(&site.till)?, site.await_host(&site.kiosk)?];
        let await_reading = |site: &TestSite, text: &str| {
            wait::for_true(&format!("the reading {text}"), LIMIT, || {
                Ok(site.lab.hosts.iter().all(|it| it.agent.count_in_log(text).is_ok_and(|n| n > 0)))
            })
        };
        let set_status =
            |status: &str| fs::write(dir.path().join("ups.dev"), format!("ups.status: {status}\n"));
        cli.run_line(&format!("site edit {SITE} --ups ups@{GATEWAY} --ups-delay 1h"))?;
        await_reading(site, "Connection refused")?;
        set_status("OB")?;
        let _ups = start_ups(site, dir.path())?;
        await_reading(site, "OnBattery")?;
        ensure!(site.processes()?.iter().all(|copies| copies.len() == 1));

        // The other host cannot read the UPS. It stays up, and so could take over.
        let (first, second) = (hosts[0], 1 - hosts[0]);
        let chain = "type filter hook output priority 0; tcp dport 3493 drop;";
        let rule = format!("nft 'table ip ups {{ chain cut {{ {chain} }}; }}'");
        site.lab.hosts[second].space.shell(&rule)?;
        set_status("OB LB")?;
        wait::for_true("the agent to exit", LIMIT, || {
            Ok(!site.lab.hosts[first].agent.is_running())
        })?;
        ensure!(site.lab.hosts[first].agent.count_in_log("poweroff")? == 1);
        ensure!(site.copies(&site.till)?.is_empty());
        site.lab.hosts[first].power_off()?;
        set_status("OL LB")?;
        site.expect_no_change(FAILED_OVER)?;
        site.lab.hosts[second].agent.expect_running()?;

        site.lab.hosts[first].power_on()?;
        ensure!([site.await_host(&site.till)?, site.await_host(&site.kiosk)?] == hosts);
        site.await_output("event list", "is on battery; shutting down now")?;
        ensure!(!cli.run_line("event list")?.contains("failed over"));
        Ok(())
    })
}
