//! Machines without a token become hosts by their claim code or their TPM.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use novacron_api::claim::UnclaimedHosts;
use novacron_protocol::host::Connectivity;
use novacron_tests::lab::agent::Host;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::Daemon;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(120);

/// Starts `await-claim` on `host`, and returns it with the value after `label` on its screen.
fn announce(lab: &Lab, host: &Host, label: &str) -> Result<(Daemon, String)> {
    let contact = unclaimed(lab)?.contact;
    let screen = host.space.dir().join("screen");
    let _ = fs::remove_file(&screen);
    let mut daemon =
        host.daemon("await-claim", &["--status-file", &screen.to_string_lossy(), &contact])?;
    daemon.start()?;
    let value = wait::until(label, LIMIT, || {
        let text = Some(fs::read_to_string(&screen)?)
            .filter(|text| text.contains("Waiting to be claimed"));
        Ok(text.and_then(|text| {
            Some(text.lines().find_map(|line| line.strip_prefix(label))?.to_owned())
        }))
    })?;
    Ok((daemon, value))
}

fn unclaimed(lab: &Lab) -> Result<UnclaimedHosts> {
    // The machines ask the first member.
    lab.fleet().via(2).cli.json(&["host", "unclaimed"])
}

fn await_host(lab: &mut Lab, at: usize, mut claim: Daemon, name: &str) -> Result<()> {
    wait::for_true("the claim", LIMIT, || Ok(!claim.is_running()))?;
    lab.hosts[at].agent.start()?;
    wait::for_true(name, LIMIT, || {
        Ok(lab.fleet().host(name)?.connectivity == Connectivity::Connected)
    })
}

fn refusal(lab: &Lab, line: &str) -> Result<String> {
    Ok(format!(
        "{:#}",
        lab.cli().run_line(line).err().with_context(|| format!("{line} succeeded"))?
    ))
}

#[test]
fn machines_are_claimed_by_code_by_tpm_and_as_a_replacement() -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let plan =
            Plan { name: "claims".to_owned(), members: 2, hosts: 3, driver: Driver::Simulated };
        let mut lab = Lab::lay_out_for_test(plan)?;
        lab.start_members()?;
        let cli = lab.cli();
        cli.run_line("site create shop")?;

        let (mut first, code) = announce(&lab, &lab.hosts[0], "Claim code: ")?;
        first.kill()?;
        let (first, again) = announce(&lab, &lab.hosts[0], "Claim code: ")?;
        assert_eq!(code, again, "the code survives a power cut");
        let listed = cli.run_line("host unclaimed -o json")?;
        ensure!(listed.contains(&code[..4]) && !listed.contains(&code), "{listed}");
        let typo = format!("{}{}", &code[..18], if code.ends_with('0') { 1 } else { 0 });
        ensure!(
            refusal(&lab, &format!("host claim {typo} --name a"))?.contains("no machine waits")
        );
        cli.run_line(&format!("host claim {code} --name till --site shop --label rack=1"))?;
        await_host(&mut lab, 0, first, "till")?;
        let till = lab.fleet().host("till")?.meta;
        assert_eq!(
            [till.labels.value("site"), till.labels.value("rack")],
            [Some("shop"), Some("1")]
        );
        ensure!(unclaimed(&lab)?.items.is_empty());

        lab.hosts[1].set_tpm("swtpm:port=2321")?;
        lab.hosts[1].start_tpm()?;
        let (second, key) = announce(&lab, &lab.hosts[1], "TPM key: ")?;
        ensure!(
            refusal(&lab, &format!("host claim --tpm-key {key} --name till"))?.contains("exists")
        );
        cli.run_line(&format!("host claim --tpm-key {key} --name office"))?;
        await_host(&mut lab, 1, second, "office")?;

        let (third, code) = announce(&lab, &lab.hosts[2], "Claim code: ")?;
        let replace = format!("host claim {code} --replace till");
        ensure!(refusal(&lab, &replace)?.contains("it is connected"));
        lab.hosts[0].agent.kill()?;
        wait::until("the loss of the host", LIMIT, || cli.run_line(&replace).map(Some))?;
        await_host(&mut lab, 2, third, "till")?;
        assert_eq!((lab.fleet().host("till")?.meta.id, lab.fleet().hosts()?.len()), (till.id, 2));
        ensure!(cli.run_line("event list")?.contains("host.replaced"));
        lab.take_down()
    })
}
