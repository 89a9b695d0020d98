//! A host whose only way out is squid, which allows only port 443.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_tests::lab::Lab;
use novacron_tests::lab::binaries::workspace;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::shop::{GATEWAY, Shop};
use novacron_tests::wait;

use super::{LIMIT, join_all, with_shop};
use crate::backups::support::back_up;

const PLAIN: u16 = 3128;
const INSPECTING: u16 = 3129;
/// Inspects TLS too, and has squid's default of dropping the `Upgrade` header.
const WITHOUT_WEBSOCKETS: u16 = 3130;
/// `p@ss`, encoded for a URL.
const PASSWORD: &str = "p%40ss";

/// Squid on a shop's router, which forwards no packets.
struct Squid {
    daemon: Daemon,
    /// Squid drops root's rights, so it cannot use the lab's directory.
    dir: tempfile::TempDir,
}

impl Squid {
    fn start(lab: &Lab, shop: &Shop) -> Result<Self> {
        shop.set_uplink(false)?;
        let dir = tempfile::tempdir()?;
        let script = workspace().join("tests/scripts/lab/squid.sh");
        let mut argv = shop.router.entry();
        argv.extend([&script, dir.path()].map(|path| path.display().to_string()));
        argv.push(GATEWAY.to_string());
        let mut daemon = Daemon::new("squid", argv, &lab.dir().join("squid.log"));
        daemon.start()?;
        wait::for_true("squid to listen", LIMIT, || {
            daemon.expect_running()?;
            shop.shell(&format!("ss -ltn | grep :{WITHOUT_WEBSOCKETS}")).map(|()| true)
        })?;
        Ok(Self { daemon, dir })
    }

    fn access_log(&self) -> PathBuf {
        self.dir.path().join("access.log")
    }

    fn count(&self, text: &str) -> Result<usize> {
        Ok(fs::read_to_string(self.access_log())?.matches(text).count())
    }
}

impl Drop for Squid {
    fn drop(&mut self) {
        // An interrupt lets it remove its shared memory.
        let _ = self.daemon.signal(rustix::process::Signal::INT);
        let _ = wait::for_true("squid to exit", Duration::from_secs(5), || {
            Ok(!self.daemon.is_running())
        });
    }
}

fn url(password: &str, port: u16) -> String {
    format!("http://shop:{password}@{GATEWAY}:{port}")
}

#[test]
fn hosts_join_and_work_through_a_plain_and_an_inspecting_proxy() -> Result<()> {
    with_shop("squid", (1, 2, Driver::Qemu), |lab, shop| {
        let squid = Squid::start(lab, shop)?;
        lab.hosts[0].set_proxy(&url(PASSWORD, PLAIN))?;
        lab.hosts[1].set_proxy(&url(PASSWORD, INSPECTING))?;
        join_all(lab)?;
        lab.add_repository()?;
        lab.fleet().import_with_disk("os", &lab.guest, "")?;
        for vm in ["r1", "r2"] {
            lab.create_vm(&format!(
                "name = '{vm}'\nimage = 'os'\nmemory = '128MiB'\nhost_labels.rack = '{vm}'"
            ))?;
        }
        for vm in ["r1", "r2"] {
            lab.fleet().wait_booted(vm, LIMIT)?;
            back_up(lab, vm)?;
        }
        // Only a proxy that has decrypted the connection knows the path.
        wait::for_true("the join in squid's log", LIMIT, || Ok(squid.count("/dwcp")? > 0))?;

        lab.members[0].daemon.kill()?;
        lab.members[0].daemon.start()?;
        for vm in ["r1", "r2"] {
            wait::until("the console", LIMIT, || lab.fleet().console(vm).map(Some))?;
        }

        // The CLI follows the usual variable.
        let mut status = lab.cli().command(&["cluster", "status"]);
        status.env("https_proxy", "http://127.0.0.1:9");
        ensure!(!status.output()?.status.success(), "the CLI ignored its proxy");
        ensure!(status.env("no_proxy", "10.77.0.0/16").output()?.status.success());
        Ok(())
    })
}

#[test]
fn refusals_of_a_proxy_are_named_and_rarely_repeated() -> Result<()> {
    with_shop("refused", (1, 1, Driver::Simulated), |lab, shop| {
        let squid = Squid::start(lab, shop)?;
        let token = lab.hosts[0].token(&lab.cli())?;
        for (proxy, finding) in [
            (url(PASSWORD, 9), "FAIL  uplink    cannot reach proxy"),
            (url("wrong", PLAIN), "needs another user name or password"),
            (url("wrong", INSPECTING), "needs another user name or password"),
            (url(PASSWORD, WITHOUT_WEBSOCKETS), "does not allow WebSocket"),
            (
                url(PASSWORD, PLAIN),
                "ok    uplink    10.77.0.11:7410 answers over TCP, through 192.168.12.1:3128",
            ),
        ] {
            lab.hosts[0].set_proxy(&proxy)?;
            let findings = lab.hosts[0].check(&["--token", &token])?;
            ensure!(findings.contains(finding), "with {proxy}:\n{findings}");
        }

        lab.hosts[0].join(&token)?;
        lab.hosts[0].set_proxy(&url("wrong", PLAIN))?;
        let before = squid.count("/407")?;
        lab.hosts[0].agent.start()?;
        wait::for_true("the diagnosis", LIMIT, || {
            Ok(lab.hosts[0].locally(&["host", "list"])?.contains("proxy-credentials"))
        })?;
        // The agent has made five more attempts by then.
        std::thread::sleep(Duration::from_secs(25));
        let refusals = squid.count("/407")? - before;
        ensure!((1..=2).contains(&refusals), "{refusals} wrong passwords");
        Ok(())
    })
}
