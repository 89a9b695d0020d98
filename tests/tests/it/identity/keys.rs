//! The CA key under the root key, and the scheduled rotation of keys.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use novacron_api::identity::secret::KeyringView;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

const LIMIT: Duration = Duration::from_secs(60);

#[test]
fn member_with_a_separate_root_key_stores_no_private_key_and_rotates_by_itself() -> Result<()> {
    testing::as_root(CpuLoad::Low, || {
        let plan =
            Plan { name: "rootkey".to_owned(), members: 1, hosts: 1, driver: Driver::Simulated };
        let mut lab = Lab::lay_out_for_test(plan)?;
        let (root, away) = (lab.dir().join("root.key"), lab.dir().join("away.key"));
        lab.members[0].append_config(&format!(
            "[secrets]\nkey_file = '{}'\nrotate_s = 2\n",
            root.display()
        ))?;
        lab.start()?;
        let cli = lab.cli();
        cli.run_line("auth rotate-key")?;
        wait::for_true("both keys to rotate", LIMIT, || {
            let keys = cli.json::<KeyringView>(&["key", "list"])?.keys;
            Ok(keys.iter().all(|key| key.id > 1)
                && cli.run_line("event list")?.matches("access tokens rotated").count() > 1)
        })?;
        cli.run_line("cluster rotate-ca")?;
        for file in ["authority.pem", "identity.pem"] {
            let stored = fs::read(lab.members[0].admin_context().with_file_name(file))?;
            ensure!(
                !String::from_utf8_lossy(&stored).contains("PRIVATE KEY"),
                "{file} is not encrypted"
            );
        }

        lab.members[0].daemon.kill()?;
        fs::rename(&root, &away)?;
        lab.members[0].daemon.start()?;
        wait::for_true("the refusal", LIMIT, || {
            Ok(lab.members[0].daemon.count_in_log("lacks the root key")? > 0)
        })?;
        lab.members[0].daemon.kill()?;
        fs::rename(&away, &root)?;
        lab.members[0].daemon.start()?;
        lab.fleet().wait_complete(1, 1, LIMIT)?;
        lab.take_down()
    })
}
