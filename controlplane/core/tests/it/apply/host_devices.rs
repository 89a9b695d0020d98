//! Devices that hosts offer to projects.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::{HostCommand, VmCommand};
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::backup::repository::{RepositoryLocation, RepositorySettings};
use novacron_protocol::host::Connectivity;
use novacron_protocol::identity::secret::Sealed;
use novacron_protocol::scheduling::device::{DeviceSource, NamedDevice};
use novacron_protocol::scheduling::usb::UsbSelector;
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::vm::{HaPolicy, VmState};

use super::backups::object;
use super::site_voters::VotingSite;
use crate::fixture::{Fixture, host, name, new_vm, vm};

fn usb(port: &str) -> DeviceSource {
    DeviceSource::Usb(UsbSelector { id: None, serial: None, port: port.parse().ok() })
}

fn folder(path: &str) -> DeviceSource {
    DeviceSource::Folder(path.to_owned())
}

/// Has host `n` offer the `devices` to the default project.
fn offer(lab: &mut Fixture, n: u128, devices: &[(&str, DeviceSource)]) -> ApplyResult {
    let named = |(device, source): &(&str, DeviceSource)| NamedDevice {
        name: name(device),
        source: source.clone(),
        projects: vec![name("default")],
    };
    let mut manifest = Manifest::from(lab.state.host(host(n)).unwrap());
    manifest.spec.devices = devices.iter().map(named).collect();
    lab.apply(Command::update(manifest, None))
}

/// Runs the HA VM `n` with the device `printer` on host 1.
fn run(lab: &mut Fixture, n: u128) -> ApplyResult {
    let mut new = new_vm(n, &format!("till-{n}"));
    (new.spec.ha, new.spec.dedicated.host_devices) = (HaPolicy::Recreate, vec![name("printer")]);
    lab.apply(VmCommand::Create(new))?;
    lab.apply(VmCommand::Place { vm: vm(n), host: host(1) })?;
    lab.report(n, VmState::Running, "")
}

#[track_caller]
fn assert_refused(result: ApplyResult, reason: &str) {
    let message = result.unwrap_err().message;
    assert!(message.contains(reason), "{message}");
}

#[test]
fn device_needs_an_offer_and_belongs_to_one_vm() {
    let mut lab = VotingSite::new(2).lab;
    assert_refused(run(&mut lab, 1), "offers no device printer");
    assert_refused(offer(&mut lab, 1, &[("printer", usb(""))]), "needs an ID or a port");
    assert_refused(
        offer(&mut lab, 1, &[("a", usb("1-1")), ("b", usb("1-1"))]),
        "overlaps device a",
    );
    offer(&mut lab, 1, &[("printer", usb("1-1"))]).unwrap();
    run(&mut lab, 2).unwrap();
    assert_refused(run(&mut lab, 3), "belongs to another VM");
    assert_refused(offer(&mut lab, 1, &[]), "cannot withdraw device printer");

    let project = name("default");
    let spec = &lab.state.host(host(1)).unwrap().spec;
    assert!(spec.device_for(&project, &name("printer")).is_some());
    assert!(spec.device_for(&name("other"), &name("printer")).is_none());
}

#[test]
fn host_and_standby_host_each_learn_their_own_device() {
    let mut lab = VotingSite::new(2).lab;
    offer(&mut lab, 1, &[("printer", usb("1-1"))]).unwrap();
    run(&mut lab, 1).unwrap();
    assert_eq!(lab.state.vm(vm(1)).unwrap().standby_host(), None);
    for ports in [["1-1", "1-2"], ["1-1", "1-3"], ["1-4", "1-3"]] {
        let generations =
            |lab: &Fixture| [1, 2].map(|n| lab.state.desired_set(host(n)).unwrap().generation);
        let before = generations(&lab);
        for (n, port) in (1..).zip(ports) {
            offer(&mut lab, n, &[("printer", usb(port))]).unwrap();
        }
        assert_ne!(generations(&lab), before);
        let sent = [1, 2].map(|n| {
            let mut set = lab.state.desired_set(host(n)).unwrap();
            set.vms.append(&mut set.standby);
            set.vms.remove(0).dedicated.unwrap().to_string()
        });
        assert_eq!(sent, ports.map(|port| format!("printer (USB port {port})")));
    }
}

#[test]
fn folder_is_shared_and_stays_apart_from_pools() {
    let mut lab = VotingSite::new(2).lab;
    let pool = |path: &str| PoolBackend::LocalDirectory { path: path.to_owned() };
    lab.create_pool("fast", pool("/mnt/fast/vms")).unwrap();
    assert_refused(offer(&mut lab, 1, &[("printer", folder("/mnt/fast"))]), "overlaps pool fast");
    offer(&mut lab, 1, &[("printer", folder("/srv/a"))]).unwrap();
    assert_refused(lab.create_pool("inner", pool("/srv/a/vms")), "offers a folder there");
    run(&mut lab, 1).unwrap();
    run(&mut lab, 2).unwrap();
    assert_refused(offer(&mut lab, 1, &[("printer", folder("/srv/b"))]), "stop the VM first");
}

#[test]
fn folder_stays_apart_from_repositories() {
    let mut lab = VotingSite::new(1).lab;
    let create = |lab: &mut Fixture, n: u128, path: &str| {
        let settings =
            RepositorySettings::new(RepositoryLocation::Directory { path: path.to_owned() });
        let secrets = Sealed { key: 1, bytes: vec![1] };
        let spec = RepositorySpec { settings, secrets, imported: false, is_scoped: false };
        lab.apply(Command::create(Manifest::new(object(n), name(&format!("r{n}")), spec)))
    };
    create(&mut lab, 1, "/mnt/nas/backups").unwrap();
    assert_refused(offer(&mut lab, 1, &[("share", folder("/mnt/nas"))]), "overlaps repository r1");
    offer(&mut lab, 1, &[("share", folder("/srv/a"))]).unwrap();
    assert_refused(create(&mut lab, 2, "/srv/a/backups"), "offers a folder there");
}

#[test]
fn standby_host_takes_no_vm_over_whose_device_another_vm_has() {
    let mut lab = VotingSite::new(2).lab;
    for n in [1, 2] {
        offer(&mut lab, n, &[("printer", usb("1-1"))]).unwrap();
    }
    run(&mut lab, 1).unwrap();
    let is_armed = |lab: &Fixture| {
        lab.state.vm(vm(1)).unwrap().status.standby.as_ref().is_some_and(|it| it.plan.is_armed)
    };
    // The plan of a disconnected host keeps its standby host.
    let hosts = vec![(host(1), Connectivity::Disconnected)];
    lab.apply(HostCommand::SetConnectivity { hosts }).unwrap();
    assert!(is_armed(&lab));
    let mut new = new_vm(2, "other");
    new.spec.dedicated.host_devices = vec![name("printer")];
    lab.apply(VmCommand::Create(new)).unwrap();
    lab.apply(VmCommand::Place { vm: vm(2), host: host(2) }).unwrap();
    assert!(!is_armed(&lab));
}

#[test]
fn vm_with_a_device_is_not_preemptible_and_has_no_disk_of_that_name() {
    let mut lab = VotingSite::new(1).lab;
    let mut new = new_vm(1, "nas");
    new.spec.dedicated.host_devices = vec![name("root")];
    assert_refused(lab.apply(VmCommand::Create(new.clone())), "has the name root");
    (new.spec.dedicated.host_devices, new.spec.placement.preemptible) =
        (vec![name("archive")], true);
    assert_refused(lab.apply(VmCommand::Create(new)), "cannot be combined with host devices");
}
