//! Host commands: inventory, connectivity, cordoning, renaming and removal.

pub(super) mod cloud;
mod devices;
mod drain;
mod failover;
mod ha;
mod interfaces;
mod power;
mod resync;
mod revocation;

use std::collections::BTreeSet;

use novacron_protocol::host::{Connectivity, HostInventory};
use novacron_protocol::limits::{HOST_PROJECTS_MAX, TAINTS_MAX};
use novacron_protocol::network::interface::HostInterface;
use novacron_protocol::scheduling::rules::Taint;
use novacron_protocol::site::SITE_LABEL;
use novacron_protocol::storage::encryption::SiteEncryption;
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{Generation, HostId, Name};

use crate::apply::lifecycle::Lifecycle;
use crate::apply::site::SiteInputs;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::backup::repository::RepositorySpec;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostLocation, HostSpec};
use crate::resources::{ResourceId, ResourceKind};
use crate::store::Manifest;
use crate::store::default_project;

impl Lifecycle for HostSpec {
    fn create(_: &mut Transaction<'_>, _: &Manifest<Self>) -> ApplyResult {
        Err(Rejection::unsupported("cannot create a host directly; use a join token"))
    }

    /// Sets a host's cordon, taints, site, labels, projects, devices and interfaces. The labels
    /// come from the spec.
    fn update(tx: &mut Transaction<'_>, old: &Host, new: &Manifest<Self>) -> ApplyResult {
        let HostSpec { site, labels, projects, .. } = new.spec.clone();
        let labels = labels.or(old.spec.labels.clone());
        let is_moved = old.spec.site != site && !tx.is_from_0_2;
        if is_moved {
            site.iter().try_for_each(|site| tx.require_site(site))?;
            tx.check_may_leave_site(old)?;
            let to = site.as_ref().and_then(|site| tx.site(site.as_str()));
            if to.is_some_and(|it| it.spec.encryption != SiteEncryption::Off) {
                tx.check_can_encrypt_all(old)?;
            }
        }
        let (is_relabelled, has_new_projects) =
            (labels != old.spec.labels, projects != old.spec.projects);
        if has_new_projects {
            tx.check_host_projects(Some(new.id), &projects)?;
        }
        tx.check_cordon(old, new.spec.cordon.as_deref())?;
        tx.check_devices(old, &new.spec.devices)?;
        tx.set_interfaces(old, new.spec.interfaces.as_deref())?;
        tx.set_taints(new.id, &new.spec.taints)?;
        tx.set_devices(old, &new.spec.devices);
        if is_moved || is_relabelled || has_new_projects {
            tx.assign(new.id, |spec| {
                (spec.site, spec.labels, spec.projects) = (site, labels, projects);
            });
            let host = tx.require_host(new.id)?;
            let projects = Vec::from_iter(host.spec.projects.iter().map(Name::as_str)).join(", ");
            let changes = [
                is_moved.then(|| format!("{old} is now in site {}", host.site_name())),
                is_relabelled.then(|| format!("labels of {old} set to [{}]", host.meta.labels)),
                has_new_projects.then(|| match projects.is_empty() {
                    true => format!("{old} is open to all projects"),
                    false => format!("{old} is reserved for the projects {projects}"),
                }),
            ];
            for message in changes.into_iter().flatten() {
                tx.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(new.id), message);
            }
        }
        tx.set_cordon(new.id, new.spec.cordon.as_deref())?;
        Ok(Outcome::Stored(ResourceId::Host(new.id)))
    }

    fn delete(tx: &mut Transaction<'_>, host: &Host) -> ApplyResult {
        tx.remove_host(host.meta.id)
    }
}

impl Transaction<'_> {
    /// Reports the volumes that are unexpectedly missing when a host returns.
    fn report_lost_volumes(&mut self, before: &Host, inventory: &HostInventory) {
        // A host usually counts as connected before its first inventory is recorded.
        let status = &before.status;
        let is_returning =
            !before.is_connected() || status.may_be_reinstalled || status.needs_resync;
        let known = status.inventory.iter().filter(|_| is_returning && !self.is_from_0_2);
        let lost = known.flat_map(|it| &it.volumes).filter(|it| {
            inventory.volume(it.id).is_none()
                && !self.is_shared_pool(it.pool.as_ref())
                && !before.status.deleted.contains(&it.id)
                && self.volume_user(it.id).is_none()
                && self.volume_move(it.id).is_none()
        });
        for volume in Vec::from_iter(lost) {
            let message = format!("volume {} is no longer on {before}", volume.name);
            let project = volume.project.clone().unwrap_or_else(default_project);
            self.record_difference(&message);
            self.emit_in(
                Some(project),
                EventKind::VolumeChanged,
                ResourceId::Host(before.meta.id),
                message,
            );
        }
    }

    /// Checks that the host `id`, or a new one, can be reserved for `projects`.
    pub(super) fn check_host_projects(
        &self,
        id: Option<HostId>,
        projects: &[Name],
    ) -> Result<(), Rejection> {
        if projects.len() > HOST_PROJECTS_MAX {
            let message = format!("a host can have at most {HOST_PROJECTS_MAX} projects");
            return Err(Rejection::invalid("projects", message));
        }
        for project in projects {
            self.require_project(project).map_err(|rejection| rejection.on("projects"))?;
        }
        let Some(host) = id.and_then(|id| self.host(id)).filter(|_| !projects.is_empty()) else {
            return Ok(());
        };
        if let Some(volume) = host.volumes().find(|it| !projects.iter().any(|own| it.is_in(own))) {
            return Err(conflict!(
                "cannot reserve {host}: its volume {} belongs to another project; move it first",
                volume.name
            ));
        }
        let mut vms = self.vms_on(host.meta.id).chain(self.replicas_on(host.meta.id));
        match vms.find(|vm| !projects.contains(&vm.meta.project)) {
            Some(vm) => Err(conflict!(
                "cannot reserve {host}: it has a VM or replica of project {}; drain the host first",
                vm.meta.project
            )),
            None => Ok(()),
        }
    }

    /// Derives the labels of `host`, and what follows from them, from its spec. A host that may not
    /// leave its site stays in it until [`Self::resume_site_moves`] moves it.
    fn label(&self, host: &mut Host) {
        let stays = host.next_site().is_some() && self.check_may_leave_site(host).is_err();
        let labels = host.spec.labels.as_ref().unwrap_or(&host.meta.labels);
        let site = if stays { host.site() } else { host.wanted_site() };
        host.meta.labels = labels.with(SITE_LABEL, site);
        host.status.location = HostLocation::of(&host.meta.labels);
        host.status.group = self.resources.host_groups.grouping_for(&host.meta.labels);
    }

    /// Moves the hosts that were kept in their site for a standby host which has since connected, or
    /// was confirmed down or removed, or for a recovery mode that has ended.
    pub(crate) fn resume_site_moves(&mut self, before: &SiteInputs) {
        let is_obstacle = |host: &Host| {
            host.status.connectivity == Connectivity::Disconnected || host.status.recovery.is_some()
        };
        let changes = self.resources.hosts.changes_since(&before.hosts);
        let settled = changes
            .filter(|it| it.old.is_some_and(is_obstacle) && !it.new.is_some_and(is_obstacle));
        let sites =
            BTreeSet::from_iter(settled.filter_map(|it| Some(it.old?.site_name().to_owned())));
        let hosts = sites.iter().flat_map(|site| self.hosts_in_site(site));
        let free =
            hosts.filter(|it| it.next_site().is_some() && self.check_may_leave_site(it).is_ok());
        for host in Vec::from_iter(free.cloned()) {
            let id = host.meta.id;
            let message = format!("{host} is now in site {}", host.next_site().unwrap_or_default());
            self.assign(id, |_| {});
            self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        }
    }

    /// Emits an event if a host has begun to wait for its move to another site since `before`.
    fn report_deferred_move(&mut self, before: &Host) {
        let id = before.meta.id;
        let next = self.host(id).and_then(Host::next_site);
        if let Some(next) = next.filter(|it| Some(*it) != before.next_site()) {
            let message = format!(
                "{before} stays in site {}, because an unreachable standby host may take VMs over; \
                 it moves to site {next} once that host is connected or confirmed down",
                before.site_name()
            );
            self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        }
    }

    /// Changes the site, labels or projects in a host's spec, and what follows from them.
    pub(crate) fn assign(&mut self, id: HostId, change: impl FnOnce(&mut HostSpec)) {
        let Some(before) = self.host(id).cloned() else { return };
        let mut host = before.clone();
        change(&mut host.spec);
        self.label(&mut host);
        let has_inventory = host.status.inventory.is_some();
        self.put(host);
        self.report_deferred_move(&before);
        self.record_former_site(&before);
        if has_inventory {
            self.observe_networks(&before);
            self.refresh_host_pools(id);
            self.touch_host(id);
            self.changed
                .extend(Vec::from_iter(self.vms_on(id).map(|vm| ResourceId::Vm(vm.meta.id))));
        }
    }

    pub(crate) fn set_inventory(&mut self, id: HostId, inventory: &HostInventory) -> ApplyResult {
        let host = self.require_host(id)?;
        if host.status.inventory.as_ref() != Some(inventory) {
            let (before, mut host) = (host.clone(), host.clone());
            let previous = host.status.inventory.replace(inventory.clone());
            if self.is_from_0_2 {
                host.meta.labels = inventory.labels.clone();
            }
            self.label(&mut host);
            let is_relabelled = host.meta.labels != before.meta.labels;
            // The restored backup may predate a change of the host's interfaces, and must not undo it.
            if let Some(report) = host.interface_report().filter(|_| host.status.needs_resync)
                && !report.applied.is_empty()
                && HostInterface::first_error(&report.applied).is_none()
            {
                host.spec.interfaces = Some(report.applied.clone());
            }
            host.status.may_be_reinstalled = false;
            host.status.deleted.retain(|id| inventory.volume(*id).is_some());
            self.put(host);
            // Any other agent has no use for credentials, and an older one cannot decode them.
            if inventory.cloud.is_none() && before.spec.credentials.is_some() {
                self.set_credentials(id, None)?;
            }
            self.record_former_site(&before);
            self.report_lost_volumes(&before, inventory);
            self.observe_networks(&before);
            self.observe_pools(id, inventory, &previous.map(|it| it.volumes).unwrap_or_default());
            self.observe_volumes(&inventory.volumes);
            self.observe_trash(id, &inventory.trash);
            // The desired set says which repositories are in the host's site.
            let has_moved = is_relabelled
                && self.host(id).is_some_and(|it| it.site_name() != before.site_name())
                && self.repositories().any(|it| it.spec.settings.site.is_some());
            if has_moved {
                let vms = Vec::from_iter(self.vms_on(id).map(|vm| ResourceId::Vm(vm.meta.id)));
                self.changed.extend(vms);
            }
            if has_moved || (is_relabelled && !self.repositories_on(id).is_empty()) {
                self.touch_host(id);
            }
        }
        Ok(Outcome::Host(id))
    }

    /// Records whether each listed host is connected to the control plane. Skips hosts that were
    /// removed after the command was proposed, and hosts whose status is unchanged.
    pub(crate) fn set_connectivity(&mut self, hosts: &[(HostId, Connectivity)]) -> ApplyResult {
        #[cfg(feature = "planted")]
        let hosts = &in_hash_order(hosts);
        let now = self.clock;
        for (id, connectivity) in hosts {
            let Some(host) = self.host(*id) else { continue };
            if host.status.connectivity == *connectivity {
                continue;
            }
            let kind = match connectivity {
                Connectivity::Connected => EventKind::HostConnected,
                _ => EventKind::HostDisconnected,
            };
            let message = format!("{host} is {connectivity}");
            self.update_host(*id, |status| {
                (status.connectivity, status.connectivity_since) = (*connectivity, now);
                status.given_up = false;
            });
            self.emit(kind, ResourceId::Host(*id), message);
            if *connectivity == Connectivity::Connected {
                self.withdraw_replacements(*id)?;
            }
        }
        Ok(Outcome::Done)
    }

    /// Cordons a host, so that it receives no new VMs. If `reason` is `None`, uncordons the host
    /// instead and cancels any drain in progress.
    pub(crate) fn set_cordon(&mut self, id: HostId, reason: Option<&str>) -> ApplyResult {
        let host = self.require_host(id)?;
        self.check_cordon(host, reason)?;
        if host.spec.cordon.as_deref() == reason {
            return Ok(Outcome::Host(id));
        }
        let name = &host.meta.name;
        let (kind, message) = match reason {
            Some(reason) => (EventKind::HostCordoned, format!("host {name} cordoned: {reason}")),
            None => (EventKind::HostUncordoned, format!("host {name} uncordoned")),
        };
        if reason.is_none() {
            self.cancel_drain(id, "the host was uncordoned".to_owned());
        }
        self.modify::<HostSpec, _>(id, |spec, _| spec.cordon = reason.map(str::to_owned));
        self.emit(kind, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    pub(crate) fn rename_host(&mut self, id: HostId, name: &Name) -> ApplyResult {
        let mut host = self.require_host(id)?.clone();
        if host.meta.name == *name {
            return Ok(Outcome::Host(id));
        }
        if let Some(other) = self.host_by_name(name) {
            let message = format!("cannot rename {host}: {other} already exists");
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        for (_, user) in self.users_of(&host) {
            if let ResourceId::Repository(user) = user.id {
                self.modify::<RepositorySpec, _>(user, |spec, _| {
                    spec.settings.host = Some(name.clone());
                });
            }
        }
        let message = format!("{host} renamed to {name}");
        host.meta.name = name.clone();
        self.put(host);
        self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    /// Replaces the taints of a host. The VMs that are on the host stay there.
    fn set_taints(&mut self, id: HostId, taints: &[Taint]) -> Result<(), Rejection> {
        let host = self.require_host(id)?;
        if host.spec.taints == taints {
            return Ok(());
        }
        if taints.len() > TAINTS_MAX {
            let message = format!("a host can have at most {TAINTS_MAX} taints");
            return Err(Rejection::invalid("taints", message));
        }
        let names: Vec<String> = taints.iter().map(Taint::to_string).collect();
        let message = match names.is_empty() {
            true => format!("taints of {host} removed"),
            false => format!("taints of {host} set to {}", names.join(", ")),
        };
        self.modify::<HostSpec, _>(id, |spec, _| spec.taints = taints.to_vec());
        self.emit(EventKind::Updated(ResourceKind::Host), ResourceId::Host(id), message);
        Ok(())
    }

    pub(crate) fn remove_host(&mut self, id: HostId) -> ApplyResult {
        let placed = self.vms_on(id).count();
        let only_here = self.replicas_on(id).find(|vm| self.is_only_in_replica(vm, id));
        let only_here = only_here.map(|vm| vm.meta.name.clone());
        let host = self.require_host(id)?;
        if placed > 0 {
            let hint = match host.status.connectivity {
                Connectivity::Connected => String::new(),
                other => format!(
                    "; its agent is {other} and must confirm the deletion. Use --lost if the \
                     host is permanently lost"
                ),
            };
            return Err(conflict!("{placed} VM(s) are placed on {host}; delete them first{hint}"));
        }
        if let Some(volumes) = host.describe_volumes() {
            return Err(conflict!(
                "cannot remove {host}: it has {volumes}; delete them first, or use --lost if \
                 the host is permanently lost"
            ));
        }
        if let Some(entry) = self.trash.kept_at(|place| place.host() == Some(id)) {
            return Err(conflict!(
                "cannot remove {host}: its trash has {entry}; restore or purge that first, or use \
                 --lost if the host is permanently lost"
            ));
        }
        if self.volume_moves().any(|moving| moving.host == id) {
            return Err(conflict!(
                "cannot remove {host}: it is moving a volume; wait, or cancel that operation"
            ));
        }
        if let Some(vm) = only_here {
            return Err(conflict!(
                "cannot remove {host}: it holds the only replica of VM {vm}, whose host is \
                 unreachable or has a failed disk. Use --lost if the host is permanently lost"
            ));
        }
        if let Some(member) = self.plan_replicas_on(id).find(|it| it.complete_replica().is_some()) {
            return Err(conflict!(
                "cannot remove {host}: it holds the replica of VM {} of a recovery plan; remove the \
                 VM from the plan first, or use --lost if the host is permanently lost",
                member.vm.name
            ));
        }
        self.purge_host(id);
        Ok(Outcome::Done)
    }

    /// Deletes a host that has no VMs and revokes its certificates.
    pub(crate) fn purge_host(&mut self, id: HostId) {
        if self.check_needs_resync(id).is_ok() {
            self.suspect_lost_placements();
        }
        self.cancel_drain(id, "the host was removed".to_owned());
        self.remove_replicas_on(id);
        self.forget_trash(|place| place.host() == Some(id));
        // Requests may be queued behind these backups.
        let unfinished = self.backup_jobs_on(id).filter(|_| !self.is_from_0_2);
        for backup in Vec::from_iter(unfinished.map(|backup| backup.meta.id)) {
            self.expire_backup(backup, "the host was removed");
        }
        let Some(host) = self.resources.hosts.remove(id) else { return };
        self.changed.push(ResourceId::Host(id));
        if host.is_revoked() {
            self.resend_revoked_hosts();
        }
        let name = &host.meta.name;
        self.revoke(Peer::Host(id));
        self.rejoined.remove(&id);
        self.sites.registers.remove(&id);
        self.pki.absent.remove(&id);
        self.resources.tokens.remove_where(|token| token.spec.host == Some(id));
        let message = format!("host {name} removed and its certificates revoked");
        self.emit(EventKind::HostRemoved, ResourceId::Host(id), message);
    }

    /// Marks a host's desired state as changed by incrementing its generation. Returns the new
    /// generation.
    pub(crate) fn touch_host(&mut self, id: HostId) -> Generation {
        let generation = self.update_host(id, |status| {
            status.generation = status.generation.next();
            status.generation
        });
        generation.unwrap_or_default()
    }
}

#[cfg(feature = "planted")]
fn in_hash_order(hosts: &[(HostId, Connectivity)]) -> Vec<(HostId, Connectivity)> {
    use novacron_protocol::planted::{self, InjectedBug};
    let shuffled = std::collections::HashMap::<_, _>::from_iter(hosts.iter().copied());
    if planted::is_injected(InjectedBug::HashOrder) {
        shuffled.into_iter().collect()
    } else {
        hosts.to_vec()
    }
}
