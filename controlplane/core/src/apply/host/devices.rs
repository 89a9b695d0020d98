//! Changes the devices that a host offers to projects.

use std::path::Path;

use novacron_protocol::Name;
use novacron_protocol::limits::{HOST_PROJECTS_MAX, NAMED_DEVICES_PER_HOST_MAX};
use novacron_protocol::scheduling::device::{DeviceSource, NamedDevice};

use crate::apply::transaction::Transaction;
use crate::constraints::dedicated::holders;
use crate::outcome::Rejection;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostSpec};
use crate::resources::vm::Vm;
use crate::resources::{ResourceId, ResourceKind};

impl Transaction<'_> {
    /// Checks that `devices` are valid, and that no VM would lose one.
    pub(super) fn check_devices(
        &self,
        host: &Host,
        devices: &[NamedDevice],
    ) -> Result<(), Rejection> {
        if host.spec.devices == devices {
            return Ok(());
        }
        if devices.len() > NAMED_DEVICES_PER_HOST_MAX {
            let message = format!("a host can offer at most {NAMED_DEVICES_PER_HOST_MAX} devices");
            return Err(Rejection::invalid("devices", message));
        }
        for (at, device) in devices.iter().enumerate() {
            self.check_device(device, &devices[..at]).map_err(|it| it.on("devices"))?;
        }
        // After a restore of the control plane, a VM can have a device that the host's spec lacks.
        for vm in self.vms_on(host.meta.id) {
            let assigned = vm.assignment_on(host.meta.id).into_iter();
            for (name, source) in assigned.flat_map(|it| &it.host_devices) {
                check_holder(host, devices, vm, name, source).map_err(|it| it.on("devices"))?;
            }
        }
        Ok(())
    }

    fn check_device(&self, device: &NamedDevice, others: &[NamedDevice]) -> Result<(), Rejection> {
        let NamedDevice { name, source, projects } = device;
        let is_exposed = |dir: Option<&str>| dir.is_some_and(|dir| source.exposes(Path::new(dir)));
        let message = if let Some(needed) = source.requirement() {
            format!("device {name} needs {needed}")
        } else if !(1..=HOST_PROJECTS_MAX).contains(&projects.len()) {
            format!("device {name} needs 1 to {HOST_PROJECTS_MAX} projects")
        } else if others.iter().any(|it| it.name == *name) {
            format!("two devices have the name {name}")
        } else if let Some(other) = others.iter().find(|it| it.source.overlaps(source)) {
            format!("device {name} ({source}) overlaps device {} ({})", other.name, other.source)
        } else if let Some(pool) =
            self.pools().find(|it| is_exposed(it.spec.settings.backend.path()))
        {
            format!("device {name} ({source}) overlaps {pool}")
        } else if let Some(repository) =
            self.repositories().find(|it| is_exposed(it.spec.settings.location.path()))
        {
            format!("device {name} ({source}) overlaps {repository}")
        } else {
            return projects.iter().try_for_each(|project| self.require_project(project).map(drop));
        };
        Err(Rejection::invalid("devices", message))
    }

    /// Checks that no guest can reach `dir`, which is to hold a `kind` such as "pool".
    pub(crate) fn check_not_offered(&self, dir: Option<&str>, kind: &str) -> Result<(), Rejection> {
        let Some(dir) = dir else { return Ok(()) };
        let exposes =
            |host: &&Host| host.spec.devices.iter().any(|it| it.source.exposes(Path::new(dir)));
        match self.hosts().find(exposes) {
            Some(host) => Err(conflict!(
                "cannot use {dir} for a {kind}: {host} offers a folder there to guests"
            )),
            None => Ok(()),
        }
    }

    /// Stores the checked `devices`. A VM follows a new source, so that a broken device can be replaced.
    pub(super) fn set_devices(&mut self, host: &Host, devices: &[NamedDevice]) {
        if host.spec.devices == devices {
            return;
        }
        let id = host.meta.id;
        self.modify::<HostSpec, _>(id, |spec, _| spec.devices = devices.to_vec());
        if host.spec.devices.iter().chain(devices).any(|it| it.source.device_file().is_some()) {
            self.resend_desired([id]);
        }
        let withdrawn =
            host.spec.devices.iter().filter(|old| devices.iter().all(|it| it.name != old.name));
        let mut messages = Vec::from_iter(
            withdrawn.map(|it| format!("{host} no longer offers device {}", it.name)),
        );
        for device in devices.iter().filter(|it| !host.spec.devices.contains(it)) {
            let NamedDevice { name, source, projects } = device;
            let projects = Vec::from_iter(projects.iter().map(ToString::to_string)).join(", ");
            messages.push(format!("{host} offers device {name} ({source}) to {projects}"));
            for vm in Vec::from_iter(holders(self, host, name).map(|vm| vm.meta.id)) {
                self.update_vm(vm, |status| {
                    for (_, assigned) in status.dedicated.iter_mut().filter(|(its, _)| *its == id) {
                        assigned.host_devices.insert(name.clone(), source.clone());
                    }
                });
                self.touch(vm);
            }
        }
        for message in messages {
            self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        }
    }
}

/// Checks that `vm`, which has `source` as `name`, keeps its device if `host` offers the `devices`.
fn check_holder(
    host: &Host,
    devices: &[NamedDevice],
    vm: &Vm,
    name: &Name,
    source: &DeviceSource,
) -> Result<(), Rejection> {
    let is_named = |it: &&NamedDevice| it.name == *name;
    let (old, new) = (host.spec.devices.iter().find(is_named), devices.iter().find(is_named));
    if new.is_none()
        && let Some(other) = devices.iter().find(|it| it.source.overlaps(source))
        && !host.spec.devices.contains(other)
    {
        return Err(conflict!(
            "cannot offer device {} of {host}: {vm} has it as {name}",
            other.name
        ));
    }
    if old == new {
        return Ok(());
    }
    let Some(new) = new.filter(|it| it.projects.contains(&vm.meta.project)) else {
        let hint = "remove it from the VM's `dedicated.host_devices` first";
        return Err(conflict!("cannot withdraw device {name} of {host}: {vm} has it; {hint}"));
    };
    // Only a USB device can be exchanged under a running guest.
    let is_pluggable = source.usb().and(new.source.usb()).is_some();
    let is_allowed = new.source.is_shared() == source.is_shared() && vm.is_confirmed_off();
    if new.source != *source && !is_pluggable && !is_allowed {
        let hint = "stop the VM first, and keep a folder a folder";
        return Err(conflict!("cannot change device {name} of {host}: {vm} has it; {hint}"));
    }
    Ok(())
}
