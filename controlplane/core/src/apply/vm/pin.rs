//! Sets and changes the machine version and CPU that a VM keeps on every host.

use novacron_protocol::vm::{HardwareVersion, PlatformPin, TargetState, VmSpec};
use novacron_protocol::{HostId, LogIndex, VmId};

use super::check_feasible;
use crate::apply::transaction::Transaction;
use crate::constraints::{FilterReason, platform};
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::vm::Vm;
use crate::resources::vm::admission::VmRequest;

impl Transaction<'_> {
    /// Pins a VM that is about to start on `host`. After a failover, the VM keeps its pin unless
    /// the host cannot provide it: other virtual hardware is better than staying down.
    pub(super) fn pin_for_start(&mut self, id: VmId, host: HostId) {
        let Some((vm, host)) = self.vm(id).zip(self.host(host)) else { return };
        if vm.status.pin.is_some() && platform::keeps_pin(vm, host) {
            return;
        }
        let Some(pin) = self.pin_on(vm, host) else { return };
        if let Some(old) = &vm.status.pin {
            let message = format!("{vm} pinned to {pin}, because {host} cannot provide {old}");
            self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        }
        self.update_vm(id, |status| status.pin = Some(pin));
    }

    /// Returns a new pin with which `vm` can start on `host`.
    pub(crate) fn pin_on(&self, vm: &Vm, host: &Host) -> Option<PlatformPin> {
        // A clone has the devices of its source.
        let model = vm.source().and_then(|id| self.vm(id)).unwrap_or(vm);
        Some(with_hardware_of(model, platform::baseline(self, &vm.spec, host)?))
    }

    /// Pins a VM to the current baseline of the cluster, from its next start.
    pub(crate) fn repin_vm(&mut self, id: VmId, expected: Option<LogIndex>) -> ApplyResult {
        let vm = self.resources.vms.require_unchanged(id, expected)?;
        self.admit(vm, VmRequest::Repin)?;
        let host =
            self.host_of(vm).ok_or_else(|| conflict!("cannot repin {vm}: it has no host"))?;
        let pin = platform::baseline(self, &vm.spec, host)
            .map(|pin| PlatformPin { seed_pci_slot: seed_pci_slot(vm), ..pin });
        if let Some(pin) = pin.filter(|pin| vm.status.pin.as_ref() != Some(pin)) {
            // A live update in progress would report that the guest has the new hardware.
            if let Some(open) = self.open_operation_of(id).filter(|_| vm.is_updating_live()) {
                return Err(conflict!("cannot repin {vm}: {} is in progress", open.spec.kind));
            }
            let (message, mut changed) = (format!("{vm} pinned to {pin}"), vm.clone());
            set_pin(&mut changed, Some(pin));
            self.put(changed);
            self.touch(id);
            self.update_vm(id, |status| status.hardware_revision = status.revision);
            self.emit(EventKind::VmChanged, ResourceId::Vm(id), message);
        }
        Ok(Outcome::Stored(ResourceId::Vm(id)))
    }

    /// Returns the PCI position of the cloud-init seed of `vm`, if new devices must avoid it. Linux
    /// names a hot-plugged disk after the seed, and must find that order again at its next boot.
    pub(super) fn reserved_seed_slot(&self, vm: &Vm) -> Option<u8> {
        let is_live = vm.status.target != TargetState::Stopped && vm.status.pin.is_some();
        seed_pci_slot(vm).or((is_live && !self.is_from_0_2).then(|| last_pci_slot(&vm.spec) + 1))
    }

    /// Updates the parts of a VM's pin whose spec fields were edited. Rejects an edit that asks for
    /// hardware that the VM's host lacks.
    pub(super) fn pin_for_edit(&self, before: &Vm, edited: &mut Vm) -> Result<(), Rejection> {
        let host = self.host_of(before);
        if let Some(host) = host {
            let known = platform::spec_mismatches(&before.spec, host);
            let all = platform::spec_mismatches(&edited.spec, host).into_iter();
            let added = all.filter(|it| !known.contains(it)).map(FilterReason::Platform);
            check_feasible(before, host, &added.collect::<Vec<_>>())?;
        }
        let same_machine = before.spec.machine == edited.spec.machine;
        let same_cpu = before.spec.cpu_model == edited.spec.cpu_model;
        let fresh = || platform::baseline(self, &edited.spec, host?);
        let pin = match (before.status.pin.clone(), same_machine, same_cpu) {
            (old, true, true) => old,
            (Some(old), true, false) => {
                fresh().map(|it| PlatformPin { machine: old.machine, ..it })
            }
            (Some(old), false, true) => {
                fresh().map(|it| PlatformPin { machine: it.machine, ..old })
            }
            _ => fresh(),
        };
        set_pin(edited, pin.map(|pin| with_hardware_of(before, pin)));
        Ok(())
    }
}

/// Pins the seed at `slot` if an edit would otherwise move it.
pub(super) fn pin_seed(before: &Vm, edited: &mut Vm, slot: Option<u8>) {
    let moves = last_pci_slot(&before.spec) != last_pci_slot(&edited.spec);
    if let Some(pin) = &mut edited.status.pin {
        pin.seed_pci_slot = seed_pci_slot(before).or(slot.filter(|_| moves));
    }
}

fn last_pci_slot(spec: &VmSpec) -> u8 {
    let disks = spec.disks.iter().map(|it| it.pci_slot).chain([spec.root.pci_slot]);
    disks.chain(spec.networks.iter().map(|it| it.pci_slot)).flatten().max().unwrap_or(0)
}

fn seed_pci_slot(vm: &Vm) -> Option<u8> {
    vm.status.pin.as_ref()?.seed_pci_slot
}

/// Limits `pin` to the hardware version that `vm` has, because only a repin may add devices to an
/// installed guest.
fn with_hardware_of(vm: &Vm, pin: PlatformPin) -> PlatformPin {
    let kept = match (&vm.status.pin, vm.spec.image) {
        (Some(old), _) => old.hardware_version,
        // Only an adopted domain has no image.
        (None, None) => HardwareVersion::V1,
        (None, Some(_)) => return pin,
    };
    PlatformPin {
        hardware_version: kept.min(pin.hardware_version),
        seed_pci_slot: seed_pci_slot(vm),
        ..pin
    }
}

/// Replaces the pin of `vm`. Call this before each increase of its `hardware_revision`, which would
/// otherwise make an outdated `booted_pin` valid again.
fn set_pin(vm: &mut Vm, pin: Option<PlatformPin>) {
    let booted = vm.running_pin().filter(|running| Some(*running) != pin.as_ref());
    vm.status.booted_pin = booted.cloned().map(Box::new);
    vm.status.pin = pin;
}
