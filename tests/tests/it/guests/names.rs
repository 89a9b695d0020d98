//! Renames VMs on real libvirt.

use anyhow::{Context, Result};
use novacron_protocol::vm::VmStatus;
use novacron_tests::lab::testing;

#[test]
fn renamed_vm_keeps_its_snapshots_and_shares_a_host_with_its_successor() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        let fleet = lab.fleet();
        let vm = |args: &[&str]| fleet.cli.run(&[&["vm"], args].concat());
        fleet.import_disk("sector", &lab.guest)?;
        fleet.create("web", "sector")?;
        let id = fleet.vm("web")?.meta.id;
        vm(&["snapshot", "create", "web", "before"])?;
        vm(&["rename", "web", "retired"])?;

        // A clone runs on its source's host, where a domain named `web` still exists.
        vm(&["clone", "retired", "web"])?;
        assert_eq!(fleet.vm("web")?.state, VmStatus::Running);
        let refused = vm(&["rename", "retired", "web"]).err().context("a name was reused")?;
        assert!(format!("{refused:#}").contains("already exists"), "{refused:#}");

        vm(&["stop", "retired", "--force"])?;
        vm(&["start", "retired"])?;
        vm(&["snapshot", "revert", "retired", "before"])?;
        let renamed = fleet.vm("retired")?;
        assert_eq!((renamed.meta.id, renamed.state), (id, VmStatus::Running));
        Ok(())
    })
}
