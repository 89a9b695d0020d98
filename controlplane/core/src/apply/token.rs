//! Rules for creating and revoking join tokens.

use novacron_protocol::HostId;
use novacron_protocol::limits::TOKENS_MAX;
use novacron_protocol::wire::claim::HostClaim;
use novacron_protocol::wire::join_token::JoinRole;

use crate::apply::lifecycle::Lifecycle;
use crate::apply::transaction::Transaction;
use crate::outcome::{ApplyResult, Outcome, Rejection};
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::token::{Token, TokenSpec};
use crate::resources::user::User;
use crate::store::Manifest;

impl Lifecycle for TokenSpec {
    fn create(tx: &mut Transaction<'_>, new: &Manifest<Self>) -> ApplyResult {
        let spec = &new.spec;
        if let Some(site) = &spec.site {
            if spec.role != JoinRole::Host {
                return Err(Rejection::invalid("site", "only hosts belong to sites"));
            }
            tx.require_site(site)?;
        }
        if spec.role != JoinRole::Host && !(spec.host_labels.is_empty() && spec.projects.is_empty())
        {
            return Err(Rejection::invalid("role", "only hosts get labels and projects"));
        }
        tx.check_host_projects(spec.host, &spec.projects)?;
        if let Some(claim) = &spec.claim {
            tx.check_new_claim(spec, claim)?;
        }
        let purpose = match (spec.host, spec.replaces) {
            (Some(_), _) if spec.role != JoinRole::Host => {
                return Err(Rejection::invalid("role", "only hosts can rejoin"));
            }
            (Some(id), _) => {
                let host = tx.require_host(id).map_err(|rejection| rejection.on("host"))?;
                format!("{host} to rejoin")
            }
            (None, Some(id)) => {
                let member = tx.member(id).filter(|_| spec.role == JoinRole::Member);
                let missing = Rejection::not_found(format!("member {id} to replace"));
                format!(
                    "a replacement of member {}",
                    member.ok_or(missing.on("replaces"))?.meta.name
                )
            }
            (None, None) => format!("{} use(s)", spec.uses),
        };
        // Delete expired and used-up join tokens only when the maximum number of tokens is reached.
        // Until then, a node that presents such a token gets a precise error instead of "no such
        // token".
        if tx.resources.tokens.len() >= TOKENS_MAX {
            let now = tx.clock;
            tx.resources.tokens.remove_where(|it| it.is_expired(now) || it.uses_left() == 0);
        }
        let message = match &spec.claim {
            Some(claim) => format!("a machine was claimed as host {}", claim.name),
            None => format!("join token created for {purpose}"),
        };
        tx.create(new, message)
    }

    fn update(tx: &mut Transaction<'_>, old: &Token, new: &Manifest<Self>) -> ApplyResult {
        tx.relabel(old, new)
    }

    fn delete(tx: &mut Transaction<'_>, token: &Token) -> ApplyResult {
        tx.resources.tokens.remove(token.meta.id);
        let message = match &token.spec.claim {
            Some(claim) => format!("the claim for host {} is withdrawn", claim.name),
            None => "join token revoked".to_owned(),
        };
        tx.emit(EventKind::TokenRevoked, ResourceId::Token(token.meta.id), message);
        Ok(Outcome::Done)
    }
}

impl Transaction<'_> {
    fn check_new_claim(&self, spec: &TokenSpec, claim: &HostClaim) -> Result<(), Rejection> {
        if spec.role != JoinRole::Host || spec.uses != 1 {
            return Err(Rejection::invalid("machine", "a claim admits one host"));
        }
        for token in self.resources.tokens.iter().filter(|token| token.is_usable(self.clock)) {
            let is_rival = |it: &&HostClaim| it.machine == claim.machine || it.name == claim.name;
            if let Some(rival) = token.spec.claim.as_ref().filter(is_rival) {
                let (name, id) = (&rival.name, token.meta.id);
                return Err(match rival.machine == claim.machine {
                    true => {
                        conflict!("the machine is claimed already, as host {name} by token {id}")
                    }
                    false => conflict!("another machine is claimed as host {name}, by token {id}"),
                });
            }
        }
        self.check_claim(spec, claim)
    }

    /// Withdraws the claims that would replace `host`. Otherwise its next outage would lock it out, with the
    /// only current copy of its disks.
    pub(super) fn withdraw_replacements(&mut self, host: HostId) -> Result<(), Rejection> {
        let waits = |token: &&Token| {
            token.spec.host == Some(host) && token.spec.claim.is_some() && token.uses_left() > 0
        };
        for token in Vec::from_iter(self.resources.tokens.iter().filter(waits).cloned()) {
            TokenSpec::delete(self, &token)?;
        }
        Ok(())
    }

    /// Revokes the usable join and peer tokens that `issuer` has created and may have kept.
    pub(super) fn revoke_tokens_issued_by(&mut self, issuer: &User) -> Result<(), Rejection> {
        if self.is_from_0_2 {
            return Ok(());
        }
        let owner = Some(issuer.meta.name.clone());
        let issued = self.resources.tokens.iter().filter(|token| {
            token.meta.owner == owner && token.uses_left() > 0 && !token.is_expired(self.clock)
        });
        for token in Vec::from_iter(issued.cloned()) {
            TokenSpec::delete(self, &token)?;
        }
        let issued = self.resources.peer_tokens.iter().filter(|token| token.meta.owner == owner);
        for token in Vec::from_iter(issued.cloned()) {
            self.delete(&token);
        }
        Ok(())
    }
}
