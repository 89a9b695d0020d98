//! Placement, migration and failover between hosts with different CPUs, QEMU versions and firmware.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

use novacron_controlplane_core::command::{FailoverScope, HostCommand, VmCommand};
use novacron_controlplane_core::controllers::fleet::FleetController;
use novacron_controlplane_core::scheduler;
use novacron_protocol::LocalName;
use novacron_protocol::host::{Connectivity, HostPlatform, SecureBootKeys};
use novacron_protocol::vm::{HardwareVersion, OsProfile, VmSpec, VmState};

use crate::fixture::{Fixture, event_lines, host, new_vm, operation, vm};

const NEW_PIN: &str = "pc-q35-10.0 Haswell aes, avx2, pcid";
const OLD_PIN: &str = "pc-q35-7.2 Westmere aes, pcid";

fn names(list: &str) -> Vec<LocalName> {
    list.split(' ').map(|name| name.parse().unwrap()).collect()
}

fn old() -> HostPlatform {
    let machines = names("pc-q35-7.2 pc-i440fx-7.2 pc-q35-6.0");
    HostPlatform {
        kvm: true,
        cpu_vendor: "Intel".parse().ok(),
        cpu_models: names("Westmere qemu64 host-passthrough host-model"),
        cpu_features: ["aes", "pcid"].into_iter().collect(),
        machine_aliases: names("q35 pc").into_iter().zip(machines.clone()).collect(),
        machines,
        ..HostPlatform::default()
    }
}

fn new() -> HostPlatform {
    let machines = [names("pc-q35-10.0 pc-i440fx-10.0"), old().machines].concat();
    HostPlatform {
        cpu_models: [names("Haswell"), old().cpu_models].concat(),
        cpu_features: ["aes", "avx2", "pcid"].into_iter().collect(),
        machine_aliases: names("q35 pc").into_iter().zip(machines.clone()).collect(),
        machines,
        uefi: true,
        secure_boot: Some(SecureBootKeys::Microsoft2023),
        tpm: true,
        ..old()
    }
}

fn offer(lab: &mut Fixture, n: u128, platform: HostPlatform) {
    if lab.state.host(host(n)).is_none() {
        lab.add_host(n, 16, 16);
    }
    let mut inventory = lab.state.host(host(n)).unwrap().status.inventory.clone().unwrap();
    inventory.platform = Some(platform.into());
    lab.apply(HostCommand::SetInventory { host: host(n), inventory }).unwrap();
    lab.label(n, [format!("n={n}").as_str()]);
}

/// Builds a cluster of `hosts` in which VM 1 runs on host 1.
fn cluster(hosts: &[HostPlatform], adjust: impl FnOnce(&mut VmSpec)) -> Fixture {
    let mut lab = Fixture::new();
    for (n, platform) in (1..).zip(hosts) {
        offer(&mut lab, n, platform.clone());
    }
    let mut web = new_vm(1, "web");
    adjust(&mut web.spec);
    lab.apply(VmCommand::Create(web)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(1), host: host(1) }).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    lab
}

/// Formats the pin that the host of VM 1 receives.
fn pin(lab: &Fixture) -> String {
    let web = lab.state.vm(vm(1)).unwrap();
    let pin = web.desired_on(web.status.host.unwrap()).pin.unwrap();
    format!("{} {} {}", pin.machine, pin.cpu_model, pin.cpu_features)
}

/// Returns why VM 1 cannot migrate to host `to`, or an empty string if it can.
fn refusal(lab: &Fixture, to: u128) -> String {
    let (to, operation) = (Some(host(to)), operation(800));
    let command =
        VmCommand::Migrate { vm: vm(1), to, auto_converge: false, operation, expected: None };
    let mut scratch = Fixture { state: lab.state.clone(), ..*lab };
    scratch.apply(command).err().map(|it| it.message).unwrap_or_default()
}

fn spec(lab: &Fixture) -> VmSpec {
    lab.state.vm(vm(1)).unwrap().spec.clone()
}

#[test]
fn baseline_is_the_same_on_either_host_and_lets_the_vm_move() {
    for hosts in [[new(), old()], [old(), new()]] {
        let lab = cluster(&hosts, |_| {});
        assert_eq!((pin(&lab).as_str(), refusal(&lab, 2).as_str()), (OLD_PIN, ""));
        let lab = cluster(&hosts, |spec| spec.machine = "pc".parse().ok());
        assert!(pin(&lab).starts_with("pc-i440fx-7.2 "));
    }
}

#[test]
fn hosts_that_the_vm_cannot_move_to_do_not_lower_its_baseline() {
    let amd = HostPlatform { cpu_vendor: "AMD".parse().ok(), ..old() };
    let lab = cluster(&[new(), amd, HostPlatform { kvm: false, ..old() }], |_| {});
    assert_eq!(pin(&lab), NEW_PIN);
    assert!(refusal(&lab, 2).contains("another vendor"));
    assert!(refusal(&lab, 3).contains("software emulation"));
    let labels = lab.state.host(host(1)).unwrap().meta.labels.clone();
    assert_eq!(pin(&cluster(&[new(), old()], |spec| spec.host_labels = labels)), NEW_PIN);
    let unrelated = HostPlatform { machines: names("pc-q35-rhel9.4.0"), ..new() };
    assert_eq!(pin(&cluster(&[new(), old(), unrelated], |_| {})), OLD_PIN);
}

#[test]
fn older_host_takes_a_vm_only_after_a_repin_and_a_restart() {
    let mut lab = cluster(&[new()], |_| {});
    for (platform, part) in [
        (HostPlatform { cpu_features: old().cpu_features, ..new() }, "pinned CPU features avx2 "),
        (HostPlatform { cpu_models: old().cpu_models, ..new() }, "pinned CPU model Haswell"),
        (old(), "pinned machine type pc-q35-10.0"),
    ] {
        offer(&mut lab, 2, platform);
        assert!(refusal(&lab, 2).contains(part), "{}", refusal(&lab, 2));
    }
    lab.apply(VmCommand::Repin { vm: vm(1), expected: None }).unwrap();
    assert_eq!(pin(&lab), OLD_PIN);
    assert!(refusal(&lab, 2).contains("restart the VM first"));
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(refusal(&lab, 2), "");

    lab.edit(1, VmSpec { sound: true, ..spec(&lab) }, 900).unwrap();
    let web = lab.state.vm(vm(1)).unwrap();
    assert!(web.needs_restart());
    assert_eq!(scheduler::choose_move(&lab.state, web), Some(host(2)), "the old pin is forgotten");
}

#[test]
fn vm_is_placed_only_where_its_cpu_machine_and_firmware_exist() {
    let mut lab = cluster(&[old()], |_| {});
    let mut win = new_vm(2, "win");
    win.spec.os = OsProfile::Windows;
    (win.spec.cpu_model, win.spec.machine) = ("Haswell".parse().ok(), "pc-q35-10.0".parse().ok());
    lab.apply(VmCommand::Create(win)).unwrap();
    let why = lab.apply(VmCommand::Place { vm: vm(2), host: host(1) }).unwrap_err().message;
    for part in ["Haswell", "pc-q35-10.0", "UEFI", "Secure Boot", "TPM"] {
        assert!(why.contains(part), "{why}");
    }
    offer(&mut lab, 2, new());
    assert_eq!(scheduler::choose(&lab.state, lab.state.vm(vm(2)).unwrap()), Some(host(2)));
}

#[test]
fn host_upgrade_keeps_the_pin_and_an_edit_changes_only_its_own_part() {
    let mut lab = cluster(&[old()], |_| {});
    let haswell = VmSpec { cpu_model: "Haswell".parse().ok(), ..spec(&lab) };
    let why = lab.edit(1, haswell.clone(), 900).unwrap_err().message;
    assert!(why.contains("cannot run CPU model Haswell"), "{why}");
    offer(&mut lab, 1, new());
    let with_machine = VmSpec { machine: "pc-q35-6.0".parse().ok(), ..haswell.clone() };
    for (op, spec, expected) in [
        (901, VmSpec { sound: true, ..spec(&lab) }, OLD_PIN),
        (902, haswell, "pc-q35-7.2 Haswell "),
        (903, with_machine, "pc-q35-6.0 Haswell "),
    ] {
        lab.edit(1, spec, op).unwrap();
        lab.report(1, VmState::Running, "").unwrap();
        assert_eq!(pin(&lab), expected);
    }
    offer(&mut lab, 1, old());
    lab.edit(1, VmSpec { priority: 5, ..spec(&lab) }, 904).expect("the edit adds no mismatch");
}

#[test]
fn host_model_moves_to_better_cpus_and_passthrough_only_to_equal_ones() {
    let moves = |mode: &str, hosts: [HostPlatform; 2]| {
        refusal(&cluster(&hosts, |spec| spec.cpu_model = mode.parse().ok()), 2).is_empty()
    };
    assert!(moves("host-model", [old(), new()]) && !moves("host-model", [new(), old()]));
    assert!(moves("host-passthrough", [new(), new()]));
    assert!(!moves("host-passthrough", [old(), new()]));
}

#[test]
fn failover_prefers_a_host_that_keeps_the_pin_and_otherwise_reports_the_change() {
    for (third, destination, expected) in [(new(), 3, NEW_PIN), (old(), 2, OLD_PIN)] {
        let mut lab = cluster(&[new()], |_| {});
        offer(&mut lab, 2, old());
        offer(&mut lab, 3, third);
        let hosts = vec![(host(1), Connectivity::Disconnected)];
        lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
        lab.apply(HostCommand::ConfirmDown { host: host(1), vms: FailoverScope::All }).unwrap();
        let mut fleet = FleetController::new(Duration::ZERO, Duration::from_secs(10));
        for command in fleet.reconcile(Duration::ZERO, lab.clock(), &lab.state) {
            lab.apply(command).unwrap();
        }
        assert_eq!(lab.state.vm(vm(1)).unwrap().status.host, Some(host(destination)));
        assert_eq!(pin(&lab), expected);
        assert_eq!(event_lines(&lab.state).contains("h2 cannot provide"), destination == 2);
    }
}

#[test]
fn vm_keeps_its_hardware_version_until_it_is_repinned() {
    let version = |lab: &Fixture| {
        lab.state.vm(vm(1)).unwrap().desired_on(host(1)).pin.unwrap().hardware_version
    };
    let mut lab = cluster(&[new()], |_| {});
    offer(&mut lab, 1, HostPlatform { hardware_version: HardwareVersion::V2, ..new() });
    let (cpu_model, machine) = ("Haswell".parse().ok(), "pc".parse().ok());
    lab.edit(1, VmSpec { cpu_model, machine, ..spec(&lab) }, 900).unwrap();
    lab.report(1, VmState::Running, "").unwrap();
    assert_eq!(version(&lab), HardwareVersion::V1);
    lab.apply(VmCommand::Repin { vm: vm(1), expected: None }).unwrap();
    assert_eq!(version(&lab), HardwareVersion::V2);
}

/// Asks the installed libvirt for the features of each x86 CPU model.
fn libvirt_models() -> BTreeMap<String, BTreeSet<String>> {
    let script = r#"for model in $(virsh -qc test:///default cpu-models x86_64); do
        echo $model $(echo "<cpu><arch>x86_64</arch><model>$model</model></cpu>" |
            virsh -c test:///default cpu-baseline --features /dev/stdin | grep require | cut -d "'" -f 4)
    done"#;
    let output = Command::new("sh").args(["-c", script]).output().unwrap();
    let model = |line: &str| {
        let (name, features) = line.split_once(' ')?;
        Some((name.to_owned(), features.split(' ').map(str::to_owned).collect()))
    };
    String::from_utf8(output.stdout).unwrap().lines().filter_map(model).collect()
}

#[test]
fn baseline_of_two_cpu_generations_runs_on_both_and_keeps_their_common_instructions() {
    const INTEL: &str = "Westmere SandyBridge IvyBridge Haswell-noTSX Broadwell Skylake-Client \
        Skylake-Server Cascadelake-Server Icelake-Server Snowridge SapphireRapids SierraForest GraniteRapids";
    const AMD: &str = "Opteron_G4 Opteron_G5 EPYC EPYC-Rome EPYC-Milan EPYC-Genoa EPYC-Turin";
    let models = libvirt_models();
    let machine = |vendor: &str, generation: &'static str| {
        let features = models.get(generation)?;
        let mut usable: Vec<_> = models.iter().filter(|(_, it)| it.is_subset(features)).collect();
        usable.sort_by_key(|(_, it)| Reverse(it.len()));
        let cpu_models = usable.iter().map(|(name, _)| name.parse().unwrap()).collect();
        let (cpu_vendor, cpu_features) = (vendor.parse().ok(), features.iter().collect());
        Some((generation, HostPlatform { cpu_vendor, cpu_models, cpu_features, ..new() }))
    };
    let mut machines: Vec<_> = INTEL.split(' ').filter_map(|it| machine("Intel", it)).collect();
    machines.extend(AMD.split(' ').filter_map(|it| machine("AMD", it)));
    assert!(machines.len() >= 15, "libvirt 9.0 knows all but the five newest generations");

    for (first, source) in &machines {
        for (second, destination) in &machines {
            let lab = cluster(&[source.clone(), destination.clone()], |_| {});
            if source.cpu_vendor != destination.cpu_vendor {
                assert!(refusal(&lab, 2).contains("another vendor"));
                continue;
            }
            assert_eq!(refusal(&lab, 2), "", "{first} to {second}");
            let pin = lab.state.vm(vm(1)).unwrap().desired_on(host(1)).pin.unwrap();
            let mut guest = models[pin.cpu_model.as_str()].clone();
            guest.extend(pin.cpu_features.names().map(str::to_owned));
            let common = &models[*first] & &models[*second];
            assert!(guest.is_subset(&common), "{first} and {second} cannot run {pin}");
            for it in
                ["lm", "nx", "sse4.2", "aes", "avx2", "avx512f", "sha-ni", "pcid", "spec-ctrl"]
            {
                assert_eq!(guest.contains(it), common.contains(it), "{first} and {second}: {it}");
            }
        }
    }
}
