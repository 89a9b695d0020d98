//! Handlers for `/security-groups`.

use novacron_api::network::SecurityGroupView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::store::Object;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::network::security::SecurityGroupSpec;
use novacron_protocol::{Labels, ObjectId};
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::ApiError;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    crud::group::<SecurityGroupSpec>().with([
        crud::list::<SecurityGroupSpec>(),
        crud::get::<SecurityGroupSpec>(),
        crud::create::<SecurityGroupSpec>(),
        crud::update::<SecurityGroupSpec>(),
        crud::delete::<SecurityGroupSpec>(),
    ])
}

impl ApiKind for SecurityGroupSpec {
    const PLURAL: &'static str = "security-groups";
    const ACCESS: AccessKind = AccessKind::SecurityGroups;
    type View = SecurityGroupView;

    fn view(_: &Api, state: &State, group: &Object<Self>) -> SecurityGroupView {
        SecurityGroupView {
            meta: view::meta(&group.meta),
            spec: group.spec.clone(),
            vms: state.vms_selected_by(&group.meta.project, &group.spec.selector).count() as u32,
            warnings: state.security_group_warnings(group),
        }
    }
}

impl Updatable for SecurityGroupSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }
}

impl Creatable for SecurityGroupSpec {
    fn example() -> Self {
        Self {
            selector: Labels::from_pairs(["tier=db"]).expect("a valid label"),
            ingress: vec!["tcp:5432@tier=web".parse().expect("a valid rule")],
            egress: None,
        }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(input)?, token: None })
    }
}

fn validate(spec: SecurityGroupSpec) -> Result<SecurityGroupSpec, ApiError> {
    match spec.error() {
        Some((field, message)) => Err(ApiError::invalid(&format!("/spec/{field}"), message)),
        None => Ok(spec),
    }
}
