//! Manages the addresses of a network with the CLI.

mod long {
    use std::time::Duration;

    use anyhow::Result;
    use novacron_tests::lab::Plan;
    use novacron_tests::lab::hypervisor::Driver;
    use novacron_tests::lab::testing::{self, CpuLoad};
    use novacron_tests::wait;

    use crate::backups::support::back_up;

    #[test]
    fn restored_vm_gets_its_reservation_and_copies_get_their_own_addresses() -> Result<()> {
        let plan = Plan { name: "ipam".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
        testing::with_lab(plan, CpuLoad::High, |lab| {
            lab.start_network_services()?;
            lab.add_repository()?;
            let fleet = lab.fleet();
            fleet.import_disk("disk", &lab.guest)?;
            let run = |line: &str| fleet.cli.run(&Vec::from_iter(line.split(' ')));
            let address = |vm| fleet.vm(vm).map(|it| it.ports[0].addresses[0].to_string());
            run("network create apps --nat --subnet 10.20.0.0/24 --exclude 10.20.0.2-10.20.0.9")?;
            run("network reserve apps 10.20.0.80 mail")?;
            run("network forward apps 2525 mail:25")?;
            assert!(run("network show apps")?.contains("tcp 2525 to default/mail:25"));
            run("vm create db --image disk --memory 128MiB --network apps=10.20.0.20")?;
            run("backup create db")?;
            let backups: serde_json::Value = fleet.cli.json(&["backup", "list"])?;
            let backup = backups[0]["id"].as_str().unwrap();
            for (vm, expected) in [("mail", "10.20.0.80"), ("copy", "10.20.0.21")] {
                run(&format!("backup restore {backup} --as {vm}"))?;
                assert_eq!(address(vm)?, expected);
            }
            run("group create web --size 2 --image disk --memory 128MiB --network apps")?;
            wait::for_true("both instances to have addresses", Duration::from_secs(60), || {
                Ok(run("network addresses apps")?.contains("10.20.0.23"))
            })?;

            // A new VM gets the address after the highest one, so only the backup knows this gap.
            let backup = back_up(lab, "copy")?.meta.id.to_string();
            let restore = ["backup", "restore", &backup, "--as", "copy", "--keep-identity"];
            run("vm delete copy")?;
            fleet.cli.run(&restore)?;
            assert_eq!(address("copy")?, "10.20.0.21");
            run("vm delete copy")?;
            run("network reserve apps 10.20.0.21 other")?;
            let warnings = String::from_utf8(fleet.cli.output(&restore)?.stderr)?;
            assert!(warnings.contains("10.20.0.21 is no longer available"), "{warnings}");

            run("network forward apps 2525 --remove")?;
            assert!(!run("network show apps")?.contains("mail:25"));
            Ok(())
        })
    }
}
