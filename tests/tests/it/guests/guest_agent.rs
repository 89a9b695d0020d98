//! Tests commands, file copies, addresses, the clock and shutdown with the real `qemu-ga`.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use novacron_protocol::limits::GUEST_CHUNK_BYTES_MAX;
use novacron_tests::lab::fleet::Fleet;
use novacron_tests::lab::guest::Guest;
use novacron_tests::lab::{Lab, binaries, process, testing};
use novacron_tests::wait;

const VM: &str = "qga";
const TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn guest_agent_runs_programs_copies_files_and_sets_the_clock() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        let (fleet, dir) = (lab.fleet(), binaries::target_dir()?.join("lab/qemu-ga"));
        let script = binaries::workspace().join("tests/scripts/qemu-ga-initrd.sh");
        process::output(Command::new(script).arg(&lab.guest.initrd).arg(&dir))?;
        let guest = Guest { initrd: dir.join("initrd.img"), ..lab.guest.clone() };
        fleet.import_with_disk(VM, &guest, "")?;
        fleet.cli.run(&["vm", "create", VM, "--image", VM, "--memory", "192MiB"])?;
        wait::for_true("the guest's address", TIMEOUT, || {
            Ok(fleet.cli.run(&["vm", "list"])?.contains("192.0.2.9"))
        })?;
        // `ssh -G` prints its settings without connecting.
        let ssh = fleet.cli.run(&["vm", "ssh", "ann@qga", "--", "-G"])?;
        assert!(ssh.contains("user ann\n") && ssh.contains("hostname 192.0.2.9\n"), "{ssh}");

        let script = "printf out; printf err >&2; exit 7";
        let ran = fleet.cli.output(&["vm", "exec", VM, "--", "sh", "-c", script])?;
        assert_eq!(
            (ran.status.code(), ran.stdout, ran.stderr),
            (Some(7), "out".into(), "err".into())
        );
        copy_files(lab, &fleet)?;

        let input = lab.dir().join("input");
        fs::write(&input, vec![7; 64 << 10])?;
        let mut count = fleet.cli.command(&["vm", "exec", VM, "--stdin", "--", "wc", "-c"]);
        assert_eq!(count.stdin(fs::File::open(input)?).output()?.stdout, b"65536\n");

        for commands in [
            &["vm pause qga", "vm resume qga"][..],
            &["vm migrate qga"],
            &["vm snapshot create qga old", "vm snapshot revert qga old"],
        ] {
            shell(&fleet, "date -s 2001-06-01")?;
            for line in commands {
                fleet.cli.run(&line.split(' ').collect::<Vec<_>>())?;
            }
            wait::for_true(&format!("the clock to be set after {commands:?}"), TIMEOUT, || {
                let year: u32 = shell(&fleet, "date +%Y")?.trim().parse()?;
                Ok(year > 2020 && fleet.vm(VM)?.migration.is_none())
            })?;
        }

        let stopped = fleet.cli.output(&["vm", "stop", VM, "--within", "1s"])?;
        assert!(String::from_utf8(stopped.stderr)?.contains("forced off"));
        assert!(fleet.vm(VM)?.addresses.is_empty());
        Ok(())
    })
}

fn copy_files(lab: &Lab, fleet: &Fleet) -> Result<()> {
    let [sent, back] = ["sent", "back"].map(|name| lab.dir().join(name).display().to_string());
    for len in [GUEST_CHUNK_BYTES_MAX + 9, 0, 5] {
        let content: Vec<u8> = (0..251).cycle().take(len).collect();
        fs::write(&sent, &content)?;
        fleet.cli.run(&["vm", "copy", &sent, "qga:/etc/"])?;
        assert_eq!(shell(fleet, "stat -c '%a %s' /etc/sent")?.trim(), format!("600 {len}"));
        fleet.cli.run(&["vm", "copy", "qga:/etc/sent", &back])?;
        assert!(fs::read(&back)? == content, "a file of {len} bytes changed");
    }
    assert!(fleet.cli.run(&["vm", "copy", "qga:/missing", &back]).is_err());
    assert_eq!(fs::read(&back)?.len(), 5, "a failed copy replaced the local file");
    Ok(())
}

fn shell(fleet: &Fleet, script: &str) -> Result<String> {
    fleet.cli.run(&["vm", "exec", VM, "--", "sh", "-c", script])
}
