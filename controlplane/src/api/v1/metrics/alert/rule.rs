//! Handlers for `/alert-rules`. Updating a built-in rule stores a replacement, and deleting the
//! replacement brings the built-in rule back.

use novacron_api::ProblemCode;
use novacron_api::alert::AlertRuleView;
use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_controlplane_core::resources::alert::AlertRule;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::ObjectId;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::metrics::alert::{AlertCondition, AlertRuleSpec, AlertSeverity};
use novacron_protocol::metrics::query::{SeriesQuery, WindowFunction};
use uuid::Uuid;

use super::validate;
use crate::api::context::Api;
use crate::api::crud::handlers::{self, ListQuery};
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::diff;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;
use crate::cluster::Consistency;

pub(crate) fn group() -> RouteGroup {
    crud::group::<AlertRuleSpec>().with([
        crud::list::<AlertRuleSpec>().handled_by(list),
        crud::get::<AlertRuleSpec>().handled_by(get),
        crud::create::<AlertRuleSpec>(),
        crud::update::<AlertRuleSpec>().handled_by(update),
        crud::delete::<AlertRuleSpec>().handled_by(delete),
    ])
}

impl ApiKind for AlertRuleSpec {
    const PLURAL: &'static str = "alert-rules";
    const ACCESS: AccessKind = AccessKind::Alerts;
    type View = AlertRuleView;

    fn view(_: &Api, state: &State, rule: &AlertRule) -> AlertRuleView {
        let built_in = state.store::<Self>().get(rule.meta.id).is_none();
        AlertRuleView { meta: view::meta(&rule.meta), spec: rule.spec.clone(), built_in }
    }
}

impl Updatable for AlertRuleSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate::rule(input)?;
        Ok(())
    }

    /// A rule can select any series, and its alerts reveal their labels and values.
    fn authorize(ctx: &RequestContext, _: Option<&Self>, _: &Self) -> Result<(), ApiError> {
        let state = ctx.api.cluster.state();
        [AccessKind::Vms, AccessKind::Hosts, AccessKind::Metrics]
            .into_iter()
            .try_for_each(|kind| ctx.caller.require(&state, Verb::Read, kind, None))
    }
}

impl Creatable for AlertRuleSpec {
    fn example() -> Self {
        let query = SeriesQuery::new("novacron_host_temperature_celsius", WindowFunction::Mean);
        Self {
            condition: AlertCondition::Threshold {
                query,
                divide_by: None,
                above: Some(85.0),
                below: None,
            },
            for_ms: 300_000,
            severity: AlertSeverity::Warning,
            summary: "The host is overheating".to_owned(),
            disabled: false,
        }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate::rule(input)?, token: None })
    }
}

async fn list(mut ctx: RequestContext) -> ApiResult {
    let query = ListQuery::<ObjectId>::take(&mut ctx.params, AlertRuleSpec::PLURAL)?;
    let read = ctx.read().await?;
    let rules = read.state.alert_rules();
    let rest = rules.iter().filter(|rule| Some(rule.meta.id) > query.page.after);
    Ok(query.respond(&ctx, &read, rest))
}

async fn get(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let response = match find_built_in(&read.state, &ctx.target) {
        Some(rule) => ApiResponse::ok(&AlertRuleSpec::view(&ctx.api, &read.state, &rule))
            .etag(rule.meta.generation),
        None => handlers::respond_with_target::<AlertRuleSpec>(&ctx, &read.state)?,
    };
    Ok(response.read_from(&read))
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<AlertRuleSpec>>,
) -> ApiResult {
    let read = ctx.api.cluster.read(Consistency::Linearizable).await?;
    let Some(old) = find_built_in(&read.state, &ctx.target) else {
        return Box::pin(handlers::update::<AlertRuleSpec>(ctx, Json(body))).await;
    };
    let dry_run = ctx.params.flag("dry_run")?;
    handlers::check_unchanged("/name", &old.meta.name, &body.name)?;
    if ctx.expected.is_some_and(|expected| expected != old.meta.generation) {
        let detail = format!("{old} has changed since you read it");
        return Err(ApiError::new(ProblemCode::PreconditionFailed, detail));
    }
    let new =
        Manifest { labels: body.labels, spec: validate::rule(body.spec)?, ..Manifest::from(&old) };
    AlertRuleSpec::authorize(&ctx, Some(&old.spec), &new.spec)?;
    let mut changes = diff::between("labels", &old.meta.labels, &new.labels);
    changes.extend(diff::between("", &old.spec, &new.spec));
    let change = ctx.submit(Command::create(new), dry_run).await?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => handlers::respond_with_target::<AlertRuleSpec>(&ctx, &change.state),
    }
}

async fn delete(ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    // The first attempt of a retried request may have brought the built-in rule back.
    if ctx.previous_outcome(&state)?.is_none()
        && let Some(rule) = find_built_in(&state, &ctx.target)
    {
        let detail = format!("cannot delete {rule}: it is built in");
        return Err(
            ApiError::new(ProblemCode::Conflict, detail).hint("set its field `disabled` instead")
        );
    }
    handlers::delete::<AlertRuleSpec>(ctx).await
}

fn find_built_in(state: &State, text: &str) -> Option<AlertRule> {
    let id = text.parse::<ObjectId>().ok();
    state.built_in_alert_rules().find(|it| it.meta.name.as_str() == text || Some(it.meta.id) == id)
}
