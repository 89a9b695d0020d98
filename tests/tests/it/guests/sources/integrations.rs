//! Imports from govmomi's simulator of vCenter, and conversions with `virt-v2v`.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::Result;
use novacron_protocol::import::batch::ImportState;
use novacron_tests::lab::network::member_address;
use novacron_tests::lab::process::{self, Daemon};
use novacron_tests::lab::source_host::{LIMIT, SourceHost};
use novacron_tests::lab::{Lab, binaries, guest};
use novacron_tests::wait;
use serde::Deserialize;

use super::{ON_LAN, assert_equal, assert_refused, batch, run, settle, with_hosts};

const ON_PORT_GROUP: &str = "--map-network DC0_DVPG0=default";

/// The content of the simulator's `state.json`.
#[derive(Deserialize)]
struct VcenterState {
    fingerprint: String,
    vms: BTreeMap<String, SimulatedVm>,
}

#[derive(Deserialize)]
struct SimulatedVm {
    is_running: bool,
    has_snapshots: bool,
    disk: String,
    mac: String,
}

fn vcenter_state(lab: &Lab) -> Result<VcenterState> {
    Ok(serde_json::from_slice(&std::fs::read(lab.dir().join("vcenter/state.json"))?)?)
}

/// Starts a vCenter with a bootable VM for each of `names`, behind a link of 40 Mbit/s.
fn start_vcenter(lab: &Lab, names: &[String]) -> Result<Daemon> {
    let (dir, program) = (lab.dir().join("vcenter"), lab.binaries.target.join("lab/vcenter"));
    let mut go = Command::new("go");
    go.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")]);
    go.env("GOCACHE", lab.binaries.target.join("lab/go-cache")).args(["build", "-o"]).arg(&program);
    process::output(go.arg(binaries::workspace().join("tests/scripts/vcenter.go")))?;
    let (path, boot) = (dir.display().to_string(), lab.guest.disk.display());
    lab.hosts[0].space.shell(&format!(
        "mkdir {path}; cd {path}
         for name in {}; do (cat {boot}; head -c 8M /dev/urandom) >$name; truncate -s 20M $name; done",
        names.join(" ")
    ))?;
    let net = &lab.network.net;
    let shape =
        format!("-n {} qdisc add dev h1 root tbf rate 40mbit burst 128k latency 50ms", net.name());
    process::run("tc", &Vec::from_iter(shape.split(' ')))?;
    let mut argv = net.entry();
    argv.extend([
        program.display().to_string(),
        format!("{}:8989", member_address(1)),
        path.clone(),
    ]);
    argv.extend(names.iter().map(|name| format!("{path}/{name}")));
    let mut server = Daemon::new("vcenter", argv, &dir.join("log"));
    server.start()?;
    wait::until("vCenter", LIMIT, || server.expect_running().and(vcenter_state(lab)).map(Some))?;
    Ok(server)
}

fn register(lab: &Lab) -> Result<()> {
    let (file, fingerprint) = (lab.dir().join("password"), vcenter_state(lab)?.fingerprint);
    for (name, password) in [("wrong", "another\n"), ("right", "a <password>\n")] {
        std::fs::write(&file, password)?;
        run(lab, &format!("secret create {name} -f {}", file.display()))?;
    }
    let create = format!(
        "import source create vc vsphere {}:8989 --user import --secret wrong",
        member_address(1)
    );
    assert_refused(lab, &create, &format!("its SHA-256 fingerprint is {fingerprint}"));
    assert_refused(
        lab,
        &format!("import source edit vc --fingerprint {}", "0".repeat(64)),
        "is not the one",
    );
    assert_refused(
        lab,
        &format!("import source edit vc --fingerprint {fingerprint}"),
        "refuses the password",
    );
    run(lab, "import source edit vc --secret right").map(drop)
}

fn count(lab: &Lab, state: ImportState) -> Result<usize> {
    Ok(batch(lab, "all")?.vms.iter().filter(|vm| vm.state == state).count())
}

fn faulty_vms_stay_as_they_were(lab: &Lab) -> Result<()> {
    assert_refused(
        lab,
        &format!("import create no --from vc encrypted {ON_PORT_GROUP}"),
        "encrypted disk",
    );
    assert_refused(
        lab,
        &format!("import create no --from vc shared {ON_PORT_GROUP}"),
        "share the disk",
    );
    let flat = vcenter_state(lab)?.vms["truncated"].disk.replace(".vmdk", "-flat.vmdk");
    lab.hosts[0].space.shell(&format!("truncate -s 10M {flat}"))?;
    assert_refused(
        lab,
        &format!("import create cut --from vc truncated {ON_PORT_GROUP} --cutover"),
        "is truncated",
    );
    lab.hosts[0].space.shell(&format!("truncate -s 20M {flat}"))?;
    run(lab, "import cancel cut")?;
    let vm = &vcenter_state(lab)?.vms["truncated"];
    assert!(vm.is_running && !vm.has_snapshots);
    Ok(())
}

#[test]
fn ten_vms_come_from_vcenter_across_a_killed_agent_and_a_cut_link() -> Result<()> {
    with_hosts("vcenter", 1, |lab| {
        let names = Vec::from_iter((0..10).map(|number| format!("app-{number}")));
        let faulty = ["encrypted", "shared", "truncated"].map(str::to_owned);
        let _server = start_vcenter(lab, &[&names[..], &faulty].concat())?;
        register(lab)?;
        faulty_vms_stay_as_they_were(lab)?;

        let all = names.join(" ");
        run(lab, &format!("import create all --from vc {all} {ON_PORT_GROUP} --detach"))?;
        wait::for_true("two copies", LIMIT, || Ok(count(lab, ImportState::Ready)? >= 2))?;
        lab.hosts[0].agent.kill()?;
        assert!(count(lab, ImportState::Copying)? > 0);
        lab.hosts[0].agent.start()?;
        settle(lab, "all")?;
        assert!(vcenter_state(lab)?.vms.values().all(|vm| vm.is_running));

        run(lab, "import cutover all --detach")?;
        wait::for_true("three cutovers", LIMIT, || Ok(count(lab, ImportState::Done)? >= 3))?;
        let failures = |lab: &Lab| lab.hosts[0].agent.count_in_log("cannot connect");
        let before = failures(lab)?;
        // The next VM is off on the source, and not yet here.
        wait::for_true("a shutdown", LIMIT, || Ok(!vcenter_state(lab)?.vms["app-4"].is_running))?;
        lab.network.cut(1)?;
        wait::for_true("a failed connection", LIMIT, || Ok(failures(lab)? > before))?;
        lab.network.heal(1)?;
        settle(lab, "all")?;
        assert_eq!(count(lab, ImportState::Done)?, names.len(), "{:?}", batch(lab, "all")?);

        let state = vcenter_state(lab)?;
        for name in &names {
            let original = &state.vms[name];
            assert!(!original.is_running && !original.has_snapshots);
            assert_equal(lab, name, std::slice::from_ref(&original.disk))?;
            assert_eq!(lab.fleet().vm(name)?.spec.networks[0].mac, original.mac.parse().ok());
            wait::for_true("a boot", LIMIT, || {
                Ok(lab.fleet().console(name)?.contains(guest::DISK_READY))
            })?;
        }
        Ok(())
    })
}

#[test]
fn debian_guest_without_virtio_drivers_boots_on_virtio_after_its_conversion() -> Result<()> {
    with_hosts("convert", 2, |lab| {
        let dir = lab.binaries.target.join("lab/sata-guest");
        process::output(
            Command::new(binaries::workspace().join("tests/scripts/sata-guest.sh")).arg(&dir),
        )?;
        let source = SourceHost::start(lab, "old", 1, 2222)?;
        let prepare = format!("cp --sparse=always {}/disk.raw root", dir.display());
        source.define(lab, "mail", &prepare, "--disk root,format=raw,bus=sata --memory 384")?;
        source.register(lab, "libvirt")?;
        run(
            lab,
            &format!("import create mail --from old mail {ON_LAN} --convert --cutover --detach"),
        )?;
        let imported = settle(lab, "mail")?;
        assert_eq!(imported.state, ImportState::Done, "{imported:?}");
        lab.hosts[0].space.shell(&format!(
            "cmp {}/disk.raw {}/root",
            dir.display(),
            source.dir.display()
        ))?;
        run(lab, "vm start mail")?;
        wait::for_true("a boot", 2 * LIMIT, || {
            Ok(lab.fleet().console("mail")?.contains("NOVACRON ROOT /dev/vda1"))
        })
    })
}
