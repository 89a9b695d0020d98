//! Handlers for `/silences`.

use novacron_api::alert::SilenceView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::store::Object;
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::metrics::alert::SilenceSpec;
use novacron_protocol::metrics::query::LabelMatcher;
use novacron_protocol::{ObjectId, Timestamp, UtcTime};
use uuid::Uuid;

use super::validate;
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::ApiError;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    crud::group::<SilenceSpec>().with([
        crud::list::<SilenceSpec>(),
        crud::get::<SilenceSpec>(),
        crud::create::<SilenceSpec>(),
        crud::update::<SilenceSpec>(),
        crud::delete::<SilenceSpec>(),
    ])
}

impl ApiKind for SilenceSpec {
    const PLURAL: &'static str = "silences";
    const ACCESS: AccessKind = AccessKind::Alerts;
    type View = SilenceView;

    fn view(api: &Api, _: &State, silence: &Object<Self>) -> SilenceView {
        let active = silence.spec.is_active(api.clock.timestamp());
        SilenceView { meta: view::meta(&silence.meta), spec: silence.spec.clone(), active }
    }
}

impl Updatable for SilenceSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate::silence(input)?;
        Ok(())
    }
}

impl Creatable for SilenceSpec {
    fn example() -> Self {
        Self {
            matchers: vec![LabelMatcher::is("site", "oslo")],
            starts_at: UtcTime(Timestamp(1_767_225_600_000)),
            ends_at: UtcTime(Timestamp(1_767_232_800_000)),
            repeat_days: None,
            comment: "Replacing the router".to_owned(),
        }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate::silence(input)?, token: None })
    }
}
