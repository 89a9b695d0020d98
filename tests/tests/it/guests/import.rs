//! Imported disks and appliances boot, and a failed import leaves nothing behind.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use novacron_tests::lab::testing::TWO_HOSTS;
use novacron_tests::lab::{Lab, guest, process};
use novacron_tests::wait;
use tempfile::TempDir;

/// Creates a folder with the bootable `disk.raw` and a `./novacron` for the fleet.
pub(super) fn folder(lab: &Lab) -> Result<TempDir> {
    let dir = tempfile::tempdir_in(lab.dir())?;
    fs::copy(&lab.guest.disk, dir.path().join("disk.raw"))?;
    lab.fleet().cli.write_wrapper(&dir.path().join("novacron"))?;
    Ok(dir)
}

pub(super) fn sh(dir: &TempDir, script: &str) -> Result<String> {
    process::output(
        Command::new("sh")
            .args(["-ec", script])
            .current_dir(dir)
            .env("XDG_CACHE_HOME", dir.path().join("cache")),
    )
}

pub(super) fn wait_booted(lab: &Lab, vm: &str) -> Result<()> {
    wait::for_true("the boot marker", Duration::from_secs(120), || {
        Ok(lab.fleet().console(vm)?.contains(guest::DISK_READY))
    })
}

#[test]
fn ova_boots_with_its_hardware_and_data_disks() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let (fleet, dir) = (lab.fleet(), folder(lab)?);
        fs::write(
            dir.path().join("a.ovf"),
            include_str!("../../../../storage/import/tests/sample.ovf"),
        )?;
        let pack = "head -c 1M /dev/urandom >data.raw
            qemu-img convert -O vmdk -o subformat=streamOptimized disk.raw root.vmdk
            qemu-img convert -O vmdk -o subformat=streamOptimized data.raw data.vmdk
            sha256sum --tag a.ovf *.vmdk >a.mf; tar cf a.ova a.ovf a.mf *.vmdk";
        sh(&dir, &format!("{pack}; ./novacron vm import app $PWD/a.ova --start"))?;
        wait_booted(lab, "app")?;
        let vm = fleet.vm("app")?;
        assert_eq!((vm.spec.cpus.0, vm.spec.memory.0, vm.spec.disks.len()), (2, 64 << 20, 2));
        assert_eq!(vm.spec.networks[0].mac, Some("00:50:56:01:02:03".parse()?));
        fleet.cli.run(&["vm", "stop", "app", "--force"])?;
        let id = vm.meta.id.to_string();
        let mut disks = lab.hosts.iter().map(|host| host.vm_dir(&id).join("data-image-1.qcow2"));
        let disk = disks.find(|disk| disk.exists()).expect("a host has the data disk");
        sh(&dir, &format!("qemu-img compare data.raw {}", disk.display()))?;

        let error = sh(&dir, &format!("{pack}; ! ./novacron vm import twin $PWD/a.ova 2>&1"))?;
        assert!(error.contains("00:50:56:01:02:03"), "{error}");
        assert!(error.contains("--new-macs") && !error.contains("converting"), "{error}");
        assert_eq!((fleet.images()?.len(), fleet.vms()?.len()), (1, 1));
        Ok(())
    })
}

#[test]
fn full_disk_fails_the_import_and_leaves_nothing() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let dir = folder(lab)?;
        sh(&dir, "mkdir cache; gzip -k disk.raw; qemu-img convert -O vmdk disk.raw disk.vmdk")?;
        for file in ["disk.raw.gz", "disk.vmdk"] {
            let script = format!(
                "unshare -m sh -ec 'mount -t tmpfs -o size=16k tmpfs cache
                 ! ./novacron image import full --disk $PWD/{file} 2>&1; rmdir cache/novacron'"
            );
            let error = sh(&dir, &script)?;
            assert!(error.contains("No space left"), "{error}");
        }
        assert!(lab.fleet().images()?.is_empty());
        Ok(())
    })
}

#[test]
fn pull_imports_the_disk_inside_a_catalogue_entry() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let script = r#"tar cf a.tar disk.raw; sum=$(sha256sum a.tar | cut -c -64)
            echo "tiny = { url = '$PWD/a.tar', checksum = '$sum' }" >images.toml
            ./novacron image pull tiny --catalogue $PWD/images.toml"#;
        sh(&folder(lab)?, script)?;
        let expected = novacron_protocol::Digest::of(&fs::read(&lab.guest.disk)?);
        assert_eq!(lab.fleet().images()?[0].files[0].digest, expected);
        Ok(())
    })
}

#[test]
fn disk_is_uploaded_during_its_conversion() -> Result<()> {
    TWO_HOSTS.run(|lab| {
        let dir = folder(lab)?;
        let script = "head -c 8M /dev/urandom >a.raw; qemu-img convert -O vmdk a.raw a.vmdk
            ./novacron image import early --disk $PWD/a.vmdk 2>&1";
        let progress = sh(&dir, script)?;
        // Only the first chunk, the partial last chunk and the manifest are left.
        assert!(progress.contains("7 of 10 already there"), "{progress}");
        Ok(())
    })
}

mod long {
    use super::{Result, TWO_HOSTS, folder, sh, wait_booted};

    #[test]
    fn every_format_and_wrapper_boots() -> Result<()> {
        TWO_HOSTS.run(|lab| {
            for pack in include_str!("../../../../storage/import/tests/formats.txt").lines() {
                let dir = folder(lab)?;
                sh(&dir, &format!("{pack}; ./novacron image import disk --disk $PWD/in"))?;
                lab.fleet().create("vm", "disk")?;
                wait_booted(lab, "vm")?;
                sh(&dir, "./novacron vm stop vm --force; ./novacron vm delete vm")?;
                sh(&dir, "./novacron image delete disk")?;
            }
            Ok(())
        })
    }
}
