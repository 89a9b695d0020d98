//! Handlers for `/networks` and `/project-networks`.

use novacron_api::Page;
use novacron_api::network::{NetworkView, ProjectNetwork, VmPorts};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::network::managed::Network;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::network::{NetworkLink, NetworkSpec};
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::page::PageRequest;
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    crud::group::<NetworkSpec>()
        .with([
            crud::list::<NetworkSpec>(),
            crud::get::<NetworkSpec>(),
            crud::used_by::<NetworkSpec>(),
            crud::create::<NetworkSpec>(),
            crud::update::<NetworkSpec>(),
            crud::delete::<NetworkSpec>(),
        ])
        .with(routes![ports])
}

pub(crate) fn project_group() -> RouteGroup {
    RouteGroup::new("project-networks", AccessKind::Vms).with(routes![usable])
}

impl ApiKind for NetworkSpec {
    const PLURAL: &'static str = "networks";
    const ACCESS: AccessKind = AccessKind::Networks;
    type View = NetworkView;

    fn view(_: &Api, state: &State, network: &Network) -> NetworkView {
        let status = state.network_status(network);
        NetworkView { meta: view::meta(&network.meta), spec: network.spec.clone(), status }
    }
}

impl Updatable for NetworkSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }
}

impl Creatable for NetworkSpec {
    fn example() -> Self {
        Self::new(NetworkLink::Vxlan { nat: false }, [])
    }

    fn create(id: Uuid, spec: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(spec)?, token: None })
    }
}

fn validate(spec: NetworkSpec) -> Result<NetworkSpec, ApiError> {
    spec.check().map_err(|it| ApiError::invalid(&format!("/spec/{}", it.field), it.message))?;
    Ok(spec)
}

/// List the VMs on a network with their addresses.
///
/// Includes only the projects whose VMs the caller may read.
#[utoipa::path(get, path = "/api/v1/networks/{network}/ports", operation_id = "ports",
    params(("limit" = Option<u32>, Query, description = "Maximum number of items per page"),
        ("page_token" = Option<String>, Query,
            description = "The `next_page_token` of the previous page")),
    responses((status = 200, description = "A page of VMs", body = Page<VmPorts>)))]
async fn ports(mut ctx: RequestContext) -> ApiResult {
    let page = PageRequest::take(&mut ctx.params, "ports".to_owned())?;
    let read = ctx.read().await?;
    let network = ctx.find::<NetworkSpec>(&read.state)?;
    let projects = ctx.vm_projects(&read.state, true);
    let vms = read.state.vms_on_network(network.meta.id, page.after);
    let view = |vm: &Vm| {
        let mut ports = read.state.port_views(vm);
        ports.retain(|port| port.network == network.meta.name);
        VmPorts { project: vm.meta.project.clone(), vm: vm.meta.name.clone(), ports }
    };
    let visible = vms.filter(|vm| projects.contains(&vm.meta.project));
    Ok(ApiResponse::ok(&page.collect(visible, |vm| vm.meta.id, view)).read_from(&read))
}

/// List the networks that the VMs of a project may use.
#[utoipa::path(get, path = "/api/v1/project-networks", operation_id = "usable",
    responses((status = 200, description = "The networks", body = Vec<ProjectNetwork>)))]
async fn usable(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let allowed = read.state.networks().filter(|network| network.spec.allows(ctx.project()));
    let views = allowed.map(|network| ProjectNetwork {
        name: network.meta.name.clone(),
        subnets: network.spec.subnets.iter().map(|subnet| subnet.cidr).collect(),
        spans_hosts: network.spec.link.spans_hosts(),
    });
    Ok(ApiResponse::ok(&views.collect::<Vec<_>>()).read_from(&read))
}
