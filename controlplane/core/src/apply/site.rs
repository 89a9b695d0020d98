//! Sites: their settings, their voters, and the control plane's vote as their witness.

mod credential;
mod peers;
mod recovery;
mod standby;
mod takeover;

use std::sync::Arc;

use novacron_protocol::site::register::{Proposal, Register};
use novacron_protocol::site::{DEFAULT_SITE, SiteSpec};
use novacron_protocol::storage::encryption::SiteEncryption;
use novacron_protocol::storage::trash::derived_id;
use novacron_protocol::wire::site::{LeaseReport, SiteEvent, SiteEventKind};
use novacron_protocol::{HostId, Name, ObjectId, Timestamp, UtcTime};

pub(super) use self::peers::SiteInputs;
use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::audit::AuditEntry;
use crate::command::SiteCommand;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::actor::Actor;
use crate::resources::event::EventKind;
use crate::resources::host::Host;
use crate::resources::site::Site;
use crate::store::{Manifest, Spec as _};

impl Lifecycle for SiteSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        check(&new.spec)?;
        // The default site has hosts before it is stored.
        if new.spec.encryption != SiteEncryption::Off {
            tx.resources.sites.check_new(new)?;
            tx.change_site_encryption(&new.name, new.spec.encryption)?;
        }
        tx.create(new, format!("site {} created", new.name))
    }

    fn update(tx: &mut Transaction<'_>, old: &Site, new: &Manifest<Self>) -> ApplyResult {
        check(&new.spec)?;
        if old.spec.encryption != new.spec.encryption {
            tx.change_site_encryption(&new.name, new.spec.encryption)?;
        }
        Ok(tx.replace(old, new, format!("{old} updated")))
    }

    fn delete(tx: &mut Transaction<'_>, site: &Site) -> ApplyResult {
        let name = site.meta.name.as_str();
        if let Some(host) = tx.hosts_in_site(name).next().filter(|_| name != DEFAULT_SITE) {
            return Err(conflict!(
                "cannot delete {site}: it has {host}; move or delete its hosts first"
            ));
        }
        if site.spec.encryption != SiteEncryption::Off {
            tx.change_site_encryption(&site.meta.name, SiteEncryption::Off)?;
        }
        tx.resources.tokens.remove_where(|token| token.spec.site.as_ref() == Some(&site.meta.name));
        tx.resources.site_credentials.remove_where(|it| it.spec.site == site.meta.name);
        let outcome = tx.delete(site);
        tx.select_site(&site.meta.name);
        Ok(outcome)
    }
}

fn check(spec: &SiteSpec) -> Result<(), Rejection> {
    spec.error()
        .map_or(Ok(()), |(field, why)| Err(Rejection::invalid(&field, format!("{field} {why}"))))
}

impl Transaction<'_> {
    pub(crate) fn execute_site(&mut self, command: &SiteCommand) -> ApplyResult {
        match command {
            SiteCommand::SetVoters { site, voters } => self.set_voters(site, voters),
            SiteCommand::Vote { host, proposal } => self.vote(*host, proposal)?,
            SiteCommand::Report { host, status, events } => {
                self.record_lease(*host, status, events)?;
            }
            SiteCommand::LearnTakeovers { host, takeovers } => {
                takeovers.iter().for_each(|takeover| self.learn_takeover(*host, takeover));
            }
        }
        Ok(Outcome::Done)
    }

    /// Fails unless hosts may be assigned to the site `name`.
    pub(crate) fn require_site(&self, name: &Name) -> Result<(), Rejection> {
        match self.site(name.as_str()).is_some() || name.as_str() == DEFAULT_SITE {
            true => Ok(()),
            false => Err(Rejection::not_found(format!("site {name}")).on("site")),
        }
    }

    /// Holds off the hosts that have lost a VM and not heard of it. The reinstalled host `id` may have
    /// had the only record of that takeover in the site.
    pub(crate) fn fence_absent_peers(&mut self, id: HostId) {
        let Some(site) = self.host(id).filter(|it| it.status.site.is_some()).map(Host::site_name)
        else {
            return;
        };
        let is_unaware = |host: &&Host| {
            let status = &host.status;
            host.meta.id != id
                && status.accepted < status.generation
                && !status.leftovers.is_empty()
                && self.answering_peer(host.meta.id).is_none()
        };
        for host in Vec::from_iter(self.hosts_in_site(site).filter(is_unaware).map(|it| it.meta.id))
        {
            self.update_host(host, |status| status.fence = status.generation);
        }
    }

    fn set_voters(&mut self, site: &str, voters: &[HostId]) {
        let is_member = |id: &HostId| self.host(*id).is_some_and(|host| host.is_in_site(site));
        let voters = Vec::from_iter(voters.iter().copied().filter(is_member));
        let Some(first) = voters.first().copied() else {
            self.sites.voters.remove(site);
            return;
        };
        self.sites.voters.insert(site.to_owned(), voters);
        // A label is enough to make a site.
        if let Ok(name) = site.parse::<Name>()
            && self.site(site).is_none()
            && self.resources.sites.len() < SiteSpec::LIMIT
        {
            let id = ObjectId::from_uuid(derived_id(first.as_uuid(), site.as_bytes()));
            let message =
                format!("site {name} created for {}", self.host(first).expect("it is a member"));
            let _ = self.create(&Manifest::new(id, name.clone(), SiteSpec::default()), message);
            self.select_site(&name);
        }
    }

    fn vote(&mut self, from: HostId, proposal: &Proposal) -> Result<(), Rejection> {
        let holder = proposal.record.host;
        if !proposal.is_valid() || !self.may_speak_of(from, holder) {
            return Err(conflict!(
                "host {holder} is not in the site of {}",
                self.require_host(from)?
            ));
        }
        let known = self.witness_register(holder).cloned();
        let mut register = known.unwrap_or_else(|| Register::new(proposal.record.clone()));
        register.vote(self.witness(), proposal);
        self.sites.registers.insert(holder, Arc::new(register));
        Ok(())
    }

    fn record_lease(
        &mut self,
        id: HostId,
        status: &LeaseReport,
        events: &[SiteEvent],
    ) -> Result<(), Rejection> {
        let host = self.require_host(id)?;
        let (name, mut last) = (host.to_string(), host.status.last_event);
        let lease = self.admitted_lease(host, status);
        for event in events {
            if !event.number.is_after(last) {
                continue;
            }
            last = event.number;
            let kind = match event.kind {
                SiteEventKind::LeaseLost => EventKind::HostLeaseLost,
                SiteEventKind::LocalRequest => EventKind::HostLocalRequest,
                SiteEventKind::RanTwice => EventKind::VmRanTwice,
                SiteEventKind::Ups => EventKind::HostUpsChanged,
                SiteEventKind::Restored => EventKind::VmRestored,
            };
            // A host must not write into the history of another site's VM.
            let vm = event.vm.filter(|vm| self.vm(*vm).is_some_and(|vm| vm.status.has_been_on(id)));
            let object = vm.map_or(ResourceId::Host(id), ResourceId::Vm);
            self.record_offline(id, event.at, kind, object, &format!("{name}: {}", event.message));
        }
        self.update_host(id, |host| (host.lease, host.last_event) = (lease, last));
        Ok(())
    }

    /// Emits and audits what `host` did by itself when its clock read `at`.
    fn record_offline(
        &mut self,
        host: HostId,
        at: Timestamp,
        kind: EventKind,
        object: ResourceId,
        message: &str,
    ) {
        let message = format!("{message} (at {} by the host's clock)", UtcTime(at));
        self.emit(kind, object, message.clone());
        let (project, object) = (self.project_of(object).cloned(), Some(object));
        let entry = AuditEntry::system(self.clock, &kind.to_string(), message);
        self.audit.append(AuditEntry { actor: Actor::Host(host), project, object, ..entry });
    }
}
