//! Handlers for `/instance-groups`.

use novacron_api::group::{InstanceGroupView, InstanceList, InstanceView};
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_controlplane_core::resources::scheduling::group::InstanceGroup;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::group::InstanceGroupSpec;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::vm::{VmSpec, VmStatus};
use novacron_protocol::{ByteCount, Digest, ImageId, ObjectId, VcpuCount};

use crate::api::context::Api;
use crate::api::crud::handlers::{check_unchanged, respond_with_target, submit_new};
use crate::api::crud::{self, ApiKind};
use crate::api::diff;
use crate::api::http::problem::check_fields;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::api::v1::vm::{cloud_init, user_data};

pub(crate) fn group() -> RouteGroup {
    let template = VmSpec::new(VcpuCount(1), ByteCount::gib(1), ImageId(Digest::of(b"example")));
    let example = InstanceGroupSpec::new(template, 3);
    crud::group::<InstanceGroupSpec>()
        .with([crud::list::<InstanceGroupSpec>(), crud::get::<InstanceGroupSpec>()])
        .with([crud::create_with::<InstanceGroupSpec, _, _>(create, &example)])
        .with([crud::update_with::<InstanceGroupSpec, InstanceGroupSpec, _>(update)])
        .with([crud::delete::<InstanceGroupSpec>()])
        .with(routes![instances])
}

impl ApiKind for InstanceGroupSpec {
    const PLURAL: &'static str = "instance-groups";
    const ACCESS: AccessKind = AccessKind::Vms;
    type View = InstanceGroupView;

    fn view(_: &Api, state: &State, group: &InstanceGroup) -> InstanceGroupView {
        let instances = state.group_instances(group);
        let pending = instances.iter().find(|it| it.status == VmStatus::Pending).map(|it| {
            let name = &it.vm.meta.name;
            format!("instance {name} is pending; `novacron vm explain {name}` shows why")
        });
        InstanceGroupView {
            meta: view::meta(&group.meta),
            spec: group.spec.redacted(),
            desired_size: group.desired_size(),
            instances: instances.len() as u32,
            available: instances.iter().filter(|it| it.is_available()).count() as u32,
            updated: instances.iter().filter(|it| it.is_updated).count() as u32,
            problem: group.status.problem.clone().or(pending),
            last_scaling: group.status.scaling.clone(),
        }
    }
}

/// List the VMs of an instance group with their health.
#[utoipa::path(get, path = "/api/v1/instance-groups/{instance-group}/instances",
    responses((status = 200, description = "The instances", body = InstanceList)))]
async fn instances(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let group = ctx.find::<InstanceGroupSpec>(&read.state)?;
    let items = read.state.group_instances(group).into_iter().map(|it| InstanceView {
        id: it.vm.meta.id,
        name: it.vm.meta.name.clone(),
        host: it.host.map(|host| host.meta.name.clone()),
        state: it.status,
        health: it.health,
        updated: it.is_updated,
        created_at: it.vm.meta.created_at.into(),
    });
    Ok(ApiResponse::ok(&InstanceList { items: items.collect() }).read_from(&read))
}

async fn create(
    mut ctx: RequestContext,
    Json(mut body): Json<ResourceManifest<InstanceGroupSpec>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    prepare(&ctx, None, &mut body.spec).await?;
    let id = ObjectId::from_uuid(ctx.new_id());
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, body.spec) };
    submit_new(&ctx, manifest, None, dry_run).await
}

async fn update(
    mut ctx: RequestContext,
    Json(mut body): Json<ResourceManifest<InstanceGroupSpec>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let old = ctx.find::<InstanceGroupSpec>(&read.state)?;
    check_unchanged("/name", &old.meta.name, &body.name)?;
    prepare(&ctx, Some(&old.spec), &mut body.spec).await?;
    let plan = update_plan(old, &body);
    let manifest = Manifest { labels: body.labels, spec: body.spec, ..Manifest::from(old) };
    let change = ctx.submit(Command::update(manifest, ctx.expected), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    match dry_run {
        true => Ok(ApiResponse::ok(&plan).read_from(&read)),
        false => respond_with_target::<InstanceGroupSpec>(&ctx, &change.state),
    }
}

fn update_plan(old: &InstanceGroup, new: &ResourceManifest<InstanceGroupSpec>) -> UpdatePlan {
    let (was, is) = (&old.spec, &new.spec);
    let mut changes = diff::between("labels", &old.meta.labels, &new.labels);
    changes.extend(diff::between("", &was.redacted(), &is.redacted()));
    let [before, after] = [was, is].map(|it| it.template.cloud_init.sealed_user_data.as_ref());
    if before.zip(after).is_some_and(|(before, after)| before != after) {
        changes.push(diff::redacted("template/cloud_init/user_data"));
    }
    let disks = if is.delete_disks { "deleted" } else { "kept as volumes" };
    let warning = (was.template != is.template || was.spread != is.spread)
        .then(|| format!("a rolling update replaces the instances; their disks are {disks}"));
    UpdatePlan { changes, warnings: warning.into_iter().collect() }
}

/// Validates `new`, encrypts its user-data, and checks that the caller may do everything that the
/// group will do on their behalf.
async fn prepare(
    ctx: &RequestContext,
    old: Option<&InstanceGroupSpec>,
    new: &mut InstanceGroupSpec,
) -> Result<(), ApiError> {
    let state = ctx.api.cluster.state();
    let require = |verb| ctx.caller.require(&state, verb, AccessKind::Vms, Some(ctx.project()));
    require(Verb::Delete).map_err(|error| error.hint("an instance group deletes VMs"))?;
    let command = &new.health.command;
    if !command.is_empty() && old.is_none_or(|old| old.health.command != *command) {
        require(Verb::Connect).map_err(|error| error.hint("a health check runs in the guest"))?;
    }
    // Any change can create VMs, so the powers that the old template used are needed again.
    ctx.caller.require_spec_powers(&state, None, &new.template)?;
    let stored = old.map(|old| &old.template.cloud_init);
    user_data::resolve(ctx, stored, &mut new.template.cloud_init, "/spec/template").await?;
    check_fields(new.errors().into_iter().map(|it| (format!("/spec/{}", it.field), it.message)))?;
    if cloud_init::has_fixed_address(&new.template.cloud_init) {
        let message = "cannot give all instances the same IP or MAC address; use DHCP";
        return Err(ApiError::invalid("/spec/template/cloud_init/network_config", message));
    }
    user_data::seal(ctx, stored, &mut new.template.cloud_init).await
}
