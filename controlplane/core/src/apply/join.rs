//! Admission of hosts and members with join tokens.

use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::{HOSTS_MAX, MEMBERS_MAX};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{Generation, HostId, MemberId, Timestamp};

use super::{ApplyContext, CERTIFICATE_TTL_MAX, check_limit};
use crate::command::Redemption;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::resources::event::{EventKind, EventObject};
use crate::resources::host::{Host, ResourceUsage};
use crate::resources::member::{Member, MemberRole};
use crate::state::State;

impl State {
    /// Admits the bearer of a join token. Idempotent per public key, so a joiner can retry after a
    /// lost response.
    pub(super) fn redeem(&mut self, context: &mut ApplyContext, join: &Redemption) -> ApplyResult {
        let admitted = self.check_redemption(join, self.clock).and_then(|()| {
            match self.admitted_before(join) {
                Some(outcome) => {
                    self.update_joiner_addresses(&outcome, join).map(|()| (outcome, false))
                }
                None => self.admit(context, join).map(|outcome| (outcome, true)),
            }
        });
        match admitted {
            Ok((outcome, fresh)) => {
                if fresh && let Some(token) = self.tokens.get_mut(&join.token) {
                    token.uses_left -= 1;
                }
                Ok(outcome)
            }
            Err(rejection) => {
                let message = format!("join of {} refused: {rejection}", join.name);
                self.emit(
                    context,
                    EventKind::AccessRefused,
                    EventObject::Token(join.token),
                    message,
                );
                Err(rejection)
            }
        }
    }

    /// Validates a join token at time `now`. Called before proposing and again in `apply`.
    ///
    /// # Errors
    /// If the token is unknown, expired, used up or for another role, or if the secret is wrong.
    pub fn check_redemption(&self, join: &Redemption, now: Timestamp) -> Result<(), Rejection> {
        let unknown =
            || Rejection::new(RejectionCode::TokenUnknown, "no such token, or its secret is wrong");
        let token = self.tokens.get(&join.token).ok_or_else(unknown)?;
        if !token.secret.matches(&join.secret) {
            return Err(unknown());
        }
        if token.role != join.role {
            return Err(Rejection::new(
                RejectionCode::TokenWrongRole,
                "the token is for another role",
            ));
        }
        if token.is_expired(now) {
            return Err(Rejection::new(RejectionCode::TokenExpired, "the token expired"));
        }
        if token.uses_left == 0 && self.admitted_before(join).is_none() {
            return Err(Rejection::new(RejectionCode::TokenUsedUp, "the token has no uses left"));
        }
        Ok(())
    }

    fn admitted_before(&self, join: &Redemption) -> Option<Outcome> {
        match join.role {
            JoinRole::Host => {
                let expected = self.rejoining_host(join.token);
                let is_it = |host: &&Host| {
                    host.key == join.key && expected.is_none_or(|expected| host.id == expected)
                };
                self.hosts.values().find(is_it).map(|host| Outcome::Host(host.id))
            }
            JoinRole::Member => {
                let known = self.members.values().find(|member| member.key == join.key);
                known.map(|member| Outcome::Member(member.id))
            }
        }
    }

    /// Updates the addresses of a member that repeats its join before it becomes a voter.
    fn update_joiner_addresses(
        &mut self,
        outcome: &Outcome,
        join: &Redemption,
    ) -> Result<(), Rejection> {
        let (Outcome::Member(id), Some(addresses)) = (outcome, join.member) else { return Ok(()) };
        let Some(member) = self.members.get_mut(id) else { return Ok(()) };
        match member.role {
            MemberRole::Joining | MemberRole::Learner => member.addresses = addresses,
            _ if member.addresses == addresses => {}
            _ => {
                let message =
                    format!("member {id} is already a voter at {}", member.addresses.cluster);
                return Err(Rejection::conflict(message));
            }
        }
        Ok(())
    }

    fn admit(&mut self, context: &mut ApplyContext, join: &Redemption) -> ApplyResult {
        match join.role {
            JoinRole::Host => match self.rejoining_host(join.token) {
                Some(host) => self.rejoin_host(context, join, host),
                None => self.admit_host(context, join),
            },
            JoinRole::Member => self.admit_member(context, join),
        }
    }

    fn admit_host(&mut self, context: &mut ApplyContext, join: &Redemption) -> ApplyResult {
        check_limit(self.hosts.len(), HOSTS_MAX, "hosts")?;
        if self.index.hosts_by_name.contains_key(&join.name) {
            let message = format!(
                "host {0} already exists; to rejoin it, use `novacron token create --role \
                 host --host {0}`",
                join.name
            );
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        if self.hosts.contains_key(&join.host) {
            return Err(Rejection::conflict("this host id is in use"));
        }
        self.hosts.insert(
            join.host,
            Host {
                id: join.host,
                name: join.name.clone(),
                inventory: None,
                connectivity: Connectivity::Joining,
                connectivity_since: self.clock,
                cordon: None,
                generation: Generation(0),
                accepted: Generation(0),
                fence: Generation(0),
                given_up: false,
                leftovers: Vec::new(),
                key: join.key,
                joined_at: self.clock,
                changed: self.applied,
                allocated: ResourceUsage::default(),
                needs_resync: false,
                drain: None,
                deleted: Vec::new(),
            },
        );
        self.index.hosts_by_name.insert(join.name.clone(), join.host);
        let message = format!("host {} joined", join.name);
        self.emit(context, EventKind::HostJoined, EventObject::Host(join.host), message);
        Ok(Outcome::Host(join.host))
    }

    /// Gives a known host a new key. Its VMs stay assigned to it.
    fn rejoin_host(
        &mut self,
        context: &mut ApplyContext,
        join: &Redemption,
        id: HostId,
    ) -> ApplyResult {
        let (clock, applied) = (self.clock, self.applied);
        let host = self.host_mut(id)?;
        host.key = join.key;
        host.changed = applied;
        let message = format!("host {} rejoined; its earlier certificates are revoked", host.name);
        let returned = self.rejoined.iter().filter(|(_, at)| clock - **at < CERTIFICATE_TTL_MAX);
        self.rejoined = returned.map(|(host, at)| (*host, *at)).collect();
        self.rejoined.insert(id, clock);
        self.emit(context, EventKind::HostRejoined, EventObject::Host(id), message);
        Ok(Outcome::Host(id))
    }

    fn admit_member(&mut self, context: &mut ApplyContext, join: &Redemption) -> ApplyResult {
        check_limit(self.members.len(), MEMBERS_MAX, "members")?;
        let Some(addresses) = join.member else {
            return Err(Rejection::new(
                RejectionCode::Invalid,
                "a joining member must provide its listen addresses",
            ));
        };
        let replaces = self.tokens.get(&join.token).and_then(|token| token.replaces);
        let replaces = replaces.filter(|old| self.members.contains_key(old));
        // A replacement may reuse the name and address of the member that it replaces, for example
        // after a disk failure.
        let same_place = |member: &Member| {
            let is_same = member.addresses.cluster == addresses.cluster || member.name == join.name;
            is_same && replaces != Some(member.id)
        };
        if let Some(other) = self.members.values().find(|member| same_place(member)) {
            let message = format!(
                "member {} already has this name or address; to replace it, use `novacron \
                 member add --replace {}`",
                other.id, other.name
            );
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        let id = MemberId(self.last_member.0 + 1);
        self.last_member = id;
        self.members.insert(
            id,
            Member {
                id,
                name: join.name.clone(),
                addresses,
                role: MemberRole::Joining,
                key: join.key,
                joined_at: self.clock,
                replaces,
                unreachable_since: None,
            },
        );
        let message = format!("member {id} ({}) joined at {}", join.name, addresses.cluster);
        self.emit(context, EventKind::MemberJoined, EventObject::Member(id), message);
        Ok(Outcome::Member(id))
    }
}
