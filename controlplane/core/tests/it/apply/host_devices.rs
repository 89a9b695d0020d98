//! Devices that hosts offer to projects.

use novacron_controlplane_core::Command;
use novacron_controlplane_core::command::VmCommand;
use novacron_controlplane_core::outcome::ApplyResult;
use novacron_controlplane_core::store::Manifest;
use novacron_protocol::scheduling::device::{DeviceSource, NamedDevice};
use novacron_protocol::scheduling::usb::UsbSelector;
use novacron_protocol::storage::pool::PoolBackend;
use novacron_protocol::vm::{HaPolicy, VmState};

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
