//! Exports and templates hold a VM's data, and an image crosses a site's link once.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::time::Duration;

use anyhow::Result;
use novacron_api::dwcp::DwcpStatus;
use novacron_tests::lab::hypervisor::Driver;
use novacron_tests::lab::testing::{CpuLoad, TWO_HOSTS, with_lab};
use novacron_tests::lab::{Lab, Plan};
use novacron_tests::wait;

use super::import::{folder, sh, wait_booted};

const LIMIT: Duration = Duration::from_secs(120);

/// Returns the whole MiB of image data that the member has sent to hosts.
fn sent_mib(lab: &Lab) -> Result<u64> {
    let status: DwcpStatus = lab.fleet().cli.json(&["dwcp", "status"])?;
    let classes = status.sessions.iter().flat_map(|session| &session.classes);
    Ok(classes.filter(|it| it.class == "bulk").map(|it| it.sent_bytes).sum::<u64>() >> 20)
}

#[test]
fn image_crosses_the_site_link_once_and_a_damaged_peer_is_skipped() -> Result<()> {
    let plan = Plan { name: "site".to_owned(), members: 1, hosts: 3, driver: Driver::Qemu };
    with_lab(plan, CpuLoad::Low, |lab| {
        // A slow link makes the downloads overlap.
        lab.form_site("60Mbit/s")?;
        let (fleet, dir) = (lab.fleet(), folder(lab)?);
        wait::for_true("three hosts to share one cap", LIMIT, || {
            let status: DwcpStatus = fleet.cli.json(&["dwcp", "status"])?;
            let caps: Vec<u64> = status.sessions.iter().filter_map(|it| it.rate_max_bps).collect();
            Ok(caps.len() == 3 && caps.iter().sum::<u64>().abs_diff(60_000_000) < 3_000_000)
        })?;
        sh(
            &dir,
            "head -c 8M /dev/urandom >big; ./novacron image import big --disk $PWD/big --raw",
        )?;
        let digest = fleet.images()?[0].files[0].digest.to_string();
        let cached = |at: usize| lab.hosts[at].data().join("images").join(&digest);
        let create =
            |n| format!("./novacron vm create vm{n} --image big --stopped --host-label rack=r{n}");

        sh(&dir, &format!("{} & {}; wait $!", create(1), create(2)))?;
        assert_eq!(sent_mib(lab)?, 8);

        for at in [0, 1] {
            fs::File::options().write(true).open(cached(at))?.write_all_at(b"bit rot", 7 << 20)?;
        }
        sh(&dir, &format!("{}; cmp big {}", create(3), cached(2).display()))?;
        assert_eq!(sent_mib(lab)?, 9, "only the damaged chunk comes from the member");
        Ok(())
    })
}

mod long {
    use super::*;

    #[test]
    fn running_vm_is_exported_and_published_with_all_disks() -> Result<()> {
        TWO_HOSTS.run(|lab| {
        let (fleet, dir, host) = (lab.fleet(), folder(lab)?, &lab.hosts[0]);
        fleet.import_disk("base", &lab.guest)?;
        let spec = "image = 'base'\nmemory = '64MiB'\ndisk = '64MiB'\nhost_labels = { rack = 'r1' }\n\
                    disks = [{ name = 'logs', size = '2MiB' }]";
        fs::write(dir.path().join("web.toml"), spec)?;
        sh(&dir, "./novacron vm create web -f $PWD/web.toml --stopped")?;
        let files = host.vm_dir(&fleet.vm("web")?.meta.id.to_string());
        std::os::unix::fs::symlink(files, dir.path().join("web"))?;
        let script = "qemu-io -c 'write -P 1 63M 4k' web/disk.qcow2
            qemu-io -c 'write -P 2 1M 4k' web/data-logs.qcow2
            ./novacron vm start web
            ./novacron vm export web $PWD/web.ova
            ./novacron image publish web >template.toml
            ./novacron vm stop web --force
            ./novacron image publish web --name first >first.toml
            ./novacron image publish web --name second | cmp - first.toml
            ./novacron vm create from-template -f $PWD/template.toml --stopped
            ./novacron vm import from-ova $PWD/web.ova --new-macs
            for vm in from-template from-ova; do
                ./novacron vm export $vm $PWD/out.qcow2 --force
                qemu-img compare out.qcow2 web/disk.qcow2
                ./novacron vm export $vm $PWD/out.qcow2 --force --disk image-1
                qemu-img compare out.qcow2 web/data-logs.qcow2
            done
            ./novacron vm start from-template";
        sh(&dir, script)?;
        wait_booted(lab, "from-template")?;
        fleet.cli.run(&["vm", "stop", "from-template", "--force"])?;

        let full = "mkdir full; unshare -m sh -c 'mount -t tmpfs -o size=16k tmpfs full
                    ./novacron vm export web $PWD/full/a.ova; ls -A full | grep .'";
        for (script, cause) in [
            ("./novacron vm export web $PWD/out.qcow2", "already exists"),
            ("./novacron vm export web $PWD/a.qcow2 --disk none", "no data disk none"),
            ("./novacron image publish web", "image web already exists"),
            (full, "No space left"),
            ("truncate -s 0 web/data-logs.qcow2; ./novacron vm export web $PWD/a.ova", "VM web:"),
        ] {
            let error = sh(&dir, &format!("! ({script}) 2>&1"))?;
            assert!(error.contains(cause), "{error}");
        }
        assert_eq!(sh(&dir, "find . -name 'a.*' -o -name 'import-*'")?, "");
        assert_eq!(fs::read_dir(host.data().join("vms/exports"))?.count(), 0);
        Ok(())
    })
    }
}
