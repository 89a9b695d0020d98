//! The CLI as a user who has a role in one project and no cluster-wide permission.

use anyhow::Result;
use novacron_tests::lab::Plan;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{CpuLoad, with_lab};

use super::{Workstation, plan};

#[test]
fn project_user_manages_only_their_vm_of_two_with_one_name_on_one_host() -> Result<()> {
    let plan = Plan { hosts: 1, driver: Driver::Qemu, ..plan("projects", 1) };
    with_lab(plan, CpuLoad::Low, |lab| {
        let cli = Workstation::new(lab)?;
        let admin = |line: &str| cli.run(&format!("--context admin {line}"));
        admin("project create shop --vms 1")?;
        admin("project create bank")?;
        let ann = admin("user create ann --service")?;
        admin("binding create ann --role operator --user ann --project shop")?;
        cli.run_with("login --api-token", ann["token"].as_str().unwrap())?;
        cli.run("context set-project shop")?;

        let import = format!("image import tiny --disk {}", lab.guest.disk.display());
        let create = |name: &str| format!("vm create {name} --image tiny --cpus 1 --memory 128MiB");
        for line in [import, create("web")] {
            admin(&format!("{line} --project bank"))?;
            cli.run(&line)?;
        }
        let (own, foreign) = (cli.run("vm show web")?, admin("vm show web --project bank")?);
        let (own, foreign) = (own["id"].as_str().unwrap(), foreign["id"].as_str().unwrap());
        assert_ne!(own, foreign);
        let is_running = |id: &str| -> Result<bool> {
            Ok(lab.hosts[0].domains()?.iter().any(|it| it.uuid == id && it.is_running))
        };
        assert!(is_running(own)? && is_running(foreign)?);

        for line in ["vm list -A", "image list -A", "project list"] {
            let shown = cli.run(line)?.to_string();
            assert!(shown.contains("shop") && !shown.contains("bank"), "{line}: {shown}");
        }
        cli.assert_fails("vm show web --project bank", "not found");
        cli.assert_fails(&format!("vm stop {foreign}"), "not found");
        cli.assert_fails("host list", "`read hosts`");
        cli.assert_fails("project edit shop --vms 2", "`write projects`");
        cli.assert_fails("binding create more --role admin --user ann", "`write bindings`");
        cli.assert_fails(&create("db"), "VM quota is 1");

        assert!(cli.run("auth can-i write host-bridges").is_err());
        admin("role create bridges --allow write:host-bridges")?;
        admin("binding create bridges --role bridges --user ann --project shop")?;
        assert_eq!(cli.run("auth can-i write host-bridges")?["allowed"], true);

        cli.run("vm delete web")?;
        assert!(!is_running(own)? && is_running(foreign)?);
        Ok(())
    })
}
