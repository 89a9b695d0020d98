//! Keeps the USB devices of each guest equal to the plugged-in devices that are assigned to it.
//!
//! Each pass compares sysfs, the journalled desired state and the live domains. It remembers nothing
//! else, so it needs no control plane and continues after a restart of the agent.
//!
//! It also notices when an offered drive or serial port is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use novacron_agent_core::HostReconciler;
use novacron_protocol::VmId;
use novacron_protocol::scheduling::device::DeviceReport;
use novacron_protocol::scheduling::usb::{UsbDevice, UsbSelector};
use novacron_protocol::vm::VmState;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;

use super::input::{LoopInput, with_reconciler};
use crate::blocking;
use crate::hypervisor::usb::{self, UsbAddress};
use crate::hypervisor::workers::HypervisorWorkers;
use crate::hypervisor::{HypervisorError, HypervisorResult};

/// Time between passes. The agent's sandbox allows no netlink socket for the kernel's events.
const INTERVAL: Duration = Duration::from_secs(2);

/// An active guest that requests USB devices.
#[derive(Debug)]
struct UsbGuest {
    vm: VmId,
    selectors: Vec<UsbSelector>,
    attached: Vec<UsbAddress>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum UsbChange {
    #[display("attach USB device {_0}")]
    Attach(UsbAddress),
    #[display("detach USB device {_0}")]
    Detach(UsbAddress),
}

/// Runs until the event loop has ended, and publishes the plugged-in devices in `devices_tx`.
pub(super) async fn run(
    inputs_tx: mpsc::Sender<LoopInput>,
    workers: HypervisorWorkers,
    devices_tx: watch::Sender<DeviceReport>,
) {
    // The failures of the previous pass, which are in the log already.
    let mut logged = BTreeSet::new();
    let read = |core: &mut HostReconciler| (requests(core), core.desired().offered_devices.clone());
    while let Some((requests, offered)) = with_reconciler(&inputs_tx, read).await {
        let mut failures = BTreeSet::new();
        let mut guests = Vec::new();
        for (vm, selectors) in requests {
            match workers.call(move |hypervisor| hypervisor.usb_devices(vm)).await {
                Ok(Some(attached)) => guests.push(UsbGuest { vm, selectors, attached }),
                Ok(None) | Err(HypervisorError::NotFound) => {}
                Err(error) => {
                    failures.insert((vm, format!("cannot list USB devices: {error}")));
                }
            }
        }
        let missing = offered.into_iter().filter(|it| !Path::new(it).exists());
        let scan = move || (usb::scan(Path::new("/sys")), missing.collect());
        if let Ok((plugged, missing)) = blocking::run_long(scan).await {
            let usb = plugged.iter().map(|(_, device)| device.clone()).collect();
            let devices = DeviceReport { usb, missing };
            if *devices_tx.borrow() != devices {
                devices_tx.send_replace(devices);
            }
            for (vm, change) in plan(&guests, &plugged) {
                match apply(&workers, vm, change).await {
                    Ok(()) => tracing::info!(%vm, %change, "changed a guest's USB devices"),
                    Err(error) => _ = failures.insert((vm, format!("cannot {change}: {error}"))),
                }
            }
        }
        for (vm, error) in failures.difference(&logged) {
            tracing::warn!(%vm, %error, "cannot update a guest's USB devices");
        }
        logged = failures;
        sleep(INTERVAL).await;
    }
}

/// Returns the assigned selectors of each running or paused VM that requests host devices. The copy
/// of a VM that has failed over has none.
fn requests(core: &mut HostReconciler) -> BTreeMap<VmId, Vec<UsbSelector>> {
    let vms = core.observed().filter(|(vm, seen)| {
        !vm.spec.dedicated.host_devices.is_empty()
            && matches!(seen.state, VmState::Running | VmState::Paused)
    });
    vms.map(|(vm, _)| {
        let sources = vm.dedicated.iter().flat_map(|it| it.host_devices.values());
        (vm.id, sources.filter_map(|it| it.usb().cloned()).collect())
    })
    .collect()
}

async fn apply(workers: &HypervisorWorkers, vm: VmId, change: UsbChange) -> HypervisorResult<()> {
    let call = workers.call(move |hypervisor| match change {
        UsbChange::Attach(device) => hypervisor.attach_usb(vm, device),
        UsbChange::Detach(device) => hypervisor.detach_usb(vm, device),
    });
    call.await
}

/// Gives each selector at most one device, and each device at most one guest. A guest keeps a device
/// for as long as it matches. Detachments come first, because they free devices.
fn plan(guests: &[UsbGuest], plugged: &[(UsbAddress, UsbDevice)]) -> Vec<(VmId, UsbChange)> {
    let mut free = Vec::from_iter(plugged);
    let mut take = |selector: &UsbSelector, among: Option<&[UsbAddress]>| {
        let at = free.iter().position(|(address, device)| {
            selector.matches(device) && among.is_none_or(|it| it.contains(address))
        })?;
        Some(free.remove(at).0)
    };
    let (mut changes, mut waiting) = (Vec::new(), Vec::new());
    for guest in guests {
        let mut stale = guest.attached.clone();
        for selector in &guest.selectors {
            match take(selector, Some(&guest.attached)) {
                Some(kept) => stale.retain(|it| *it != kept),
                None => waiting.push((guest.vm, selector)),
            }
        }
        changes.extend(stale.into_iter().map(|it| (guest.vm, UsbChange::Detach(it))));
    }
    for (vm, selector) in waiting {
        changes.extend(take(selector, None).map(|it| (vm, UsbChange::Attach(it))));
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::UsbChange::{Attach, Detach};
    use super::*;
    use crate::testing::vm_id;

    const ID: &str = "04b8:0202";

    fn at(device: u16) -> UsbAddress {
        UsbAddress { bus: 1, device }
    }

    fn printer(number: u16, serial: &str, port: &str) -> (UsbAddress, UsbDevice) {
        let (id, port) = (ID.parse().unwrap(), port.parse().unwrap());
        (at(number), UsbDevice { id, serial: serial.parse().ok(), port, description: None })
    }

    fn guest(vm: u64, [id, serial, port]: [&str; 3], attached: &[u16]) -> UsbGuest {
        let selector = UsbSelector {
            id: id.parse().ok(),
            serial: serial.parse().ok(),
            port: port.parse().ok(),
        };
        let attached = attached.iter().copied().map(at).collect();
        UsbGuest { vm: vm_id(vm), selectors: vec![selector], attached }
    }

    #[test]
    fn replugged_device_replaces_its_old_number() {
        let (vm, guests) = (vm_id(1), [guest(1, [ID, "A", ""], &[2])]);
        assert_eq!(plan(&guests, &[printer(2, "A", "1-1")]), []);
        assert_eq!(plan(&guests, &[printer(2, "B", "1-1")]), [(vm, Detach(at(2)))]);
        let replugged = [printer(3, "B", "1-1"), printer(4, "A", "1-2")];
        assert_eq!(plan(&guests, &replugged), [(vm, Detach(at(2))), (vm, Attach(at(4)))]);
    }

    #[test]
    fn device_that_matches_two_names_stays_with_its_guest() {
        let plugged = [printer(2, "A", "1-1")];
        let guests = |second| [guest(1, [ID, "", ""], &[]), guest(2, ["", "", "1-1"], second)];
        assert_eq!(plan(&guests(&[]), &plugged), [(vm_id(1), Attach(at(2)))]);
        assert_eq!(plan(&guests(&[2]), &plugged), []);
    }

    #[test]
    fn selector_gets_only_one_matching_device() {
        let plugged = [printer(2, "A", "1-1"), printer(3, "B", "1-2")];
        assert_eq!(plan(&[guest(1, [ID, "", ""], &[3])], &plugged), []);
        assert_eq!(plan(&[guest(1, ["", "", ""], &[])], &plugged), []);
        assert_eq!(plan(&[guest(1, ["0529:0001", "", ""], &[])], &plugged), []);
        assert_eq!(plan(&[guest(1, ["", "", "1-2"], &[])], &plugged), [(vm_id(1), Attach(at(3)))]);
    }
}
