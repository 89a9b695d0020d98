//! Checks that real guests receive their user-data, and that no member stores or logs it.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::identity::secret::KeyringView;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::process::{self, Daemon};
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;
use rustix::process::Signal;

const MARKER: &str = "marker-4f1c";
/// Prints the marker in upper case, so that console logs do not match a search for the user-data.
const SCRIPT: &str = "#!/bin/sh\necho marker-4f1c | tr a-z A-Z\n";
const LIMIT: Duration = Duration::from_secs(240);

#[test]
fn guest_gets_user_data_after_rotation_after_restore_and_offline() -> Result<()> {
    let plan = Plan { name: "secrets".to_owned(), members: 3, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::High, |lab| {
        prepare(lab)?;
        rotate(&lab.fleet(), "file:")?;
        let fleet = back_up_and_restore(lab)?;

        // Without the seed image, the agent can take the user-data only from its journal.
        let id = fleet.vm("late")?.meta.id.to_string();
        lab.members[0].daemon.kill()?;
        let host = &mut lab.hosts[0];
        host.power_off()?;
        let console = host.console_file(&id)?;
        fs::write(&console, "")?;
        fs::remove_file(host.vm_dir(&id).join("seed.iso"))?;
        host.power_on()?;
        wait::for_true("the guest to boot offline", LIMIT, || {
            Ok(String::from_utf8_lossy(&fs::read(&console)?).contains(&MARKER.to_uppercase()))
        })
    })
}

mod integrations {
    use super::*;

    /// The lab has its own network namespace, so Vault's default port is free.
    const ADDRESS: &str = "http://127.0.0.1:8200";

    #[test]
    fn guest_gets_user_data_while_vault_is_down() -> Result<()> {
        let plan = Plan { name: "vault".to_owned(), members: 3, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            prepare(lab)?;
            let vault = start_vault(lab)?;
            restart(lab, 3)?;
            let fleet = lab.fleet().via(1);
            wait_unlocked(&fleet)?;
            rotate(&fleet, "vault:v2")?;
            for number in 1..=3 {
                wait_unlocked(&lab.fleet().via(number))?;
                fs::remove_file(lab.dir().join(format!("m{number}/data/secrets.key")))?;
            }

            // A restarted member gets the data key from the others.
            vault.signal(Signal::STOP)?;
            restart(lab, 1)?;
            wait_unlocked(&fleet)?;
            boot(&fleet, "outage")?;

            // After a restart of all members, only Vault can unlock it.
            restart(lab, 3)?;
            wait::for_true("a locked key", LIMIT, || Ok(!keys(&fleet)?.keys[0].unlocked))?;
            vault.signal(Signal::CONT)?;
            wait_unlocked(&fleet)?;
            back_up_and_restore(lab).map(drop)
        })
    }

    #[test]
    fn ca_key_under_vault_needs_vault_and_can_return_to_a_file() -> Result<()> {
        let plan =
            Plan { name: "vaultca".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
        testing::with_lab(plan, CpuLoad::Low, |lab| {
            let vault = start_vault(lab)?;
            lab.members[0].append_config("protect_ca = true\n")?;
            restart(lab, 1)?;
            lab.fleet().wait_complete(1, 1, LIMIT)?;
            lab.cli().run_line("cluster rotate-ca")?;
            let ca = lab.members[0].admin_context().with_file_name("authority.pem");
            ensure!(!String::from_utf8_lossy(&fs::read(&ca)?).contains("PRIVATE KEY"));

            vault.signal(Signal::STOP)?;
            restart(lab, 1)?;
            wait::for_true("the refusal", LIMIT, || Ok(!lab.members[0].daemon.is_running()))?;
            vault.signal(Signal::CONT)?;

            let config = lab.dir().join("m1/controlplane.toml");
            let text = fs::read_to_string(&config)?;
            fs::write(&config, text.replace("protect_ca = true", "protect_ca = false"))?;
            restart(lab, 1)?;
            lab.fleet().wait_complete(1, 1, LIMIT)?;
            vault.signal(Signal::STOP)?;
            restart(lab, 1)?;
            lab.fleet().wait_complete(1, 1, LIMIT)?;
            vault.signal(Signal::CONT)
        })
    }

    /// Starts Vault with a transit key, and adds it to the members' configuration files.
    fn start_vault(lab: &Lab) -> Result<Daemon> {
        let argv = |args: &str| {
            let line = format!("env VAULT_ADDR={ADDRESS} VAULT_TOKEN=test vault {args}");
            let mut argv = lab.network.net.entry();
            argv.extend(line.split(' ').map(str::to_owned));
            argv
        };
        let run = |args: &str| {
            let argv = argv(args);
            process::output(Command::new(&argv[0]).args(&argv[1..]))
        };
        let server = argv("server -dev -dev-no-store-token -dev-root-token-id=test");
        let mut vault = Daemon::new("vault", server, &lab.dir().join("vault.log"));
        vault.start()?;
        wait::for_true("Vault to start", LIMIT, || run("secrets enable transit").map(|_| true))?;
        run("write -f transit/keys/lab")?;
        let token = lab.dir().join("vault.token");
        fs::write(&token, "test\n")?;
        let token = token.display();
        let section = format!(
            "[secrets.vault]\naddress = '{ADDRESS}'\nkey = 'lab'\ntoken_file = '{token}'\n"
        );
        for member in &lab.members {
            let config = lab.dir().join(member.name()).join("controlplane.toml");
            fs::write(&config, fs::read_to_string(&config)? + &section)?;
        }
        Ok(vault)
    }

    /// Kills the first `count` members, then starts them.
    fn restart(lab: &mut Lab, count: usize) -> Result<()> {
        lab.members[..count].iter_mut().try_for_each(|member| member.daemon.kill())?;
        lab.members[..count].iter_mut().try_for_each(|member| member.daemon.start())
    }

    fn wait_unlocked(fleet: &Fleet) -> Result<()> {
        wait::for_true("an unlocked key", LIMIT, || Ok(keys(fleet)?.keys[0].unlocked))
    }
}

/// Creates the image `tiny` and the secret `init`.
fn prepare(lab: &Lab) -> Result<()> {
    lab.fleet().import_linux("tiny", &lab.guest)?;
    let file = lab.dir().join("user-data");
    fs::write(&file, SCRIPT)?;
    lab.cli().run(&["secret", "create", "init", "-f", &file.to_string_lossy()]).map(drop)
}

fn keys(fleet: &Fleet) -> Result<KeyringView> {
    fleet.cli.json(&["key", "list"])
}

/// Rotates the root key and waits until only the new data key, wrapped by `root`, is left.
fn rotate(fleet: &Fleet, root: &str) -> Result<()> {
    fleet.cli.run(&["key", "rotate", "--root"])?;
    wait::for_true("the rotation to finish", LIMIT, || {
        Ok(matches!(&keys(fleet)?.keys[..], [key] if key.id == 2 && key.root.starts_with(root)))
    })
}

/// Creates a VM from the secret and waits until the guest has run its script.
fn boot(fleet: &Fleet, vm: &str) -> Result<()> {
    fleet.cli.run(&[
        "vm",
        "create",
        vm,
        "--image=tiny",
        "--memory=128MiB",
        "--user-data-secret=init",
    ])?;
    wait::for_true("the guest's script", LIMIT, || {
        Ok(fleet.console(vm)?.contains(&MARKER.to_uppercase()))
    })
}

/// Restores member 1 from a backup that predates the VM `late`, and returns its client.
fn back_up_and_restore(lab: &mut Lab) -> Result<Fleet> {
    let fleet = lab.fleet().via(1);
    let (backup, key) = (lab.dir().join("lab.backup"), lab.dir().join("backup.key"));
    fs::write(&key, "a key of at least thirty-two characters")?;
    let key = key.to_string_lossy();
    fleet.cli.run(&["cluster", "backup", "--key-file", &key, &backup.to_string_lossy()])?;
    boot(&fleet, "late")?;
    lab.members.iter_mut().try_for_each(|member| member.daemon.kill())?;
    check_no_plaintext(lab)?;

    lab.members[0].wipe()?;
    lab.members[0].restore(&backup, &["--key-file", &key])?;
    lab.members[0].daemon.start()?;
    wait::for_true("the host to report its VM", LIMIT, || {
        Ok(fleet.cli.run(&["vm", "user-data", "late"])? == SCRIPT)
    })?;
    fleet.accept_restore(LIMIT)?;
    boot(&fleet, "restored")?;
    check_no_plaintext(lab)?;
    Ok(fleet)
}

/// Searches the members' data directories and logs, and the agent's journal.
fn check_no_plaintext(lab: &Lab) -> Result<()> {
    let members = lab.members.iter().map(|member| lab.dir().join(member.name()));
    for dir in members.chain([lab.hosts[0].data().join("journal")]) {
        ensure!(dir.is_dir(), "{} is missing", dir.display());
        let found = Command::new("grep").args(["-rlF", MARKER]).arg(dir).output()?.stdout;
        ensure!(found.is_empty(), "plaintext in {}", String::from_utf8_lossy(&found));
    }
    Ok(())
}
