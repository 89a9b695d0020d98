//! Handlers for `/receivers`.

use novacron_api::alert::{ReceiverTestResult, ReceiverView};
use novacron_controlplane_core::State;
use novacron_controlplane_core::store::{Object, default_project};
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::alert::{Alert, AlertSeverity, ReceiverSpec, ReceiverTarget};
use novacron_protocol::metrics::query::LabelMatcher;
use novacron_protocol::{ObjectId, UtcTime};
use uuid::Uuid;

use super::validate;
use crate::api::context::Api;
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::http::{ApiError, ApiResponse, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::{RouteGroup, routes};
use crate::api::v1::view;
use crate::telemetry::alert::AlertSender;

pub(crate) fn group() -> RouteGroup {
    crud::group::<ReceiverSpec>()
        .with([
            crud::list::<ReceiverSpec>(),
            crud::get::<ReceiverSpec>(),
            crud::create::<ReceiverSpec>(),
            crud::update::<ReceiverSpec>(),
            crud::delete::<ReceiverSpec>(),
        ])
        .with(routes![send_test])
}

impl ApiKind for ReceiverSpec {
    const PLURAL: &'static str = "receivers";
    const ACCESS: AccessKind = AccessKind::Receivers;
    type View = ReceiverView;

    fn view(_: &Api, state: &State, receiver: &Object<Self>) -> ReceiverView {
        let outbox = state.alert_outbox(receiver.meta.id).cloned().unwrap_or_default();
        ReceiverView {
            meta: view::meta(&receiver.meta),
            spec: receiver.spec.clone(),
            pending: outbox.pending.len() as u64,
            dropped: outbox.dropped,
            error: outbox.error,
        }
    }
}

impl Updatable for ReceiverSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate::receiver(input)?;
        Ok(())
    }

    /// A receiver sends its secret to a server that its author chooses, which reveals the secret.
    fn authorize(ctx: &RequestContext, _: Option<&Self>, new: &Self) -> Result<(), ApiError> {
        if new.secrets().next().is_none() {
            return Ok(());
        }
        let state = ctx.api.cluster.state();
        ctx.caller.require(&state, Verb::Reveal, AccessKind::Secrets, Some(&default_project()))
    }
}

impl Creatable for ReceiverSpec {
    fn example() -> Self {
        Self {
            target: ReceiverTarget::Alertmanager { url: "http://localhost:9093".to_owned() },
            secret: None,
            matchers: vec![LabelMatcher::is("severity", "critical")],
        }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate::receiver(input)?, token: None })
    }
}

/// Send a test alert to a receiver.
///
/// This member makes one attempt, regardless of matchers and silences.
#[utoipa::path(post, path = "/api/v1/receivers/{receiver}/test",
    responses((status = 200, description = "The attempt's result", body = ReceiverTestResult)))]
async fn send_test(ctx: RequestContext) -> ApiResult {
    let (api, read) = (&ctx.api, ctx.read_latest().await?);
    let receiver = ctx.find::<ReceiverSpec>(&read.state)?;
    let alert = Alert {
        rule: "test".parse().expect("`test` is a valid name"),
        severity: AlertSeverity::Info,
        labels: [("receiver".to_owned(), receiver.meta.name.to_string())].into(),
        summary: format!("Test alert requested by {}", ctx.caller.actor),
        started_at: UtcTime(api.clock.timestamp()),
        ended_at: None,
    };
    let sender = AlertSender {
        cluster: api.cluster.clone(),
        keyring: api.keyring.clone(),
        clock: api.clock,
    };
    let result = sender.send(&receiver.spec, &ctx.new_id().to_string(), &[alert]).await;
    Ok(ApiResponse::ok(&ReceiverTestResult { error: result.err().map(|error| error.to_string()) }))
}
