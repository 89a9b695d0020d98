//! The authenticated user of a request, and the permission checks that handlers make.

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::{Actor, RequestKey};
use novacron_controlplane_core::resources::ResourceId;
use novacron_controlplane_core::resources::identity::access::{
    Credential, Permissions, Principal, added_host_powers,
};
use novacron_controlplane_core::resources::user::UserSpec;
use novacron_protocol::identity::access::{AccessKind, TokenScope, Verb};
use novacron_protocol::identity::audit::RequestOrigin;
use novacron_protocol::vm::VmSpec;
use novacron_protocol::{ClusterId, Name, UserId};

use crate::api::http::ApiError;

/// The authenticated user of a request.
#[derive(Debug, Clone)]
pub(crate) struct Caller {
    pub(crate) user: UserId,
    pub(crate) actor: Actor,
    /// Identifies retries of this request. Derived from the `Idempotency-Key` header.
    pub(crate) request: Option<RequestKey>,
    pub(crate) principal: Arc<Principal>,
    /// The requested project. It is authorized only on routes that act in a project.
    pub(crate) project: Name,
    pub(crate) origin: RequestOrigin,
    /// Whether the handler has written the request's audit record.
    pub(crate) audited: Arc<AtomicBool>,
    /// The peer to which the request was forwarded, for its audit record.
    pub(crate) forwarded_to: Arc<OnceLock<Name>>,
    /// What a request that makes no Raft command has asked for, for its audit record.
    pub(crate) summary: Arc<OnceLock<String>>,
    /// Set if only a role in a site has authorized the request.
    pub(crate) by_site: Option<SiteAdmission>,
}

/// What a role in a site lets a request do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SiteAdmission {
    /// List the objects of the caller's sites. The handler must check each one.
    List,
    /// Act on this object, which the request's path names.
    Object(ResourceId),
}

impl Caller {
    pub(crate) fn new(principal: Arc<Principal>, project: Name, origin: RequestOrigin) -> Self {
        let user = principal.user;
        let actor = Actor::User { id: user, name: principal.name.clone() };
        let (audited, forwarded_to, summary) = Default::default();
        Self {
            user,
            actor,
            request: None,
            principal,
            project,
            origin,
            audited,
            forwarded_to,
            summary,
            by_site: None,
        }
    }

    /// The peer cluster that forwarded the request, if any.
    pub(crate) fn peer(&self) -> Option<ClusterId> {
        match self.principal.credential {
            Credential::Peer(cluster) => Some(cluster),
            Credential::Login(_) | Credential::ApiToken(_) | Credential::Delegated(_) => None,
        }
    }

    /// Whether this member makes the request for a blueprint or Git source. They pace themselves, and
    /// must neither use up nor wait for the rate limits of people.
    pub(crate) fn is_delegated(&self) -> bool {
        matches!(self.principal.credential, Credential::Delegated(_))
    }

    /// Whether the caller has a permission in `project`, or cluster-wide if that is `None`.
    pub(crate) fn may(
        &self,
        state: &State,
        verb: Verb,
        kind: AccessKind,
        project: Option<&Name>,
    ) -> bool {
        state.allows(&self.principal, verb, kind, project)
    }

    /// Whether the caller has a permission in the site of `object`.
    pub(crate) fn may_in_site_of(
        &self,
        state: &State,
        verb: Verb,
        kind: AccessKind,
        object: ResourceId,
    ) -> bool {
        state.site_permissions(&self.principal, object).contains(verb, kind)
    }

    /// The object for which a role in its site has authorized the request.
    pub(crate) fn site_target(&self) -> Option<ResourceId> {
        match self.by_site? {
            SiteAdmission::Object(id) => Some(id),
            SiteAdmission::List => None,
        }
    }

    /// Whether the caller has a permission in the site that [`Self::site_target`] is in now.
    pub(crate) fn may_at_target(&self, state: &State, verb: Verb, kind: AccessKind) -> bool {
        self.site_target().is_some_and(|id| self.may_in_site_of(state, verb, kind, id))
    }

    /// Fails with 403 unless [`Self::may`] is true.
    pub(crate) fn require(
        &self,
        state: &State,
        verb: Verb,
        kind: AccessKind,
        project: Option<&Name>,
    ) -> Result<(), ApiError> {
        if self.may(state, verb, kind, project) {
            return Ok(());
        }
        Err(self
            .lacks(verb, kind, project)
            .hint("list your permissions with `novacron auth can-i`"))
    }

    /// Fails with 403 unless the caller holds all of `granted` in `project`.
    pub(crate) fn require_grantable(
        &self,
        state: &State,
        granted: Permissions,
        project: Option<&Name>,
    ) -> Result<(), ApiError> {
        let missing = granted.first_missing_in(state.permissions(&self.principal, project));
        let Some((verb, kind)) = missing else { return Ok(()) };
        let hint = "you can grant or revoke only permissions that you have";
        Err(self.lacks(verb, kind, project).hint(hint))
    }

    /// Fails with 403 unless the caller holds every permission that `user` has with `spec`. The
    /// error does not name the permission, whose project may be hidden from the caller.
    pub(crate) fn require_user_rights(
        &self,
        state: &State,
        user: UserId,
        spec: &UserSpec,
    ) -> Result<(), ApiError> {
        if state.holds_rights_of(&self.principal, user, spec) {
            return Ok(());
        }
        let detail = format!("{} cannot manage a user who has more permissions", self.actor);
        Err(ApiError::new(ProblemCode::Forbidden, detail))
    }

    /// Fails with 403 unless the caller has each host power that `new` adds to `old`, and may run the
    /// command of a new health check in the guest.
    pub(crate) fn require_spec_powers(
        &self,
        state: &State,
        old: Option<&VmSpec>,
        new: &VmSpec,
    ) -> Result<(), ApiError> {
        let [before, after] = [old, Some(new)].map(|spec| Some(&spec?.health.as_ref()?.command));
        if after.is_some_and(|command| !command.is_empty()) && after != before {
            self.require(state, Verb::Connect, AccessKind::Vms, Some(&self.project))
                .map_err(|error| error.hint("a health check runs in the guest"))?;
        }
        let hint = "a named bridge, libvirt network or VLAN, spoofing, and a chosen MAC address on \
                    a physical network need host-bridges; CPU passthrough \
                    and dedicated resources need host-devices";
        added_host_powers(old, new)
            .chain(state.adds_external_mac(old, new).then_some(AccessKind::HostBridges))
            .try_for_each(|kind| self.require(state, Verb::Write, kind, Some(&self.project)))
            .map_err(|error| error.hint(hint))
    }

    fn lacks(&self, verb: Verb, kind: AccessKind, project: Option<&Name>) -> ApiError {
        let is_scoped = self.principal.scope != TokenScope::default() && self.peer().is_none();
        let token = if is_scoped { "this API token of " } else { "" };
        let scope = project.map_or("cluster-wide".to_owned(), |it| format!("in project {it}"));
        let detail = format!("{token}{} lacks the permission `{verb} {kind}` {scope}", self.actor);
        ApiError::new(ProblemCode::Forbidden, detail)
    }
}
