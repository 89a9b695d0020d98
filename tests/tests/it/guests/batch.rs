//! Tests `vm create` with CDs, networks and a count, and commands that select VMs by label.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use novacron_protocol::vm::VmStatus::{Running, Stopped};
use novacron_tests::lab::guest;
use novacron_tests::lab::testing::TWO_HOSTS;
use novacron_tests::wait;

mod long {
    use super::*;

    #[test]
    fn numbered_vms_boot_from_a_cd_and_are_selected_by_label() -> Result<()> {
        TWO_HOSTS.run(|lab| {
            let (fleet, dir) = (lab.fleet(), lab.dir().display());
            let run = |line: &str| fleet.cli.run(&line.split(' ').collect::<Vec<_>>());
            let error = |line: &str| format!("{:#}", run(line).unwrap_err());
            fs::write(lab.dir().join("setup.iso"), guest::boot_cd())?;
            run(&format!("image import setup --raw --disk {dir}/setup.iso"))?;
            assert!(error("vm create web --iso setup").contains("needs a disk size"));
            let create =
                format!("vm create --iso setup --disk 8MiB --memory 64MiB --work-dir {dir}");
            run(&format!("{create} web-3 --network none"))?;
            assert!(error(&format!("{create} web --count 3")).contains("web-3"));
            assert_eq!(fleet.vms()?.len(), 1);
            run(&format!(
                "{create} web --count 2 --label a=b --network default --network default"
            ))?;
            wait::for_true("a boot from the CD", Duration::from_secs(240), || {
                Ok(fleet.console("web-2")?.contains(guest::DISK_READY))
            })?;

            assert!(error("vm stop").contains("required"));
            assert!(error("vm stop -l a=c").contains("no VM matches"));
            run("vm stop -l a=b --force")?;
            for (name, state, nics) in
                [("web-1", Stopped, 2), ("web-2", Stopped, 2), ("web-3", Running, 0)]
            {
                let vm = fleet.vm(name)?;
                assert_eq!((vm.state, vm.spec.networks.len()), (state, nics), "{name}");
            }
            run("vm protect web-1")?;
            assert!(error("vm delete -l a=b").contains("failed for 1 of 2 VMs"));
            assert!(fleet.vm("web-2").is_err());
            run("vm unprotect web-1").map(drop)
        })
    }
}
