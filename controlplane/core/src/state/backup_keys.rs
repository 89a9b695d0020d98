//! Which keys of a repository a host gets, and which backups the cluster trusts.

use std::collections::BTreeSet;

use imbl::OrdMap;
use novacron_protocol::backup::catalog::BackupOrigin;
use novacron_protocol::backup::keys::{HostSigner, KeyScope, ManifestAuthor, SiteScope, SiteTag};
use novacron_protocol::backup::repository::{RepositoryAccess, RepositoryLocation};
use novacron_protocol::{HostId, Name, ObjectId, Timestamp};
use serde::{Deserialize, Serialize};

use super::State;
use crate::resources::backup::repository::Repository;
use crate::resources::host::Host;

/// Number of earlier keys with which a host can restore its site's backups while it is cut off.
const EARLIER_GENERATIONS: u32 = 2;

/// The history of the sites' backup keys. It outlives sites and hosts, whose names and ids can return.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct BackupKeyLedger {
    /// Number of rotations, for each site that has had one.
    pub(crate) generations: OrdMap<SiteTag, u32>,
    /// The other sites whose keys each host has held in memory, for a restore or for maintenance.
    pub(crate) lent: OrdMap<HostId, BTreeSet<SiteTag>>,
    /// The latest enrolment in which each host was revoked.
    pub(crate) revoked: OrdMap<HostId, Timestamp>,
}

impl State {
    /// The scope to which `site` now writes the backups of `project`.
    pub fn current_scope(&self, project: ObjectId, site: SiteTag) -> SiteScope {
        let cluster = self.cluster().map_or(0, |it| SiteScope::cluster_tag(it.id));
        let generation = self.backup_keys.generations.get(&site).copied().unwrap_or_default();
        SiteScope { project, cluster, site, generation }
    }

    /// Whether the site of `host` now writes to `scope`.
    pub fn may_write_scope(&self, host: HostId, scope: KeyScope) -> bool {
        let host = self.host(host).filter(|host| !host.is_revoked());
        host.zip(scope.site()).is_some_and(|(host, scope)| {
            *scope == self.current_scope(scope.project, SiteTag::of(host.site_name()))
        })
    }

    /// Whether `host` may have had the key of `scope`. Every host had those of release 0.2.0.
    pub(crate) fn has_had_keys(&self, host: &Host, scope: KeyScope) -> bool {
        scope.site().map_or(scope == KeyScope::Unscoped, |SiteScope { site, .. }| {
            *site == SiteTag::of(host.site_name())
                || self.backup_keys.lent.get(&host.meta.id).is_some_and(|it| it.contains(site))
        })
    }

    /// The site of `scope`, if giving `host` its key in `repository` must first be recorded.
    pub fn unrecorded_loan(
        &self,
        repository: &Repository,
        host: &Host,
        scope: KeyScope,
    ) -> Option<SiteTag> {
        // No other site writes to a repository that belongs to one.
        let site = scope.site().filter(|_| repository.spec.settings.site.is_none())?.site;
        (!self.has_had_keys(host, scope)).then_some(site)
    }

    /// Describes how `host` reaches `repository`, without any key.
    pub fn host_access(&self, repository: &Repository, host: &Host) -> RepositoryAccess {
        let (settings, mut access) = (&repository.spec.settings, repository.access());
        access.is_in_site = matches!(&settings.location,
            RepositoryLocation::S3 { site: Some(site), .. } if host.is_in_site(site.as_str()));
        access.via_member = !(access.is_in_site || settings.is_direct());
        access.keys.signer = Some(self.signer(host.meta.id));
        access
    }

    /// Like [`Self::host_access`], and names the keys for the backups of `projects` in the host's site.
    pub(super) fn desired_access(
        &self,
        repository: &Repository,
        host: &Host,
        projects: &BTreeSet<&Name>,
    ) -> RepositoryAccess {
        let mut access = self.host_access(repository, host);
        for project in projects.iter().filter_map(|name| self.project(name.as_str())) {
            let current = self.current_scope(project.meta.id, SiteTag::of(host.site_name()));
            let generations =
                current.generation.saturating_sub(EARLIER_GENERATIONS)..=current.generation;
            let scopes =
                generations.map(|generation| KeyScope::Site(SiteScope { generation, ..current }));
            access.keys.scopes.extend(scopes.map(|scope| (scope, None)));
            access.keys.writable.insert(project.meta.name.clone(), KeyScope::Site(current));
        }
        access
    }

    pub(crate) fn signer(&self, host: HostId) -> HostSigner {
        HostSigner { host, enrolment: self.rejoined.get(&host).copied().unwrap_or_default() }
    }

    /// Whether a backup in `scope` belongs to the project that now has the name in its `origin`.
    pub(crate) fn is_project_scope(&self, scope: KeyScope, origin: &BackupOrigin) -> bool {
        let Some(scope) = self.own_scope(scope) else { return true };
        let project = self.project(origin.project.as_str());
        // After a restore, a project that was lost is created again with another id.
        let was_lost =
            self.last_restore.is_some() && self.resources.projects.get(scope.project).is_none();
        was_lost || project.is_some_and(|it| it.meta.id == scope.project)
    }

    /// Why a backup that no host has reported may be forged, if it may.
    pub(crate) fn distrust(
        &self,
        origin: &BackupOrigin,
        scope: KeyScope,
        author: ManifestAuthor,
    ) -> Option<String> {
        let signer = match author {
            ManifestAuthor::KeyHolder => return None,
            ManifestAuthor::Unknown => return Some("it has no valid signature".to_owned()),
            ManifestAuthor::Host(signer) => signer,
        };
        if self.backup_keys.revoked.get(&signer.host) >= Some(&signer.enrolment) {
            return Some("a revoked host has signed it".to_owned());
        }
        let (vm, site) = (self.vm(origin.vm)?, self.own_scope(scope)?.site);
        let hosts =
            vm.status.host.iter().chain(&vm.status.former_hosts).filter_map(|id| self.host(*id));
        let mut sites = hosts.map(|host| SiteTag::of(host.site_name()));
        let is_plausible = vm.status.has_been_on(signer.host) || sites.any(|it| it == site);
        (!is_plausible).then(|| "a site that has not run the VM has written it".to_owned())
    }

    fn own_scope(&self, scope: KeyScope) -> Option<SiteScope> {
        scope
            .site()
            .copied()
            .filter(|it| it.cluster == self.current_scope(it.project, it.site).cluster)
    }
}
