//! Queries about cloud hosts: their capabilities, credentials and prices.

use std::collections::BTreeMap;

use novacron_protocol::host::HostCapacity;
use novacron_protocol::scheduling::cloud::{Capability, CostOption, DesiredCloud, SecretRef};
use novacron_protocol::vm::TargetState;
use novacron_protocol::{Name, ObjectId};

use super::State;
use crate::rejection::Rejection;
use crate::resources::host::Host;
use crate::resources::identity::secret::SecretSpec;
use crate::resources::vm::Vm;
use crate::store::Object;

impl Host {
    /// Checks that the host has `capability`. A host outside the cloud has all.
    ///
    /// # Errors
    /// A conflict that names the capability and the host.
    pub fn require_capability(&self, capability: Capability) -> Result<(), Rejection> {
        match self.cloud().filter(|offer| !offer.capabilities.contains(&capability)) {
            Some(offer) => {
                Err(conflict!("cloud {self} ({}) does not support {capability}", offer.provider))
            }
            None => Ok(()),
        }
    }

    fn has_room_for(&self, size: HostCapacity) -> bool {
        let (capacity, used) = (self.capacity(), &self.status.allocated);
        self.is_connected()
            && self.spec.cordon.is_none()
            && size.cpus.0 <= capacity.cpus.0.saturating_sub(used.cpus.0)
            && size.memory <= capacity.memory.saturating_sub(used.memory)
            && size.disk <= self.free_disk(None, used, None)
    }
}

impl State {
    /// The hosts that are neither cloud hosts nor witness hosts.
    pub fn own_hosts(&self) -> impl Iterator<Item = &Host> {
        self.hosts().filter(|host| host.cloud().is_none() && !host.is_witness())
    }

    pub(crate) fn is_on_cloud_host(&self, vm: &Vm) -> bool {
        self.host_of(vm).is_some_and(|host| host.cloud().is_some())
    }

    /// Checks that the host of `vm`, if it has one, has `capability`.
    ///
    /// # Errors
    /// A conflict that names the VM, the capability and the host.
    pub fn require_capability(&self, vm: &Vm, capability: Capability) -> Result<(), Rejection> {
        let checked = self.host_of(vm).map_or(Ok(()), |host| host.require_capability(capability));
        checked.map_err(|rejection| conflict!("{vm}: {}", rejection.message))
    }

    /// The secret that holds the credentials of `host`.
    pub fn credentials_of(&self, host: &Host) -> Option<&Object<SecretSpec>> {
        let SecretRef { project, name } = host.spec.credentials.as_ref()?;
        self.resources.secrets.by_name(project.as_str(), name)
    }

    /// The hosts whose credentials are in the secret with this id. Scans all hosts.
    pub fn hosts_using_secret(&self, secret: ObjectId) -> impl Iterator<Item = &Host> {
        self.hosts()
            .filter(move |host| self.credentials_of(host).is_some_and(|it| it.meta.id == secret))
    }

    pub(super) fn desired_cloud(&self, host: &Host) -> Option<Box<DesiredCloud>> {
        let secret = self.credentials_of(host)?;
        // The image of a VM that is being deleted can disappear without a new generation.
        let vms = self.vms_on(host.meta.id).filter(|vm| vm.status.target != TargetState::Absent);
        let images = vms.filter_map(|vm| self.image(vm.spec.image?));
        Some(Box::new(DesiredCloud {
            credentials: None,
            sealed: Some((secret.meta.project.clone(), secret.spec.value.clone())),
            images: images.map(|image| (image.meta.id, image.meta.name.clone())).collect(),
        }))
    }

    /// Lists the prices of a VM of `size` in each host group, and on each cloud host that `project`
    /// may use and that has a large enough instance type. The cheapest comes first.
    pub fn cost_options(&self, project: &Name, size: HostCapacity) -> Vec<CostOption> {
        let HostCapacity { cpus, memory, disk } = size;
        let mut groups = BTreeMap::new();
        for host in self.own_hosts() {
            let group = self.host_group_of(host);
            let name = group.map(|group| &group.meta.name);
            let option = groups.entry(name).or_insert_with(|| CostOption {
                name: name.cloned(),
                instance_type: None,
                cost: group
                    .and_then(|group| group.spec.prices)
                    .map(|prices| prices.hourly(cpus, memory, disk, 0).into()),
                has_room: false,
            });
            option.has_room |= host.has_room_for(size);
        }
        let clouds = self.hosts().filter_map(|host| {
            let offer = host.cloud().filter(|offer| offer.projects.contains(project))?;
            let instance_type = offer.instance_type(cpus, memory)?;
            Some(CostOption {
                name: Some(host.meta.name.clone()),
                instance_type: Some(instance_type.clone()),
                cost: Some(offer.hourly(instance_type, disk).into()),
                has_room: offer.error.is_none() && host.has_room_for(size),
            })
        });
        let mut options: Vec<CostOption> = groups.into_values().chain(clouds).collect();
        options.sort_by_key(|it| (it.cost.is_none(), it.cost.map(|cost| cost.hourly)));
        options
    }
}
