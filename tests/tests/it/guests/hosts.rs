//! Tests `novacron-agent check` and `novacron doctor` with real libvirt and QEMU. `make test SUITE=hosts`
//! covers hosts with libvirt's default configuration.

use std::fs;

use anyhow::{Context as _, Result};
use novacron_tests::lab::{process, testing};

#[test]
fn check_passes_on_a_working_host_and_names_a_missing_pool_and_bridge() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        let host = &lab.hosts[0];
        let check = |options: &[&str], overrides: &[(&str, &str)]| -> Result<(bool, String)> {
            let agent = lab.binaries.agent.to_string_lossy();
            let mut command = host.space.command(&agent, &["check", "--config"])?;
            command.arg(host.data().with_file_name("agent.toml")).args(options);
            process::without_our_variables(&mut command).envs(overrides.iter().copied());
            let output = command.output()?;
            let text = String::from_utf8([output.stdout, output.stderr].concat())?;
            Ok((output.status.success(), text))
        };
        let (passed, text) = check(&[], &[])?;
        assert!(passed && text.contains("ok    storage") && text.contains("ok    UEFI"), "{text}");

        let pool = lab.dir().join("unmounted").display().to_string();
        let (passed, text) = check(&["--pool", &pool], &[("NOVACRON_BRIDGE", "absent0")])?;
        assert!(!passed && text.contains("no bridge absent0"), "{text}");
        assert!(text.contains(&format!("cannot run a guest with a disk in {pool}")), "{text}");

        assert!(!fs::exists(pool)?);
        assert_eq!(host.domains()?, []);
        let left = host.files_about("check-")?;
        assert!(left.is_empty(), "{left:?}");
        Ok(())
    })
}

#[test]
fn doctor_names_a_vm_with_a_deprecated_machine_type() -> Result<()> {
    testing::TWO_HOSTS.run(|lab| {
        let offer = lab.fleet().host("h1")?.platform.context("the host reports no platform")?;
        let old = offer.deprecated_machines.first().context("QEMU deprecates no machine type")?;
        lab.fleet().import_disk("sector", &lab.guest)?;
        let base = "image = 'sector'\nmemory = '64MiB'";
        lab.create_vm(&format!("{base}\nname = 'recent'"))?;
        lab.create_vm(&format!("{base}\nname = 'dated'\nmachine = '{old}'"))?;
        let report = lab.cli().run_line("doctor")?;
        assert!(report.contains(&format!("machine type of VM dated ({old})\n")), "{report}");
        Ok(())
    })
}
