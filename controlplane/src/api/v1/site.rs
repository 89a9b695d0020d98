//! Handlers for `/sites`.

use novacron_api::site::SiteView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::site::Site;
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::site::SiteSpec;
use novacron_transport::pba::BandwidthCaps;
use uuid::Uuid;

use super::view;
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::ApiError;
use crate::api::routes::RouteGroup;

pub(super) fn group() -> RouteGroup {
    crud::group::<SiteSpec>().with([
        crud::list::<SiteSpec>(),
        crud::get::<SiteSpec>(),
        crud::create::<SiteSpec>(),
        crud::update::<SiteSpec>(),
        crud::delete::<SiteSpec>(),
    ])
}

impl ApiKind for SiteSpec {
    const PLURAL: &'static str = "sites";
    const ACCESS: AccessKind = AccessKind::Sites;
    type View = SiteView;

    fn view(_: &Api, state: &State, site: &Site) -> SiteView {
        let status = state.site_status(site.meta.name.as_str());
        SiteView { meta: view::meta(&site.meta), spec: site.spec.clone(), status }
    }
}

impl Updatable for SiteSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = checked(input)?;
        Ok(())
    }
}

impl Creatable for SiteSpec {
    fn example() -> Self {
        Self { description: "Shop at the harbour".to_owned(), ..Self::default() }
    }

    fn create(id: Uuid, spec: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: checked(spec)?, token: None })
    }
}

fn checked(spec: SiteSpec) -> Result<SiteSpec, ApiError> {
    let caps = || {
        let error = spec.link_caps.as_ref()?.parse::<BandwidthCaps>().err()?;
        Some(("link_caps".to_owned(), error.to_string()))
    };
    match spec.error().or_else(caps) {
        Some((field, message)) => Err(ApiError::invalid(&format!("/spec/{field}"), message)),
        None => Ok(spec),
    }
}
