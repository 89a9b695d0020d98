//! People on site work through the site page while the uplink is down, also past the validity of
//! every certificate.

use anyhow::{Context, Result, bail, ensure};
use novacron_protocol::vm::VmState;
use novacron_protocol::wire::local::{LocalResponse, LocalSite};
use novacron_protocol::wire::uplink::UplinkState;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::process;
use novacron_tests::lab::shop::SITE;
use novacron_tests::wait;
use serde_json::{Value, json};

use super::{LIMIT, TestSite, with_site};

/// The page's address in each host's own network namespace.
const PAGE: &str = "127.0.0.1:7414";

/// A person with a secret. Each has an address, because wrong guesses are counted by address.
struct Visitor {
    secret: String,
    address: &'static str,
}

impl Visitor {
    fn with_credential(site: &TestSite, name: &str, of: &str, at: &'static str) -> Result<Self> {
        let secret = site.lab.cli().run(&["site", "credential", "create", name, "--site", of])?;
        Ok(Self { secret: secret.trim().to_owned(), address: at })
    }

    /// Returns the status and the body of the response.
    fn curl(&self, host: &Host, path: &str, options: &[&str]) -> Result<(u16, String)> {
        let url = format!("https://{PAGE}{path}");
        let mut curl = host.space.command("curl", &["-sSk", "--noproxy", "*", "-m", "20"])?;
        curl.args(["--interface", self.address, "-w", "\n%{http_code}"]).args(options).arg(url);
        let output = process::output(&mut curl)?;
        let (body, status) = output.rsplit_once('\n').context("curl printed no status")?;
        Ok((status.parse()?, body.to_owned()))
    }

    fn post(&self, host: &Host, request: &Value) -> Result<(u16, String)> {
        let (header, body) =
            (format!("authorization: Bearer {}", self.secret), request.to_string());
        self.curl(host, "/api/request", &["-H", &header, "-d", &body])
    }

    fn status(&self, host: &Host) -> Result<u16> {
        Ok(self.post(host, &json!("list"))?.0)
    }

    fn send(&self, host: &Host, request: &Value) -> Result<LocalResponse> {
        let (status, body) = self.post(host, request)?;
        ensure!(status == 200, "{request}: {status} {body}");
        Ok(serde_json::from_str(&body)?)
    }

    /// Opens the serial console of `till` briefly, and returns the handshake's response.
    fn open_console(&self, host: &Host) -> Result<String> {
        let mut curl = host.space.command("curl", &["-sik", "--noproxy", "*", "-m", "2"])?;
        for header in [
            "connection: upgrade",
            "upgrade: websocket",
            "sec-websocket-version: 13",
            "sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==",
        ] {
            curl.args(["-H", header]);
        }
        curl.arg("-H").arg(format!("sec-websocket-protocol: novacron, {}", self.secret));
        curl.args(["--interface", self.address]);
        curl.arg(format!("https://{PAGE}/api/consoles/till/serial"));
        Ok(String::from_utf8_lossy(&curl.output()?.stdout).into_owned())
    }

    fn await_site(&self, host: &Host, is_expected: impl Fn(&LocalSite) -> bool) -> Result<()> {
        wait::for_true("the page to describe the site", LIMIT, || {
            match self.send(host, &json!("site"))? {
                LocalResponse::Site(site) if is_expected(&site) => Ok(true),
                other => bail!("{other:?}"),
            }
        })
    }

    fn await_till(&self, host: &Host, state: VmState) -> Result<()> {
        wait::for_true(&format!("the VM to be {state}"), LIMIT, || {
            let LocalResponse::Vms(vms) = self.send(host, &json!("list"))? else {
                bail!("the response is no list");
            };
            Ok(vms.iter().any(|vm| vm.name.as_str() == "till" && vm.state == state))
        })
    }
}

#[test]
fn site_page_works_without_the_uplink_and_with_expired_certificates() -> Result<()> {
    with_site("shoppage", 2, |site| {
        let manager = Visitor::with_credential(site, "manager", SITE, "127.0.0.1")?;
        let former = Visitor::with_credential(site, "former", SITE, "127.0.0.2")?;
        site.lab.cli().run_line("site create other")?;
        let neighbour = Visitor::with_credential(site, "neighbour", "other", "127.0.0.3")?;
        ensure!(!site.lab.cli().run_line("site credential list")?.contains(&manager.secret));
        for host in &mut site.lab.hosts {
            host.agent.set_env("NOVACRON_SITE_PAGE", PAGE);
        }
        restart_agents(site)?;
        for host in &site.lab.hosts {
            former.await_site(host, |it| it.uplink.state == UplinkState::Connected)?;
        }
        site.lab.cli().run_line("site credential revoke former")?;
        for host in &site.lab.hosts {
            wait::for_true("the revocation", LIMIT, || Ok(former.status(host)? == 401))?;
        }
        site.await_protection()?;

        // More than a year later, the hosts boot without their uplink.
        site.shop.set_uplink(false)?;
        for host in &mut site.lab.hosts {
            host.power_off()?;
            host.agent.shift_clock("+400d");
        }
        site.lab.hosts.iter_mut().try_for_each(Host::power_on)?;
        let lost = site.await_host(&site.till)?;
        let (name, survivor) = (site.lab.hosts[lost].name(), &site.lab.hosts[1 - lost]);
        manager.await_site(survivor, |it| {
            it.uplink.state == UplinkState::NoAnswer && it.has_lease && it.peers[0].is_answering
        })?;
        ensure!(survivor.locally(&["host", "list"])?.contains("control plane does not answer"));
        let (status, page) = manager.curl(survivor, "/", &[])?;
        ensure!(status == 200 && page.contains("<div id=\"root\">"), "{status} {page}");
        refuses_strangers(survivor, &manager, [&former, &neighbour])?;

        let take_over = json!({ "take-over": { "host": name } });
        let (status, refusal) = manager.post(survivor, &take_over)?;
        ensure!(status == 409 && refusal.contains("it answers"), "{status} {refusal}");
        site.lab.hosts[lost].power_off()?;
        let survivor = &site.lab.hosts[1 - lost];
        wait::for_true("the takeover", LIMIT, || {
            let response = manager.send(survivor, &take_over)?;
            Ok(
                matches!(response, LocalResponse::TakenOver(vms) if vms.iter().any(|it| it.as_str() == "till")),
            )
        })?;
        manager.await_till(survivor, VmState::Running)?;
        ensure!(former.open_console(survivor)?.starts_with("HTTP/1.1 401"));
        wait::for_true("the console to open", LIMIT, || {
            Ok(manager.open_console(survivor)?.starts_with("HTTP/1.1 101"))
        })?;
        manager.send(survivor, &json!({ "stop": { "vm": "till", "how": { "mode": "force" } } }))?;
        manager.await_till(survivor, VmState::Stopped)?;
        ensure!(site.copies(&site.till)?.is_empty());
        manager.send(survivor, &json!({ "start": { "vm": "till" } }))?;
        ensure!(site.await_host(&site.till)? == 1 - lost);

        site.shop.set_uplink(true)?;
        manager.await_site(survivor, |it| it.uplink.state == UplinkState::WrongClock)?;
        let agent = &mut site.lab.hosts[1 - lost].agent;
        agent.shift_clock("+0");
        agent.stop(LIMIT)?;
        agent.start()?;
        let declared = format!("{name} was declared to be off");
        for action in [declared.as_str(), "was opened", "set to running"] {
            let record = format!("{action} with site credential manager from 127.0.0.1");
            site.await_output("event list", &record)?;
        }
        site.await_output("event list", "the site page refused")?;
        site.await_output("audit list", "host.local-request")
    })
}

fn restart_agents(site: &mut TestSite) -> Result<()> {
    site.lab.hosts.iter_mut().try_for_each(|host| {
        host.agent.stop(LIMIT)?;
        host.agent.start()
    })
}

fn refuses_strangers(host: &Host, manager: &Visitor, strangers: [&Visitor; 2]) -> Result<()> {
    for stranger in strangers {
        ensure!(stranger.status(host)? == 401);
    }
    ensure!(manager.curl(host, "/api/request", &["-d", "\"list\""])?.0 == 401);
    ensure!(manager.post(host, &json!({ "reset": { "vm": "till" } }))?.0 == 403);
    let guesser = Visitor { secret: "0".repeat(32), address: "127.0.0.4" };
    ensure!(guesser.status(host)? == 401);
    wait::for_true("the guesses to be throttled", LIMIT, || Ok(guesser.status(host)? == 429))?;
    ensure!(manager.status(host)? == 200);
    Ok(())
}
