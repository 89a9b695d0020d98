//! Handlers for `/import-sources`.

pub(super) mod batch;

use std::time::Duration;

use novacron_api::ProblemCode;
use novacron_api::import::{ImportSourceView, SourceVmPage};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::import::ImportSource;
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::import::source::{ImportSourceSpec, SourcePage, SourceQuery};
use novacron_protocol::wire::TrafficClass;
use novacron_protocol::wire::call::{CallRejection, CallRequest, CallResponse};
use novacron_protocol::wire::hello::Peer;
use uuid::Uuid;

use super::view;
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::problem::{check_fields, unexpected_response};
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};

/// Time that a host gets to log in to a source and describe one page of its VMs.
const LIST_TIMEOUT: Duration = Duration::from_secs(100);

pub(super) fn group() -> RouteGroup {
    crud::group::<ImportSourceSpec>()
        .with([
            crud::list::<ImportSourceSpec>(),
            crud::get::<ImportSourceSpec>(),
            crud::create::<ImportSourceSpec>(),
            crud::update::<ImportSourceSpec>(),
            crud::delete::<ImportSourceSpec>(),
        ])
        .with(routes![list_vms])
}

impl ApiKind for ImportSourceSpec {
    const PLURAL: &'static str = "import-sources";
    const ACCESS: AccessKind = AccessKind::Imports;
    type View = ImportSourceView;

    fn view(_: &Api, _: &State, source: &ImportSource) -> ImportSourceView {
        ImportSourceView { meta: view::meta(&source.meta), spec: source.spec.clone() }
    }
}

impl Updatable for ImportSourceSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }

    fn authorize(ctx: &RequestContext, old: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        if old == Some(new) {
            return Ok(());
        }
        let state = ctx.api.cluster.state();
        let allowed =
            ctx.caller.require(&state, Verb::Reveal, AccessKind::Secrets, Some(&new.project));
        allowed.map_err(|error| error.hint("the secret is sent to the source"))
    }
}

impl Creatable for ImportSourceSpec {
    fn example() -> Self {
        let (address, secret) = ("vcenter.example.com".to_owned(), "vcenter".parse().ok());
        Self { address, secret, ..Self::default() }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(input)?, token: None })
    }
}

fn validate(spec: ImportSourceSpec) -> Result<ImportSourceSpec, ApiError> {
    check_fields(spec.errors().into_iter().map(|it| (format!("/spec/{}", it.field), it.message)))?;
    Ok(spec)
}

/// List the VMs on a source, with what an import would keep, change or refuse.
///
/// A host of the source's site connects to it.
#[utoipa::path(get, path = "/api/v1/import-sources/{import-source}/vms", operation_id = "vms",
    params(
        ("vm" = Option<String>, Query, description = "Only the VM with this name or id"),
        ("offset" = Option<usize>, Query, description = "The number of VMs to skip"),
    ),
    responses((status = 200, description = "A page of VMs", body = SourceVmPage)))]
async fn list_vms(mut ctx: RequestContext) -> ApiResult {
    let wanted = Vec::from_iter(ctx.params.text("vm")?);
    let offset: usize = ctx.params.one("offset")?.unwrap_or_default();
    let read = ctx.read().await?;
    let source = ctx.find::<ImportSourceSpec>(&read.state)?;
    let SourcePage { vms, total } = query(&ctx, &read.state, source, wanted, offset).await?;
    let next_offset =
        Some(offset.saturating_add(vms.len())).filter(|it| *it > offset && *it < total);
    Ok(ApiResponse::ok(&SourceVmPage { items: vms, total, next_offset }).read_from(&read))
}

/// Has a host of the site of `source` describe one page of its `wanted` VMs.
async fn query(
    ctx: &RequestContext,
    state: &State,
    source: &ImportSource,
    wanted: Vec<String>,
    offset: usize,
) -> Result<SourcePage, ApiError> {
    let failed = |reason: String| {
        ApiError::new(ProblemCode::Conflict, format!("cannot list the VMs of {source}: {reason}"))
    };
    let site = &source.spec.site;
    let mut hosts = state.hosts().filter(|host| host.cloud().is_none() && !host.is_revoked());
    let host = hosts.find(|host| host.is_connected() && host.site_name() == site.as_str());
    let host = host.ok_or_else(|| failed(format!("no host of site {site} is connected")))?;
    let mut access = state.source_access(source);
    ctx.api.keyring.open_source(&mut access)?;
    let request = CallRequest::SourceVms(Box::new(SourceQuery { access, wanted, offset }));
    let (peer, class) = (Peer::Host(host.meta.id), TrafficClass::Console);
    match ctx.api.peers.call_within(peer, class, &request, LIST_TIMEOUT).await?.0 {
        CallResponse::SourceVms(page) => Ok(*page),
        CallResponse::Rejected(CallRejection::Rejected(reason)) => {
            Err(failed(format!("on {host}: {reason}")))
        }
        other => Err(unexpected_response(&other)),
    }
}
