//! Computes the permissions that bindings in sites grant.
//!
//! [`State::permissions`] never includes them, so they count only where the caller knows the site.

use std::collections::BTreeMap;

use novacron_protocol::Name;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::query::SeriesLabels;
use novacron_protocol::site::SITE_LABEL;

use super::State;
use super::access::subjects;
use crate::resources::ResourceId;
use crate::resources::identity::access::{Binding, BindingKey, Credential, Permissions, Principal};
use crate::resources::operation::OperationSubject;

impl State {
    /// The site to which an object belongs now. `None` if it belongs to none, or does not exist.
    pub fn site_of_object(&self, id: ResourceId) -> Option<&str> {
        let resources = &self.resources;
        match id {
            ResourceId::Site(id) => Some(resources.sites.get(id)?.meta.name.as_str()),
            ResourceId::Host(id) => {
                let host = self.host(id)?;
                // A host without an inventory may turn out to be a cloud host.
                let is_known = host.status.inventory.is_some() || host.spec.site.is_some();
                (is_known && host.cloud().is_none()).then(|| host.site_name())
            }
            ResourceId::Vm(id) => {
                let vm = self.vm(id)?;
                let wanted = vm.spec.host_labels.value(SITE_LABEL);
                self.site_of(vm).or(wanted.filter(|_| vm.status.host.is_none()))
            }
            ResourceId::Network(id) => {
                resources.networks.get(id)?.spec.host_selector.value(SITE_LABEL)
            }
            ResourceId::Pool(id) => {
                resources.pools.get(id)?.spec.settings.host_labels.value(SITE_LABEL)
            }
            ResourceId::Repository(id) => {
                self.repository(id)?.spec.settings.site.as_ref().map(Name::as_str)
            }
            ResourceId::Backup(id) => {
                let backup = self.backup(id).filter(|it| !it.spec.origin.is_volume)?;
                let vm = self.vm(backup.spec.origin.vm)?;
                let site = self.site_of_object(ResourceId::Vm(vm.meta.id))?;
                // A VM that changes its site leaves the backups in the old site's repository behind.
                let reserved = self.site_of_object(ResourceId::Repository(backup.spec.repository));
                (vm.meta.project == backup.meta.project && reserved.is_none_or(|it| it == site))
                    .then_some(site)
            }
            ResourceId::Operation(id) => match self.operation(id)?.spec.subject {
                OperationSubject::Vm(vm) => self.site_of_object(ResourceId::Vm(vm)),
                OperationSubject::Host(host) => self.site_of_object(ResourceId::Host(host)),
                OperationSubject::Backup(backup) => self.site_of_object(ResourceId::Backup(backup)),
                _ => None,
            },
            _ => None,
        }
    }

    /// Returns the permissions of `who` in the site of `object`.
    pub fn site_permissions(&self, who: &Principal, object: ResourceId) -> Permissions {
        let Some(site) = self.site_of_object(object) else { return Permissions::NONE };
        let mut held = Permissions::NONE;
        for subject in subjects(who.user, &who.groups) {
            let key = BindingKey::SiteGrant(subject, site.to_owned());
            for binding in self.resources.bindings.with_key(&key) {
                held = held | self.granted_in_site(who, binding);
            }
        }
        held
    }

    /// Whether a role in a site lets `who` read the VM, host or site that an alert's `labels` name.
    pub fn shows_alert_by_site(&self, who: &Principal, labels: &SeriesLabels) -> bool {
        let reads = |kind, id| self.site_permissions(who, id).contains(Verb::Read, kind);
        // An alert for a deleted VM or a group of VMs belongs to no site.
        if ["vm_id", "vm", "project"].into_iter().any(|key| labels.contains_key(key)) {
            let vm = self.alert_vm(labels);
            return vm.is_some_and(|vm| reads(AccessKind::Vms, ResourceId::Vm(vm.meta.id)));
        }
        if labels.contains_key("host") {
            let host = self.alert_host(labels);
            return host.is_some_and(|it| reads(AccessKind::Hosts, ResourceId::Host(it.meta.id)));
        }
        let site = labels.get("site").and_then(|site| site.parse::<Name>().ok());
        let held = site.and_then(|site| self.permissions_by_site(who).remove(&site));
        held.is_some_and(|held| held.contains(Verb::Read, AccessKind::Hosts))
    }

    /// Returns the permissions of `who` in each site in which they have any.
    pub fn permissions_by_site(&self, who: &Principal) -> BTreeMap<Name, Permissions> {
        let mut sites = BTreeMap::<Name, Permissions>::new();
        for subject in subjects(who.user, &who.groups) {
            let key = BindingKey::Subject(subject);
            for binding in self.resources.bindings.with_key(&key) {
                let Some(site) = &binding.spec.site else { continue };
                let held = sites.entry(site.clone()).or_default();
                *held = *held | self.granted_in_site(who, binding);
            }
        }
        sites.retain(|_, held| *held != Permissions::NONE);
        sites
    }

    /// Returns the permissions that `who` has in at least one site.
    pub fn permissions_in_any_site(&self, who: &Principal) -> Permissions {
        self.permissions_by_site(who).into_values().fold(Permissions::NONE, |all, it| all | it)
    }

    /// Returns what `binding` gives to `who`, limited by the scope of their token.
    fn granted_in_site(&self, who: &Principal, binding: &Binding) -> Permissions {
        // A peer chooses the ids of its users, and a site spans all projects.
        if matches!(who.credential, Credential::Peer(_))
            || who.scope.project.is_some()
            || self.user(who.user).is_none_or(|user| user.spec.disabled)
        {
            return Permissions::NONE;
        }
        let of_role = |role: &Name| self.role_permissions(role).unwrap_or_default();
        let granted = of_role(&binding.spec.role).within_site();
        who.scope.role.as_ref().map_or(granted, |role| granted & of_role(role))
    }
}
