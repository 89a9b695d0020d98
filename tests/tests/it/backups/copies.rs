//! A backup that is restored beside its original does not take the original's place.

use anyhow::Result;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{self, CpuLoad};

use super::support::back_up;

#[test]
fn copy_has_no_labels_and_does_not_start_unprotected() -> Result<()> {
    let plan = Plan { name: "twin".to_owned(), members: 1, hosts: 1, driver: Driver::Qemu };
    testing::with_lab(plan, CpuLoad::Low, |lab| {
        lab.start_network_services()?;
        lab.add_repository()?;
        let (fleet, cli) = (lab.fleet(), lab.cli());
        fleet.import_disk("sector", &lab.guest)?;
        cli.run_line("network create sandbox --nat --subnet 10.9.0.0/24")?;
        cli.run_line("security-group create db --selector tier=db --ingress tcp:7")?;
        cli.run_line("vm create db --image sector --memory 64MiB --label tier=db --stopped")?;
        let backup = back_up(lab, "db")?.meta.id;
        let restore = |options| cli.run_line(&format!("backup restore {backup} --as {options}"));

        let refusal = format!("{:#}", restore("copy --start").unwrap_err());
        assert!(refusal.contains("security group db does not protect it"), "{refusal}");
        restore("copy --start --no-network")?;
        let copy = fleet.vm("copy")?;
        assert!(copy.meta.labels.is_empty() && copy.spec.networks.is_empty());

        restore("twin --keep-labels --network sandbox")?;
        let twin = fleet.vm("twin")?;
        assert_eq!(twin.meta.labels, fleet.vm("db")?.meta.labels);
        assert_eq!(twin.ports[0].network.as_str(), "sandbox");
        Ok(())
    })
}
