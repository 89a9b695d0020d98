//! Logins and named contexts, with the real CLI against real members.

mod ldap;
mod oidc;
mod project;

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{CpuLoad, with_lab};
use novacron_tests::lab::{Lab, Plan, process};
use serde_json::{Value, json};

/// A user's CLI configuration: the context `admin`, and the selected context `ann` without a login.
struct Workstation<'a> {
    lab: &'a Lab,
    home: tempfile::TempDir,
}

impl<'a> Workstation<'a> {
    fn new(lab: &'a Lab) -> Result<Self> {
        let cli = Self { lab, home: tempfile::tempdir()? };
        cli.run(&format!("context import admin {}", lab.members[0].admin_context().display()))?;
        cli.run("context add ann")?;
        cli.run("context use ann")?;
        Ok(cli)
    }

    fn command(&self, line: &str) -> Command {
        let mut command = in_network(self.lab);
        command.arg(&self.lab.binaries.cli).args(line.split(' ')).args(["-o", "json"]);
        command.env("XDG_CONFIG_HOME", self.home.path());
        command
    }

    fn run(&self, line: &str) -> Result<Value> {
        self.run_with(line, "")
    }

    fn run_with(&self, line: &str, input: &str) -> Result<Value> {
        let path = self.home.path().join("input");
        fs::write(&path, input)?;
        let output = self.command(line).stdin(File::open(path)?).output()?;
        ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(serde_json::from_slice(&output.stdout)?)
    }

    #[track_caller]
    fn assert_fails(&self, line: &str, cause: &str) {
        let error = self.run(line).expect_err(line).to_string();
        assert!(error.contains(cause), "{error}");
    }

    fn context_file(&self) -> PathBuf {
        self.home.path().join("novacron/contexts/ann.toml")
    }
}

/// Returns a command that runs its arguments in the members' network, with a timeout.
fn in_network(lab: &Lab) -> Command {
    let mut command = Command::new("timeout");
    process::without_our_variables(&mut command).arg("120").args(lab.network.net.entry());
    command
}

fn plan(name: &str, members: u8) -> Plan {
    Plan { name: name.to_owned(), members, hosts: 0, driver: Driver::Simulated }
}

#[test]
fn login_ends_the_login_that_it_replaces() -> Result<()> {
    with_lab(plan("relogin", 1), CpuLoad::Low, |lab| {
        let cli = Workstation::new(lab)?;
        cli.run_with("--context admin user create ann --password", "the first password")?;
        cli.run_with("login ann", "the first password")?;
        cli.run_with("login ann", "the first password")?;
        // A refused attempt leaves the current login valid.
        assert!(cli.run_with("login ann", "the wrong password").is_err());
        cli.assert_fails("api-token create script", "enter your password again");
        assert!(cli.run_with("api-token create script", "the wrong password").is_err());
        let created = cli.run_with("api-token create script", "the first password")?;
        cli.run_with("login --api-token", created["token"].as_str().unwrap())?;
        assert_eq!(cli.run("auth logins")?, json!([]));
        Ok(())
    })
}

#[test]
fn audit_export_refuses_to_start_beyond_the_end_of_the_log() -> Result<()> {
    with_lab(plan("cliexport", 1), CpuLoad::Low, |lab| {
        let cli = Workstation::new(lab)?;
        cli.run("context use admin")?;
        cli.run("project create shop")?;
        let newest = cli.run("audit list --limit 1")?;
        lab.cli().run(&["audit", "export", "--after", &newest[0]["sequence"].to_string()])?;
        cli.assert_fails("audit export --after 5120", "the audit log ends at");
        Ok(())
    })
}

#[test]
fn password_login_is_saved_refreshed_and_ended() -> Result<()> {
    with_lab(plan("clilogin", 1), CpuLoad::Low, |lab| {
        let cli = Workstation::new(lab)?;
        cli.assert_fails("vm list", "not logged in");
        cli.assert_fails("--context admin login ann", "would replace the API token");
        cli.assert_fails("--context admin logout", "holds an API token");
        cli.assert_fails("context delete admin", "holds a token");
        cli.assert_fails("context add admin", "already exists");
        cli.assert_fails("context add x https://x --ca-file /dev/null", "/dev/null is not a PEM");

        cli.run_with("--context admin user create ann --password", "the first password")?;
        cli.run("--context admin user edit ann --role viewer --add-group ops")?;
        assert!(cli.run_with("login ann", "the wrong password").is_err());
        assert_eq!(cli.run_with("login ann", "the first password")?["groups"], json!(["ops"]));
        assert_eq!(cli.context_file().metadata()?.mode() & 0o777, 0o600);
        assert_eq!(cli.run("context list")?[1]["credential"], "login");

        let before = fs::read_to_string(cli.context_file())?;
        cli.run("--context admin auth rotate-key --immediate")?;
        assert_eq!(cli.run("auth logins")?[0]["current"], true);
        assert_ne!(fs::read_to_string(cli.context_file())?, before, "the tokens were refreshed");

        cli.run_with("auth confirm", "the first password")?;
        let created = cli.run("api-token create script --project default --ttl 1d")?;
        cli.run_with("auth password", "the first password\nthe second password")?;
        cli.run("logout")?;
        cli.assert_fails("vm list", "not logged in");
        assert_eq!(cli.run("--context admin auth logins --user ann")?, json!([]));

        let who = cli.run_with("login --api-token", created["token"].as_str().unwrap())?;
        assert_eq!(who["scope"]["project"], "default");
        cli.run("--context admin api-token revoke script --user ann")?;
        cli.assert_fails("vm list", "run `novacron login`");
        cli.run_with("login ann --force", "the second password")?;
        cli.run("--context admin user disable ann")?;
        cli.assert_fails("vm list", "run `novacron login`");

        cli.run("context delete ann --force")?;
        cli.assert_fails("vm list", "there is no context file");
        Ok(())
    })
}
