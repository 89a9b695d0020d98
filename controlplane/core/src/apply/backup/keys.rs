//! Rotates the backup keys of sites, and withdraws the trust in a revoked host.

use std::collections::BTreeSet;

use novacron_protocol::backup::keys::SiteTag;
use novacron_protocol::{HostId, Name};

use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome};
use crate::resources::backup::catalog::{Backup, BackupSpec};
use crate::resources::event::EventKind;
use crate::resources::host::Host;

impl Transaction<'_> {
    /// Rotates the keys of `site`, or of every site that has a host.
    pub(crate) fn rotate_keys_on_request(&mut self, site: Option<&Name>) -> ApplyResult {
        let names = self
            .hosts()
            .map(Host::site_name)
            .filter(|name| site.is_none_or(|it| it.as_str() == *name));
        let sites = BTreeSet::from_iter(names.map(SiteTag::of));
        if let Some(site) = site.filter(|_| sites.is_empty()) {
            return Err(conflict!("cannot rotate the backup keys of site {site}: it has no host"));
        }
        self.rotate_backup_keys(&sites);
        let subject = site.map_or("all sites".to_owned(), |site| format!("site {site}"));
        self.emit(
            EventKind::BackupKeysRotated,
            None,
            format!("the backup keys of {subject} were rotated"),
        );
        Ok(Outcome::Done)
    }

    /// Makes `sites` write their next backups, in all repositories, with new keys.
    pub(crate) fn rotate_backup_keys(&mut self, sites: &BTreeSet<SiteTag>) {
        for site in sites {
            *self.backup_keys.generations.entry(*site).or_default() += 1;
        }
        let is_affected = |host: &Host| {
            sites.contains(&SiteTag::of(host.site_name()))
                && !self.repositories_on(host.meta.id).is_empty()
        };
        for host in self.resources.hosts.ids_where(is_affected) {
            self.touch_host(host);
        }
    }

    pub(crate) fn record_key_loan(&mut self, host: HostId, site: SiteTag) -> ApplyResult {
        if self.require_host(host)?.is_revoked() {
            return Err(conflict!("the host is revoked"));
        }
        self.backup_keys.lent.entry(host).or_default().insert(site);
        Ok(Outcome::Done)
    }

    /// Notes that a host which has changed its site may have kept the keys of the one `before`.
    pub(crate) fn record_former_site(&mut self, before: &Host) {
        let has_moved =
            self.host(before.meta.id).is_some_and(|it| it.site_name() != before.site_name());
        if has_moved && !self.is_from_0_2 && !self.resources.repositories.is_empty() {
            self.backup_keys
                .lent
                .entry(before.meta.id)
                .or_default()
                .insert(SiteTag::of(before.site_name()));
        }
    }

    /// Rotates every backup key that a revoked host has had. Its latest backups, which do not yet count
    /// for retention, may have been made by a thief.
    pub(crate) fn distrust_host(&mut self, id: HostId) {
        let mut sites = self.backup_keys.lent.remove(&id).unwrap_or_default();
        sites.extend(self.host(id).map(|host| SiteTag::of(host.site_name())));
        self.rotate_backup_keys(&sites);
        let enrolment = self.signer(id).enrolment;
        self.backup_keys.revoked.insert(id, enrolment);
        let is_recent = |backup: &Backup| {
            let repository = self.repository(backup.spec.repository);
            repository.is_some_and(|it| backup.is_younger(it.spec.settings.min_age(), self.clock))
        };
        let recent =
            self.resources.backups.ids_where(|it| it.status.author == Some(id) && is_recent(it));
        for backup in recent {
            self.modify::<BackupSpec, _>(backup, |_, status| {
                status
                    .distrust
                    .get_or_insert("its host was revoked soon after making it".to_owned());
            });
        }
    }
}
