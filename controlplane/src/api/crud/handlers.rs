//! Generic list, get, create, update and delete handlers, with helpers that hand-written handlers
//! reuse.

use std::fmt::Display;
use std::str::FromStr;

use axum::http::StatusCode;
use novacron_api::resource::{ReferringObject, ResourceManifest, UpdatePlan, UsedBy};
use novacron_api::{Page, ProblemCode};
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::ResourceKind;
use novacron_controlplane_core::state::references::{OnDelete, ResourceSummary};
use novacron_controlplane_core::store::{Object, default_project};
use novacron_controlplane_core::{Command, Outcome, State};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::limits::PAGE_LIMIT_MAX;
use novacron_protocol::{Labels, Name};
use serde_json::json;

use super::kind::{ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::extract::bad_param;
use crate::api::http::page::PageRequest;
use crate::api::http::problem::unexpected_outcome;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json, QueryParams};
use crate::api::request::RequestContext;
use crate::api::{diff, find};
use crate::cluster::StateView;

/// The filters and paging parameters that every list accepts.
pub(crate) struct ListQuery<Id> {
    pub(crate) labels: Labels,
    pub(crate) name_prefix: String,
    /// Whether to list every project that the caller may read, instead of the request's project.
    pub(crate) all_projects: bool,
    pub(crate) page: PageRequest<Id>,
}

impl<Id: Copy + FromStr + Display> ListQuery<Id> {
    /// Consumes the label, name prefix and paging query parameters. `list` describes the resource
    /// kind and any extra filters, so that a page token is valid only for the same query.
    pub(crate) fn take(params: &mut QueryParams, list: &str) -> Result<Self, ApiError> {
        let labels = Labels::from_pairs(params.all("label").iter().map(String::as_str));
        let labels = labels.map_err(|error| bad_param("label", error))?;
        let name_prefix = params.text("name_prefix")?.unwrap_or_default();
        let all_projects = params.flag("all_projects")?;
        let page =
            PageRequest::take(params, format!("{list} {labels} {name_prefix:?} {all_projects}"))?;
        Ok(Self { labels, name_prefix, all_projects, page })
    }

    pub(crate) fn matches(&self, name: &Name, labels: &Labels) -> bool {
        name.as_str().starts_with(&self.name_prefix)
            && self.labels.first_missing_in(labels).is_none()
    }

    /// Responds with one page of the `objects` that match the filters and that the caller may
    /// read. `objects` must start after the last item of the previous page.
    pub(crate) fn respond<'a, S: ApiKind<Id = Id>>(
        &self,
        ctx: &RequestContext,
        read: &StateView,
        objects: impl Iterator<Item = &'a Object<S>>,
    ) -> ApiResponse {
        ApiResponse::ok(&self.page_of(ctx, read, objects)).read_from(read)
    }

    /// Builds the page of those `objects` that match the query and that the caller may read.
    pub(crate) fn page_of<'a, S: ApiKind<Id = Id>>(
        &self,
        ctx: &RequestContext,
        read: &StateView,
        objects: impl Iterator<Item = &'a Object<S>>,
    ) -> Page<S::View> {
        let objects = objects.filter(|it| self.matches(&it.meta.name, &it.meta.labels));
        let objects = objects.filter(|it| {
            let (caller, state, id) = (&ctx.caller, &read.state, S::resource_id(it.meta.id));
            let is_in_site = || caller.may_in_site_of(state, Verb::Read, S::ACCESS, id);
            if !S::IN_PROJECT {
                return caller.by_site.is_none() || is_in_site();
            }
            (self.all_projects || it.meta.project == *ctx.project())
                && (caller.may(state, Verb::Read, S::ACCESS, S::project(it)) || is_in_site())
        });
        let view = |object: &Object<S>| S::view(&ctx.api, &read.state, object);
        self.page.collect(objects, |it| it.meta.id, view)
    }
}

pub(super) async fn list<S: ApiKind>(mut ctx: RequestContext) -> ApiResult {
    let query = ListQuery::take(&mut ctx.params, S::PLURAL)?;
    let read = ctx.read().await?;
    Ok(query.respond(&ctx, &read, read.state.store::<S>().after(query.page.after)))
}

pub(super) async fn get<S: ApiKind>(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    Ok(respond_with_target::<S>(&ctx, &read.state)?.read_from(&read))
}

pub(super) async fn used_by<S: ApiKind>(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let (state, object) = (&read.state, ctx.find::<S>(&read.state)?);
    let users = state.users_of(object).into_iter().map(
        |(reference, ResourceSummary { project, name, .. })| {
            let (kind, blocks_deletion) =
                (reference.from.to_string(), reference.on_delete == OnDelete::Refuse);
            (reference.from.access(), ReferringObject { kind, project, name, blocks_deletion })
        },
    );
    // Volumes are not stored resources, so the table of references lacks them.
    let pool = state.pool(&object.meta.name).filter(|_| S::KIND == ResourceKind::Pool);
    let volumes = pool.into_iter().flat_map(|pool| state.pool_volumes(pool)).map(|volume| {
        let (project, name) =
            (Some(volume.project.clone().unwrap_or_else(default_project)), volume.name.clone());
        (
            AccessKind::Volumes,
            ReferringObject { kind: "volume".to_owned(), project, name, blocks_deletion: true },
        )
    });
    let users = Vec::from_iter(users.chain(volumes));
    let visible = users
        .iter()
        .filter(|(kind, user)| ctx.caller.may(state, Verb::Read, *kind, user.project.as_ref()));
    let items = Vec::from_iter(visible.map(|(_, user)| user.clone()).take(PAGE_LIMIT_MAX as usize));
    Ok(ApiResponse::ok(&UsedBy { omitted: (users.len() - items.len()) as u64, items })
        .read_from(&read))
}

pub(super) async fn create<S: Creatable>(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<S::Input>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let NewObject { id, spec, token } = S::create(ctx.new_id(), body.spec)?;
    S::authorize(&ctx, None, &spec)?;
    S::authorize_labels(&ctx, &body.name, None, &body.labels)?;
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, token, dry_run).await
}

/// Creates an object in the request's project, and responds with it and its credential `token`.
pub(crate) async fn submit_new<S: ApiKind>(
    ctx: &RequestContext,
    manifest: Manifest<S>,
    token: Option<String>,
    dry_run: bool,
) -> ApiResult {
    let project = if S::IN_PROJECT { ctx.project().clone() } else { default_project() };
    let (id, command) = (manifest.id, Command::create(Manifest { project, ..manifest }));
    let change = ctx.submit(command, dry_run).await.map_err(|e| e.with_spec_at("/spec"))?;
    // Use the resource id from the command's outcome: for a retried request, it is the id that the
    // first attempt generated.
    let Outcome::Stored(stored) = change.outcome else {
        return Err(unexpected_outcome(&change.outcome));
    };
    if token.is_some() && stored != S::resource_id(id) {
        return Err(secret_already_returned(S::NOUN));
    }
    let object = find::object::<S>(&change.state, ctx.project(), &stored.to_string())?;
    let mut view = json!(S::view(&ctx.api, &change.state, object));
    if dry_run {
        return Ok(ApiResponse::ok(&view));
    }
    if let Some(token) = token {
        view["token"] = token.into();
    }
    let response = ApiResponse::json(StatusCode::CREATED, &view);
    Ok(response.etag(object.meta.generation).after(&change.state))
}

pub(crate) async fn update<S: Updatable>(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<S::Input>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let current = ctx.find::<S>(&read.state)?;
    check_unchanged("/name", &current.meta.name, &body.name)?;
    let mut manifest = Manifest::from(current);
    if !S::READ_ONLY_LABELS {
        manifest.labels = body.labels;
    } else if body.labels.first_missing_in(&manifest.labels).is_some() {
        return Err(ApiError::invalid("/labels", format!("are read-only for {}", S::PLURAL)));
    }
    manifest.spec.update(body.spec)?;
    S::authorize(&ctx, Some(&current.spec), &manifest.spec)?;
    if manifest.labels != current.meta.labels {
        S::authorize_labels(&ctx, &body.name, Some(&current.meta.labels), &manifest.labels)?;
    }
    let mut changes = diff::between("labels", &current.meta.labels, &manifest.labels);
    changes.extend(diff::between("", &current.spec.to_input(), &manifest.spec.to_input()));
    let command = Command::update(manifest, ctx.expected);
    let change = ctx.submit(command, dry_run).await.map_err(|e| e.with_spec_at("/spec"))?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<S>(&ctx, &change.state),
    }
}

pub(crate) async fn delete<S: ApiKind>(ctx: RequestContext) -> ApiResult {
    let change = ctx.change_target::<S>(|id| Command::delete::<S>(id, ctx.expected)).await?;
    Ok(ApiResponse::empty().after(&change.state))
}

/// Responds with the JSON representation and ETag of the resource named in the request's path.
pub(crate) fn respond_with_target<S: ApiKind>(ctx: &RequestContext, state: &State) -> ApiResult {
    let object = ctx.find::<S>(state)?;
    Ok(ApiResponse::ok(&S::view(&ctx.api, state, object)).etag(object.meta.generation).after(state))
}

/// Rejects a change to the immutable field at `pointer`.
pub(crate) fn check_unchanged<T: PartialEq>(
    pointer: &str,
    old: &T,
    new: &T,
) -> Result<(), ApiError> {
    if old == new { Ok(()) } else { Err(ApiError::invalid(pointer, "cannot be changed")) }
}

/// Builds the error for a retried request that creates a credential. The secret was returned to the
/// first attempt and is not stored, so it cannot be returned again.
pub(crate) fn secret_already_returned(kind: &str) -> ApiError {
    let detail = format!("the {kind} was created by an earlier request with this Idempotency-Key");
    ApiError::new(ProblemCode::Conflict, detail).hint(
        "the secret is returned only once; if the response was lost, delete the object and \
         create it again",
    )
}
