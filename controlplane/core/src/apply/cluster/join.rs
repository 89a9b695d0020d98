//! Admission of hosts and members with join tokens, and re-enrolment of hosts.

use novacron_protocol::Digest;
use novacron_protocol::host::Connectivity;
use novacron_protocol::limits::MEMBERS_MAX;
use novacron_protocol::scheduling::cloud::Capability;
use novacron_protocol::wire::claim::{ClaimedMachine, HostClaim};
use novacron_protocol::wire::join_token::JoinRole;
use novacron_protocol::{HostId, MemberId, Millis, Timestamp};

use crate::apply::transaction::Transaction;
use crate::command::Redemption;
use crate::outcome::{ApplyResult, Outcome, Rejection, RejectionCode};
use crate::rejection::check_limit;
use crate::resources::ResourceId;
use crate::resources::event::EventKind;
use crate::resources::host::{Host, HostSpec};
use crate::resources::member::{Member, MemberRole, MemberSpec};
use crate::resources::token::{Token, TokenSpec};
use crate::state::State;
use crate::store::Manifest;

impl State {
    /// Checks that a host may re-enrol with a certificate that expired `overdue` ago.
    ///
    /// # Errors
    /// If the host is unknown or connected, or if the `grace` period is over.
    pub fn check_reenrolment(
        &self,
        id: HostId,
        overdue: Millis,
        grace: Millis,
    ) -> Result<(), Rejection> {
        let host = self.resources.hosts.require(id)?;
        if overdue >= grace {
            return Err(conflict!(
                "the certificate of {host} expired more than `certificates.grace_s` ago; rejoin \
                 with `novacron token create --role host --host {}`",
                host.meta.name
            ));
        }
        // A connected host has a valid certificate, so the request comes from a copy of an old key.
        if host.status.connectivity == Connectivity::Connected {
            return Err(conflict!("cannot re-enrol {host}: it is still connected"));
        }
        Ok(())
    }

    /// Checks the token with which a node asks to join the cluster. The check runs before the join
    /// is proposed to Raft, and again when the log entry is applied.
    ///
    /// # Errors
    /// If the token is unknown, expired, used up or for another role, or if the secret is wrong.
    pub fn check_redemption(&self, join: &Redemption, now: Timestamp) -> Result<(), Rejection> {
        let unknown =
            || Rejection::new(RejectionCode::TokenUnknown, "no such token, or its secret is wrong");
        let token = self.token(join.token).ok_or_else(unknown)?;
        if !token.spec.secret.matches(&join.secret) {
            return Err(unknown());
        }
        if token.spec.role != join.role {
            let message = "the join token is for the other node role (host or member)";
            return Err(Rejection::new(RejectionCode::TokenWrongRole, message));
        }
        if token.is_expired(now) {
            return Err(Rejection::new(RejectionCode::TokenExpired, "the token expired"));
        }
        match &token.spec.claim {
            _ if self.admitted_before(join).is_some() => Ok(()),
            _ if token.uses_left() == 0 => {
                Err(Rejection::new(RejectionCode::TokenUsedUp, "the token has no uses left"))
            }
            Some(claim) => self.check_claim(&token.spec, claim),
            None => Ok(()),
        }
    }

    /// Returns the claim that admits `machine` with the public key `key`, or has admitted it already.
    pub fn claim_for(
        &self,
        machine: ClaimedMachine,
        key: Digest,
        now: Timestamp,
    ) -> Option<&Token> {
        let claims = self.resources.tokens.iter().filter(|token| {
            token.spec.claim.as_ref().is_some_and(|claim| claim.machine == machine)
        });
        let is_admitted = || self.hosts().any(|host| host.status.key == Some(key));
        claims.filter(|it| !it.is_expired(now)).find(|it| it.uses_left() > 0 || is_admitted())
    }

    /// Checks what may change while a claim waits for its machine.
    pub(crate) fn check_claim(&self, spec: &TokenSpec, claim: &HostClaim) -> Result<(), Rejection> {
        let Some(id) = spec.host else {
            let message =
                format!("host {} exists, and only `--replace` takes its place", claim.name);
            return match self.host_by_name(&claim.name) {
                Some(_) => Err(Rejection::new(RejectionCode::NameTaken, message).on("name")),
                None => Ok(()),
            };
        };
        let host = self.resources.hosts.require(id)?;
        host.require_capability(Capability::Backup)?;
        match self.answering_peer(id) {
            _ if host.is_revoked() => Ok(()),
            _ if host.is_connected() => {
                Err(conflict!("cannot replace {host}: it is connected; power it off first"))
            }
            Some(peer) => {
                Err(conflict!("cannot replace {host}: {peer} still reaches it; power it off first"))
            }
            None => Ok(()),
        }
    }

    /// If a node with the same public key has already joined the cluster, returns its host or
    /// member id.
    fn admitted_before(&self, join: &Redemption) -> Option<Outcome> {
        match join.role {
            JoinRole::Host => {
                let expected = self.rejoining_host(join.token);
                let is_it = |host: &&Host| {
                    host.status.key == Some(join.key)
                        && expected.is_none_or(|expected| host.meta.id == expected)
                };
                self.hosts().find(is_it).map(|host| Outcome::Host(host.meta.id))
            }
            JoinRole::Member => {
                let known = self.members().find(|member| member.spec.key == join.key);
                known.map(|member| Outcome::Member(member.meta.id))
            }
        }
    }
}

impl Transaction<'_> {
    /// Admits a node that presents a join token. A repeated request with the same public key gets
    /// the same result, so the node can retry after a lost response.
    pub(crate) fn redeem(&mut self, join: &Redemption) -> ApplyResult {
        self.try_redeem(join).inspect_err(|rejection| {
            let message = format!("join of {} refused: {rejection}", join.name);
            self.emit(EventKind::AccessRefused, ResourceId::Token(join.token), message);
        })
    }

    pub(crate) fn record_reenrolment(&mut self, id: HostId) -> ApplyResult {
        let message =
            format!("{} re-enrolled and received a new certificate", self.require_host(id)?);
        self.emit(EventKind::HostReenrolled, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    fn try_redeem(&mut self, join: &Redemption) -> ApplyResult {
        self.check_redemption(join, self.clock)?;
        if let Some(outcome) = self.admitted_before(join) {
            self.update_joiner_addresses(&outcome, join)?;
            return Ok(outcome);
        }
        let outcome = self.admit_node(join)?;
        self.modify::<TokenSpec, _>(join.token, |_, status| status.used += 1);
        Ok(outcome)
    }

    /// Handles a repeated join request from a control-plane member, which may carry new network
    /// addresses. The addresses may change only until the member becomes a Raft voter.
    fn update_joiner_addresses(
        &mut self,
        outcome: &Outcome,
        join: &Redemption,
    ) -> Result<(), Rejection> {
        let (Outcome::Member(id), Some(addresses)) = (outcome, &join.member) else { return Ok(()) };
        let Some(member) = self.member(*id) else { return Ok(()) };
        match member.status.role {
            MemberRole::Joining | MemberRole::Learner => {
                self.modify::<MemberSpec, _>(*id, |spec, _| spec.addresses = addresses.clone());
            }
            _ if member.spec.addresses == *addresses => {}
            _ => {
                return Err(conflict!(
                    "member {id} is already a voter at {}",
                    member.spec.addresses.cluster
                ));
            }
        }
        Ok(())
    }

    fn admit_node(&mut self, join: &Redemption) -> ApplyResult {
        let outcome = match (join.role, self.rejoining_host(join.token)) {
            (JoinRole::Host, Some(host)) => {
                if self.token(join.token).is_some_and(|token| token.spec.claim.is_some()) {
                    self.replace_host(host)?;
                }
                self.rejoin_host(join, host)
            }
            (JoinRole::Host, None) => self.admit_host(join),
            (JoinRole::Member, _) => self.admit_member(join),
        }?;
        if let (Outcome::Host(host), Some(token)) = (&outcome, self.token(join.token)) {
            let TokenSpec { site, host_labels, projects, .. } = token.spec.clone();
            if site.is_some() || !host_labels.is_empty() || !projects.is_empty() {
                self.assign(*host, |spec| {
                    spec.site = site.or(spec.site.take());
                    spec.labels =
                        Some(host_labels).filter(|it| !it.is_empty()).or(spec.labels.take());
                    if !projects.is_empty() {
                        spec.projects = projects;
                    }
                });
            }
        }
        Ok(outcome)
    }

    fn admit_host(&mut self, join: &Redemption) -> ApplyResult {
        if self.host_by_name(&join.name).is_some() {
            let message = format!(
                "host {0} already exists; to rejoin it, use `novacron token create --role \
                 host --host {0}`",
                join.name
            );
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        let manifest = Manifest::new(join.host, join.name.clone(), HostSpec::default());
        self.resources.hosts.check_new(&manifest)?;
        let mut host = self.new_object(manifest);
        (host.status.key, host.status.connectivity_since) = (Some(join.key), self.clock);
        self.put(host);
        let message = format!("host {} joined", join.name);
        self.emit(EventKind::HostJoined, ResourceId::Host(join.host), message);
        Ok(Outcome::Host(join.host))
    }

    /// Records the new public key of a rejoining host and revokes its earlier certificates. The
    /// host keeps its VMs.
    fn rejoin_host(&mut self, join: &Redemption, id: HostId) -> ApplyResult {
        let host = self.require_host(id)?;
        let message = format!("{host} rejoined; its earlier certificates are revoked");
        let generation = host.status.generation;
        self.update_host(id, |status| {
            (status.key, status.lease.installation) = (Some(join.key), 0);
        });
        self.suspect_reinstall(id);
        self.fence_absent_peers(id);
        self.renew_enrolment(id);
        // Its keys depend on its enrolment, and an agent refuses a changed set with a known generation.
        if !self.is_from_0_2 && self.require_host(id)?.status.generation == generation {
            self.resend_desired([id]);
        }
        self.pki.absent.remove(&id);
        self.emit(EventKind::HostRejoined, ResourceId::Host(id), message);
        Ok(Outcome::Host(id))
    }

    fn admit_member(&mut self, join: &Redemption) -> ApplyResult {
        check_limit(self.resources.members.len(), MEMBERS_MAX, "members")?;
        let Some(addresses) = &join.member else {
            let message = "a joining member must provide its listen addresses";
            return Err(Rejection::new(RejectionCode::Invalid, message));
        };
        let replaces = self.token(join.token).and_then(|token| token.spec.replaces);
        let replaces = replaces.filter(|old| self.member(*old).is_some());
        // Control-plane members must have unique names and addresses. As an exception, a new member
        // may take those of the member that it replaces, for example after a disk failure.
        let same_place = |member: &Member| {
            let is_same =
                member.spec.addresses.cluster == addresses.cluster || member.meta.name == join.name;
            is_same && replaces != Some(member.meta.id)
        };
        if let Some(other) = self.members().find(|member| same_place(member)) {
            let message = format!(
                "member {} already has this name or address; to replace it, use `novacron \
                 member add --replace {}`",
                other.meta.id, other.meta.name
            );
            return Err(Rejection::new(RejectionCode::NameTaken, message).on("name"));
        }
        let id = MemberId(self.last_member.0 + 1);
        self.last_member = id;
        let spec = MemberSpec { addresses: addresses.clone(), key: join.key };
        let mut member = self.new_object(Manifest::new(id, join.name.clone(), spec));
        member.status.replaces = replaces;
        self.put(member);
        let message = format!("member {id} ({}) joined at {}", join.name, addresses.cluster);
        self.emit(EventKind::MemberJoined, ResourceId::Member(id), message);
        Ok(Outcome::Member(id))
    }
}
