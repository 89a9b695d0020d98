//! Changes the USB devices that a host offers to projects.

use novacron_protocol::limits::{HOST_PROJECTS_MAX, USB_PER_HOST_MAX};
use novacron_protocol::scheduling::usb::NamedUsbDevice;

use crate::apply::transaction::Transaction;
use crate::constraints::dedicated::usb_holder;
use crate::outcome::Rejection;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostSpec};
use crate::resources::{ResourceId, ResourceKind};

impl Transaction<'_> {
    /// Checks that `devices` are valid, and that no VM would lose one.
    pub(super) fn check_usb_devices(
        &self,
        host: &Host,
        devices: &[NamedUsbDevice],
    ) -> Result<(), Rejection> {
        let invalid = |message: String| Err(Rejection::invalid("usb", message));
        if devices.len() > USB_PER_HOST_MAX {
            return invalid(format!("a host can offer at most {USB_PER_HOST_MAX} USB devices"));
        }
        for (at, NamedUsbDevice { name, selector, projects }) in devices.iter().enumerate() {
            if !selector.is_complete() {
                return invalid(format!("USB device {name} needs an ID or a port"));
            }
            if !(1..=HOST_PROJECTS_MAX).contains(&projects.len()) {
                return invalid(format!(
                    "USB device {name} needs 1 to {HOST_PROJECTS_MAX} projects"
                ));
            }
            for project in projects {
                self.require_project(project).map_err(|rejection| rejection.on("usb"))?;
            }
            if devices[..at].iter().any(|it| it.name == *name) {
                return invalid(format!("two USB devices have the name {name}"));
            }
            if let Some(other) = devices[..at].iter().find(|it| it.selector.overlaps(selector)) {
                return invalid(format!(
                    "{} and {name} match the same USB device; give both a serial number or a port",
                    other.name
                ));
            }
        }
        for NamedUsbDevice { name, .. } in &host.spec.usb {
            let Some(vm) = usb_holder(self, host, name) else { continue };
            if !devices.iter().any(|it| it.name == *name && it.projects.contains(&vm.meta.project))
            {
                let rejection = conflict!(
                    "cannot withdraw USB device {name} of {host}: {vm} has it; remove it from the VM's `dedicated.usb` first"
                );
                return Err(rejection.on("usb"));
            }
        }
        Ok(())
    }

    /// Stores the checked `devices`. A VM follows a new selector at once, so that a broken device
    /// can be replaced under a running guest.
    pub(super) fn set_usb_devices(&mut self, host: &Host, devices: &[NamedUsbDevice]) {
        if host.spec.usb == devices {
            return;
        }
        let id = host.meta.id;
        self.modify::<HostSpec, _>(id, |spec, _| spec.usb = devices.to_vec());
        let withdrawn =
            host.spec.usb.iter().filter(|old| devices.iter().all(|it| it.name != old.name));
        let mut messages = Vec::from_iter(
            withdrawn.map(|it| format!("{host} no longer offers USB device {}", it.name)),
        );
        for device in devices.iter().filter(|it| !host.spec.usb.contains(it)) {
            let NamedUsbDevice { name, selector, projects } = device;
            let projects = Vec::from_iter(projects.iter().map(ToString::to_string)).join(", ");
            messages.push(format!("{host} offers USB device {name} ({selector}) to {projects}"));
            let Some(vm) = usb_holder(self, host, name).map(|vm| vm.meta.id) else { continue };
            self.update_vm(vm, |status| {
                for (_, assigned) in status.dedicated.iter_mut().filter(|(its, _)| *its == id) {
                    assigned.usb.insert(name.clone(), selector.clone());
                }
            });
            self.touch(vm);
        }
        for message in messages {
            self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        }
    }
}
