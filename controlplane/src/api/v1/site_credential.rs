//! Handlers for `/site-credentials`.

use novacron_api::resource::ResourceManifest;
use novacron_api::site_credential::{SiteCredentialInput, SiteCredentialView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::command::Manifest;
use novacron_controlplane_core::resources::site_credential::{SiteCredential, SiteCredentialSpec};
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::site::DEFAULT_SITE;

use super::view;
use crate::api::context::Api;
use crate::api::crud::handlers::submit_new;
use crate::api::crud::{self, ApiKind};
use crate::api::http::{ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::identity::issuer::{require_confirmed, require_permanent};
use crate::random;

pub(super) fn group() -> RouteGroup {
    let example =
        SiteCredentialInput { site: DEFAULT_SITE.parse().expect("the site has a valid name") };
    crud::group::<SiteCredentialSpec>().with([
        crud::list::<SiteCredentialSpec>(),
        crud::get::<SiteCredentialSpec>(),
        crud::create_with::<SiteCredentialSpec, _, _>(create, &example),
        crud::delete::<SiteCredentialSpec>(),
    ])
}

impl ApiKind for SiteCredentialSpec {
    const PLURAL: &'static str = "site-credentials";
    /// Like a join token, a site credential gives power over the VMs of every project in a site.
    const ACCESS: AccessKind = AccessKind::JoinTokens;
    type View = SiteCredentialView;

    fn view(_: &Api, _: &State, credential: &SiteCredential) -> SiteCredentialView {
        let spec = SiteCredentialInput { site: credential.spec.site.clone() };
        SiteCredentialView { meta: view::meta(&credential.meta), spec }
    }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<SiteCredentialInput>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    // The credential starts, stops and opens the consoles of every project's VMs.
    for verb in [Verb::Write, Verb::Connect] {
        ctx.caller.require(&ctx.api.cluster.state(), verb, AccessKind::Vms, None)?;
    }
    require_permanent(&ctx, "create a site credential")?;
    if !dry_run {
        require_confirmed(&ctx, "create a site credential").await?;
    }
    let (id, secret) = (ObjectId::from_uuid(ctx.new_id()), random::site_secret());
    let spec = SiteCredentialSpec { site: body.spec.site, secret: secret.digest() };
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, Some(secret.to_string()), dry_run).await
}
