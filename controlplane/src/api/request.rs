//! The per-request context through which handlers read and change the state.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{FromRequestParts, RawPathParams};
use axum::http::Method;
use axum::http::request::Parts;
use axum::response::Response;
use novacron_api::{IDEMPOTENCY_KEY_HEADER, ProblemCode};
use novacron_controlplane_core::audit::AuditEntry;
use novacron_controlplane_core::command::RequestKey;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::resources::{Kind, ResourceId};
use novacron_controlplane_core::scheduler::proposal;
use novacron_controlplane_core::store::Object;
use novacron_controlplane_core::{Command, Envelope, Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::audit::AuditResult;
use novacron_protocol::identity::project::{ProjectSpec, unless_default};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use novacron_protocol::{ClusterId, HostId, LogIndex, Name, OperationId};
use uuid::Uuid;

use super::auth::caller::Caller;
use super::context::SharedApi;
use super::find;
use super::forward::{self, OutgoingRequest};
use super::http::ShutdownSignal;
use super::http::extract::{QueryParams, if_match};
use super::http::problem::ApiError;
use crate::cluster::{ClusterError, Consistency, StateView};
use crate::random;

/// Context of an authorized API request. A handler uses it to read and change the cluster state.
///
/// A handler must first take all the query parameters that it supports from `params`. Reading or
/// changing the state fails if any parameter is left over.
#[derive(Debug)]
pub(crate) struct RequestContext {
    pub(crate) api: SharedApi,
    pub(crate) caller: Caller,
    pub(crate) params: QueryParams,
    /// The first path parameter, an id or a name. Empty if the route has none.
    pub(crate) target: String,
    /// The resource version (ETag) that the request's `If-Match` header requires, if any.
    pub(crate) expected: Option<LogIndex>,
    /// The verb that the request's HTTP method implies.
    verb: Verb,
}

/// Result of an applied command.
#[derive(Debug)]
pub(crate) struct AppliedChange {
    pub(crate) outcome: Outcome,
    /// The cluster state after the command was applied.
    pub(crate) state: Arc<State>,
}

impl FromRequestParts<SharedApi> for RequestContext {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, api: &SharedApi) -> Result<Self, ApiError> {
        let path = RawPathParams::from_request_parts(parts, api).await;
        let path = path.map_err(|_| ApiError::invalid_path())?;
        let Some((caller, params)) = parts.extensions.remove::<(Caller, QueryParams)>() else {
            return Err(ApiError::internal("a public route's handler needs an authenticated user"));
        };
        let target = match caller.site_target() {
            // A concurrent rename must not substitute an object of another site.
            Some(id) => id.to_string(),
            None => path.iter().next().map_or("", |(_, value)| value).to_owned(),
        };
        let expected = if parts.method == Method::GET { None } else { if_match(&parts.headers)? };
        let verb = match parts.method {
            Method::GET | Method::HEAD => Verb::Read,
            Method::DELETE => Verb::Delete,
            _ => Verb::Write,
        };
        Ok(Self { api: Arc::clone(api), caller, params, target, expected, verb })
    }
}

impl RequestContext {
    /// The project in which the request acts.
    pub(crate) fn project(&self) -> &Name {
        &self.caller.project
    }

    /// Finds the object that the request's path names. An object of another project counts as
    /// missing.
    ///
    /// Some objects of project kinds belong to the cluster, such as the operation of a drain. They
    /// need a cluster-wide permission, which the middleware has not checked.
    pub(crate) fn find<'a, S: Kind>(&self, state: &'a State) -> Result<&'a Object<S>, ApiError> {
        let kind = S::KIND.access();
        let is_admitted =
            |object: &Object<S>| self.caller.site_target() == Some(S::resource_id(object.meta.id));
        let is_visible = |object: &Object<S>| match S::project(object) {
            Some(project) => project == self.project(),
            None => is_admitted(object) || self.caller.may(state, Verb::Read, kind, None),
        };
        let object = find::visible::<S>(state, self.project().as_str(), &self.target, is_visible)?;
        if S::IN_PROJECT && S::project(object).is_none() && !is_admitted(object) {
            self.caller.require(state, self.verb, kind, None)?;
        }
        Ok(object)
    }

    /// Returns the projects whose VMs the caller may read: among all, or only the request's.
    pub(crate) fn vm_projects<'a>(&self, state: &'a State, all: bool) -> BTreeSet<&'a Name> {
        let names = state.store::<ProjectSpec>().iter().map(|project| &project.meta.name);
        names
            .filter(|name| all || *name == self.project())
            .filter(|name| self.caller.may(state, Verb::Read, AccessKind::Vms, Some(*name)))
            .collect()
    }

    /// Returns a check of whether the caller may read a VM, by a role in its project or its site.
    /// Unless `all` is set, only the VMs of the request's project pass.
    pub(crate) fn vm_filter<'a>(
        &'a self,
        state: &'a State,
        all: bool,
    ) -> impl Fn(&Vm) -> bool + 'a {
        let projects = self.vm_projects(state, all);
        let has_sites = !state.permissions_by_site(&self.caller.principal).is_empty();
        move |vm: &Vm| {
            let id = ResourceId::Vm(vm.meta.id);
            projects.contains(&vm.meta.project)
                || (has_sites
                    && (all || vm.meta.project == *self.project())
                    && self.caller.may_in_site_of(state, Verb::Read, AccessKind::Vms, id))
        }
    }

    /// Whether the caller may see the capacity and load of hosts.
    pub(crate) fn sees_hosts(&self, state: &State) -> bool {
        self.caller.may(state, Verb::Read, AccessKind::Hosts, None)
    }

    /// Resolves the host by which a list of VMs is filtered. For a caller who may not list all hosts,
    /// an unknown host matches no VM, because an error would tell which names exist.
    pub(crate) fn host_filter(
        &self,
        state: &State,
        text: Option<&str>,
    ) -> Result<Option<HostId>, ApiError> {
        match find::host_id(state, text) {
            Err(_) if !self.sees_hosts(state) => Ok(Some(HostId::from_uuid(Uuid::nil()))),
            found => found,
        }
    }

    /// Reads the cluster state at the consistency level that the `consistency` query parameter
    /// requests.
    pub(crate) async fn read(&mut self) -> Result<StateView, ApiError> {
        let consistency = self.params.consistency()?;
        self.params.finish()?;
        self.api.cluster.read(consistency).await.map_err(|error| self.explain_leader(error))
    }

    /// Performs a linearizable read of the cluster state. Handlers use this before they propose a
    /// change.
    pub(crate) async fn read_latest(&self) -> Result<StateView, ApiError> {
        self.params.finish()?;
        Ok(self.api.cluster.read(Consistency::Linearizable).await?)
    }

    /// Generates the id of a new object.
    pub(crate) fn new_id(&self) -> Uuid {
        random::uuid(self.api.clock.timestamp())
    }

    /// Takes the parameter `purge` of a deletion, which needs the permission to purge the trash.
    pub(crate) fn purge_flag(&mut self) -> Result<bool, ApiError> {
        let purge = self.params.flag("purge")?;
        if purge {
            let state = self.api.cluster.state();
            self.caller.require(&state, Verb::Delete, AccessKind::Trash, Some(self.project()))?;
        }
        Ok(purge)
    }

    pub(crate) fn new_operation(&self) -> OperationId {
        OperationId::from_uuid(self.new_id())
    }

    /// Proposes a command on behalf of the caller and waits until this member has applied it.
    pub(crate) async fn change(
        &self,
        command: impl Into<Command>,
    ) -> Result<AppliedChange, ApiError> {
        self.change_with_key(command.into(), self.caller.request).await
    }

    /// Like [`Self::change`], with the idempotency key `request`. Without a key, a retried request
    /// applies the command again.
    pub(crate) async fn change_with_key(
        &self,
        command: Command,
        request: Option<RequestKey>,
    ) -> Result<AppliedChange, ApiError> {
        self.params.finish()?;
        let origin = Some(self.caller.origin.clone());
        let envelope = Envelope { request, origin, ..self.envelope(command) };
        let written = self.api.cluster.propose(envelope).await?;
        self.caller.audited.store(true, Ordering::Relaxed);
        let outcome = written.applied?;
        let state = self.api.cluster.state_after(written.index).await;
        let hint = "the change was committed; read the result from another member";
        Ok(AppliedChange { outcome, state: state.map_err(|e| ApiError::from(e).hint(hint))? })
    }

    /// Proposes a command like [`Self::change`]. If `dry_run` is set, applies the command only to a
    /// temporary copy of the cluster state.
    pub(crate) async fn submit(
        &self,
        command: impl Into<Command>,
        dry_run: bool,
    ) -> Result<AppliedChange, ApiError> {
        if !dry_run {
            return self.change(command).await;
        }
        let mut state = Arc::unwrap_or_clone(self.read_latest().await?.state);
        let envelope = proposal::with_hosts(&state, self.envelope(command.into()));
        let outcome = state.apply(state.applied().next(), &envelope)?;
        Ok(AppliedChange { outcome, state: Arc::new(state) })
    }

    /// Proposes a command for the resource named in the request's path. A name is first resolved to
    /// an id; an id is used directly, unless this member cannot confirm the resource's project.
    pub(crate) async fn change_target<S: Kind>(
        &self,
        command: impl FnOnce(S::Id) -> Command,
    ) -> Result<AppliedChange, ApiError> {
        // Resources never move between projects, so a stale state is enough to check an id.
        let is_own = |id: &S::Id| {
            !S::IN_PROJECT
                || self.api.cluster.state().project_of(S::resource_id(*id)) == Some(self.project())
        };
        let id = self.target.parse::<S::Id>().ok().filter(is_own);
        if let Some(id) = id {
            return self.change(command(id)).await;
        }
        let state = self.read_latest().await?.state;
        // Check for a retried request before resolving the name, because the first attempt may have
        // deleted the resource.
        if let Some(outcome) = self.previous_outcome(&state)? {
            return Ok(AppliedChange { outcome, state });
        }
        let id = self.find::<S>(&state)?.meta.id;
        self.change(command(id)).await
    }

    /// Commits an audit record about `object`. Call this before revealing its secret data.
    pub(crate) async fn audit_reveal<S: Kind>(
        &self,
        object: &Object<S>,
        detail: &str,
    ) -> Result<(), ApiError> {
        let entry = AuditEntry {
            at: self.api.clock.timestamp(),
            actor: self.caller.actor.clone(),
            origin: self.caller.origin.clone(),
            project: Some(object.meta.project.clone()),
            object: Some(S::resource_id(object.meta.id)),
            result: AuditResult::Success,
            detail: detail.to_owned(),
        };
        self.api.auditor.commit(entry).await?;
        self.caller.audited.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Returns the outcome or rejection of an earlier request with the same idempotency key.
    pub(crate) fn previous_outcome(&self, state: &State) -> Result<Option<Outcome>, ApiError> {
        Ok(self.caller.request.and_then(|key| state.cached_response(&key)).transpose()?)
    }

    /// Makes an RPC to a host's agent in the `command` traffic class.
    pub(crate) async fn call_host(
        &self,
        host: HostId,
        request: &CallRequest,
    ) -> Result<CallResponse, ApiError> {
        Ok(self.api.peers.call(Peer::Host(host), TrafficClass::Command, request).await?.0)
    }

    /// Fails with 403 if a peer forwarded the request. A route that makes this cluster call its own
    /// peers needs this check, because trust is not transitive.
    pub(crate) fn refuse_peers(&self) -> Result<(), ApiError> {
        if self.caller.peer().is_none() {
            return Ok(());
        }
        let detail = "a peer cannot make a request that involves this cluster's peers";
        Err(ApiError::new(ProblemCode::Forbidden, detail)
            .hint("log in to this cluster, and send the request there"))
    }

    /// Runs a request in the cluster `peer`, as the caller and in the caller's project. `uri` is a
    /// path and query. The peer's problem document becomes the error.
    pub(crate) async fn forward(
        &self,
        peer: ClusterId,
        method: Method,
        uri: &str,
        json: Option<Vec<u8>>,
        idempotency_key: Option<&str>,
    ) -> Result<Response, ApiError> {
        self.refuse_peers()?;
        let media_type = json.as_ref().map(|_| ("content-type", "application/json"));
        let key = idempotency_key.map(|key| (IDEMPOTENCY_KEY_HEADER, key));
        let headers = media_type.into_iter().chain(key);
        let request = OutgoingRequest {
            method,
            uri: uri.to_owned(),
            headers: headers.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
            body: json.unwrap_or_default().into(),
            class: TrafficClass::Command,
            stopping: ShutdownSignal::default(),
        };
        Box::pin(forward::send(&self.api, &self.caller, peer, request)).await
    }

    fn envelope(&self, command: Command) -> Envelope {
        let envelope =
            Envelope::from_actor(self.api.clock.timestamp(), self.caller.actor.clone(), command);
        Envelope { project: unless_default(self.project()), ..envelope }
    }

    /// Converts a cluster error, adding the leader's address to `NotLeader`.
    fn explain_leader(&self, error: ClusterError) -> ApiError {
        let ClusterError::NotLeader { leader } = error else { return error.into() };
        let state = self.api.cluster.state();
        let hint = match leader.and_then(|id| state.member(id)) {
            Some(leader) => {
                format!(
                    "send the request to member {} at {}",
                    leader.meta.name, leader.spec.addresses.api
                )
            }
            None => "no leader is known; try again".to_owned(),
        };
        ApiError::new(ProblemCode::NotLeader, "this member is not the leader").hint(hint)
    }
}
