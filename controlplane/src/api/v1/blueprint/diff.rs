//! The handler that shows what a blueprint would do in each site.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use novacron_api::blueprint::{BlueprintDiff, DiffAction, DiffBlueprint, ResourceDiff, SiteDiff};
use novacron_controlplane_core::controllers::blueprint::JobError;
use novacron_controlplane_core::resources::blueprint::StoredBlueprint;
use novacron_controlplane_core::store::DEFAULT_PROJECT;
use novacron_protocol::blueprint::ResourceName;

use super::{local_api, prepare};
use crate::api::find;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::blueprints::render::{self, SiteValues, Templates};
use crate::blueprints::{AppliedResource, ApplyMode, SiteApplier};

/// Number of sites that are examined at a time.
const SITES_AT_ONCE: usize = 16;

/// Show what a blueprint would change in each site.
///
/// Nothing is stored. The comparison is with the sites' resources as they are now.
#[utoipa::path(post, path = "/api/v1/blueprint-diffs",
    request_body(content = DiffBlueprint, example = json!({"name": "example", "spec": {"files": {"empty.yaml.j2": ""}}})),
    responses((status = 200, description = "The changes", body = BlueprintDiff)))]
pub(super) async fn diff(ctx: RequestContext, Json(request): Json<DiffBlueprint>) -> ApiResult {
    let read = ctx.read_latest().await?;
    let (state, DiffBlueprint { name, spec, site: only }) = (&read.state, request);
    if let Some(site) = only.as_ref().filter(|site| state.site(site.as_str()).is_none()) {
        return Err(find::missing("site", site));
    }
    let old = state.store::<StoredBlueprint>().by_name(DEFAULT_PROJECT, &name);
    let (stored, spec) = prepare(&ctx, Arc::clone(state), &name, old, spec).await?;
    let templates =
        Templates::compile(&name, &spec.files, &spec.variables).map_err(ApiError::internal)?;
    let api = local_api(&ctx, &stored);
    let applier =
        SiteApplier { api: &api, state, keyring: &ctx.api.keyring, mode: ApplyMode::Plan };
    let is_wanted = |site: &str| only.as_ref().is_none_or(|only| only.as_str() == site);
    let mut owned = BTreeMap::<String, Vec<ResourceName>>::new();
    for (site, resource) in old.into_iter().flat_map(|old| state.deployed_resources(old)) {
        owned.entry(site).or_default().push(resource);
    }
    let mut plans = Vec::new();
    for site in
        render::sites_of(state).filter(|it| spec.selector.selects_site(&it.name, &it.labels))
    {
        let resources = owned.remove(site.name.as_str()).unwrap_or_default();
        if is_wanted(site.name.as_str()) {
            plans.push(Box::pin(plan(&applier, &templates, site, resources)));
        }
    }
    let mut sites: Vec<SiteDiff> =
        stream::iter(plans).buffer_unordered(SITES_AT_ONCE).collect().await;
    for (site, resources) in owned.into_iter().filter(|it| is_wanted(&it.0)) {
        sites.push(SiteDiff {
            site,
            changes: resources.into_iter().map(orphan).collect(),
            error: None,
        });
    }
    sites.sort_by(|a, b| a.site.cmp(&b.site));
    Ok(ApiResponse::ok(&BlueprintDiff { sites }).read_from(&read))
}

/// `owned` are the resources that the blueprint has in the site now.
async fn plan(
    applier: &SiteApplier<'_>,
    templates: &Templates,
    site: SiteValues,
    mut owned: Vec<ResourceName>,
) -> SiteDiff {
    let results = match templates.render(&site) {
        Ok(manifests) => applier.run(manifests).await,
        Err(error) => Err(JobError::Refused(error)),
    };
    let site = site.name.to_string();
    match results {
        Ok(results) => {
            owned.retain(|resource| results.iter().all(|it| it.resource != *resource));
            let changes = results.into_iter().filter_map(AppliedResource::into_diff);
            SiteDiff {
                site,
                changes: changes.chain(owned.into_iter().map(orphan)).collect(),
                error: None,
            }
        }
        Err(error) => SiteDiff { site, changes: Vec::new(), error: Some(error.to_string()) },
    }
}

fn orphan(resource: ResourceName) -> ResourceDiff {
    ResourceDiff { resource, action: DiffAction::Orphan, fields: Vec::new() }
}
