//! `novacron-agent check` names what is wrong with an uplink.

use anyhow::{Result, ensure};
use novacron_tests::lab::Lab;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::shop::{GATEWAY, Shop};
use novacron_tests::wait;

use super::{LIMIT, join_all, with_shop};

/// Redirects every request to a login page.
const PORTAL: &str = "
from http.server import *
class Portal(BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(302)
        self.send_header('Location', 'http://portal.example/login')
        self.end_headers()
HTTPServer(('', 8080), Portal).serve_forever()";

fn await_finding(lab: &Lab, text: &str) -> Result<()> {
    wait::for_true(text, LIMIT, || {
        let findings = lab.hosts[0].check(&[])?;
        ensure!(findings.contains(text), "{findings}");
        Ok(true)
    })
}

/// Replaces the router's extra rules for the packets that it forwards.
fn filter(shop: &Shop, rules: &str) -> Result<()> {
    shop.shell(&format!(
        "nft 'table ip test; delete table ip test; table ip test {{
           chain filter {{ type filter hook forward priority -10; {rules} }}; }}'"
    ))
}

#[test]
fn check_names_a_black_hole_a_spent_budget_a_portal_and_broken_dns() -> Result<()> {
    with_shop("uplink", (1, 1, Driver::Simulated), |lab, shop| {
        // Without a proxy, port 443 alone is enough.
        filter(shop, "tcp dport 443 accept; tcp sport 443 accept; drop;")?;
        join_all(lab)?;
        await_finding(lab, "answers over TCP, through 10.77.0.11:443")?;

        filter(shop, "ip length > 1400 drop;")?;
        await_finding(lab, "MTU black hole: packets of more than about 1398 bytes")?;
        filter(shop, "")?;
        let findings = lab.hosts[0].check(&[])?;
        ensure!(findings.contains("answers over UDP") && !findings.contains("MTU"), "{findings}");

        lab.cli().run_line("site edit shop --metered --link-caps 1kB/month")?;
        await_finding(lab, "data budget is spent")?;
        wait::for_true("the alert", LIMIT, || {
            Ok(lab.cli().run_line("alert list")?.contains("link-quota"))
        })?;
        ensure!(lab.cli().run_line("site uplink shop")?.contains("spent"));

        let mut argv = shop.router.entry();
        argv.extend(["python3", "-c", PORTAL].map(str::to_owned));
        let mut portal = Daemon::new("portal", argv, &lab.dir().join("portal.log"));
        portal.start()?;
        shop.set_uplink(false)?;
        let chain =
            format!("type nat hook prerouting priority -100; tcp dport 80 dnat to {GATEWAY}:8080;");
        shop.shell(&format!("nft 'table ip portal {{ chain login {{ {chain} }}; }}'"))?;
        await_finding(lab, "a captive portal answers")?;

        // Names under `.invalid` never resolve (RFC 6761, section 6.4).
        lab.hosts[0].setup("set-member-address", &["m1.invalid:7410"])?;
        await_finding(lab, "cannot look up the name")
    })
}
