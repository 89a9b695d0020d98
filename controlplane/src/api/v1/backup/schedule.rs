//! Handlers for `/schedules`.

use novacron_api::resource::{ResourceManifest, UpdatePlan};
use novacron_api::schedule::{NextRuns, RunList, RunView, ScheduleView};
use novacron_controlplane_core::command::ScheduleCommand;
use novacron_controlplane_core::resources::backup::schedule::{
    RunRecord, Schedule, ScheduleActivity, ScheduleAuthor, ScheduleSpec,
};
use novacron_controlplane_core::resources::identity::secret::SecretSpec;
use novacron_controlplane_core::store::Manifest;
use novacron_controlplane_core::{Command, State};
use novacron_protocol::identity::access::AccessKind;
use novacron_protocol::limits::SCHEDULE_NAME_LEN_MAX;
use novacron_protocol::metrics::alert::ReceiverTarget;
use novacron_protocol::schedule::{CronTimes, ScheduleAction, ScheduleSettings};
use novacron_protocol::{Labels, ObjectId, UtcTime};

use crate::api::context::Api;
use crate::api::crud::handlers::{self, check_unchanged, respond_with_target, submit_new};
use crate::api::crud::{self, ApiKind};
use crate::api::diff;
use crate::api::http::problem::check_fields;
use crate::api::http::{ApiError, ApiResponse, ApiResult, Json};
use crate::api::request::RequestContext;
use crate::api::routes::{Route, RouteGroup, routes};
use crate::api::v1::view;
use crate::telemetry::notify;

const NEXT_RUNS: usize = 5;

pub(crate) fn group() -> RouteGroup {
    let action = ScheduleAction::Snapshot { keep: 7 };
    let example = ScheduleSettings::new("0 3 * * *", action, Labels::from_pairs(["tier=db"]).ok());
    crud::group::<ScheduleSpec>()
        .with([crud::list::<ScheduleSpec>(), crud::get::<ScheduleSpec>()])
        .with([crud::create_with::<ScheduleSpec, _, _>(create, &example)])
        .with([crud::update_with::<ScheduleSpec, ScheduleSettings, _>(update)])
        .with([crud::delete::<ScheduleSpec>().handled_by(delete)])
        .with(routes![run, runs])
        .with(routes![preview].map(Route::any_user))
}

impl ApiKind for ScheduleSpec {
    const PLURAL: &'static str = "schedules";
    const ACCESS: AccessKind = AccessKind::Schedules;
    type View = ScheduleView;

    fn view(api: &Api, state: &State, schedule: &Schedule) -> ScheduleView {
        let (settings, none) = (&schedule.spec.settings, ScheduleActivity::default());
        let activity = state.schedule_activity(schedule.meta.id).unwrap_or(&none);
        let is_active = !settings.paused && activity.review.problem.is_none();
        let times = settings.times().ok().filter(|_| is_active);
        ScheduleView {
            meta: view::meta(&schedule.meta),
            spec: settings.clone(),
            author: schedule.spec.author.name.clone(),
            vms: settings.action.runs_on_agent().then_some(activity.targets.len() as u32),
            problem: activity.review.problem.clone(),
            next_runs: times.map(|times| next_runs(api, &times)).unwrap_or_default(),
            requested_at: activity.requested_at.map(UtcTime),
            last_state: activity.last_state(),
            totals: activity.totals,
            success_percent: activity.totals.success_percent(),
        }
    }
}

fn next_runs(api: &Api, times: &CronTimes) -> Vec<UtcTime> {
    times.after(api.clock.timestamp()).take(NEXT_RUNS).map(UtcTime).collect()
}

/// Check a cron expression, and list its next times.
#[utoipa::path(get, path = "/api/v1/schedule-preview",
    params(
        ("cron" = String, Query, description = "The expression"),
        ("time_zone" = Option<String>, Query, description = "IANA time zone; UTC by default"),
    ),
    responses((status = 200, description = "The next times", body = NextRuns)))]
async fn preview(mut ctx: RequestContext) -> ApiResult {
    let (cron, zone) = (ctx.params.text("cron")?, ctx.params.text("time_zone")?);
    let read = ctx.read().await?;
    let times = CronTimes::parse(&cron.unwrap_or_default(), zone.as_deref().unwrap_or("UTC"))
        .map_err(|error| ApiError::invalid(&format!("/{}", error.setting()), error.to_string()))?;
    let next = NextRuns { description: times.describe(), times: next_runs(&ctx.api, &times) };
    Ok(ApiResponse::ok(&next).read_from(&read))
}

/// Run a schedule now, even if it is paused.
///
/// The runs appear in the history with the schedule's `requested_at` as their `due_at`.
#[utoipa::path(post, path = "/api/v1/schedules/{schedule}/run",
    responses((status = 200, description = "The run was requested", body = ScheduleView)))]
async fn run(ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    let schedule = ctx.find::<ScheduleSpec>(&state)?;
    authorize(&ctx, &state, &schedule.spec.settings.action)?;
    let command = Command::Schedule(ScheduleCommand::RunNow { schedule: schedule.meta.id });
    respond_with_target::<ScheduleSpec>(&ctx, &ctx.change(command).await?.state)
}

/// List the latest 200 runs of a schedule, newest first.
#[utoipa::path(get, path = "/api/v1/schedules/{schedule}/runs",
    responses((status = 200, description = "The runs", body = RunList)))]
async fn runs(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    let schedule = ctx.find::<ScheduleSpec>(&read.state)?;
    // Output can hold a guest's data, or name other projects' backups.
    let action = &schedule.spec.settings.action;
    let is_public = action.runs_on_agent() && !matches!(action, ScheduleAction::Command { .. });
    let shows_output = is_public || authorize(&ctx, &read.state, action).is_ok();
    let activity = read.state.schedule_activity(schedule.meta.id);
    let records = activity.into_iter().flat_map(|activity| activity.runs.values().rev());
    let items = records.map(|record| run_view(record, shows_output)).collect();
    Ok(ApiResponse::ok(&RunList { items }).read_from(&read))
}

fn run_view(RunRecord { run, vm_name, .. }: &RunRecord, shows_output: bool) -> RunView {
    let is_hidden = !shows_output && run.attempts > 0;
    RunView {
        due_at: UtcTime(run.key.due),
        count: run.count,
        manual: run.key.manual,
        vm: vm_name.clone(),
        state: run.state,
        attempts: run.attempts,
        started_at: run.started_at.map(UtcTime),
        duration_ms: run.finished_at.zip(run.started_at).map(|(end, start)| (end - start).0),
        output: if is_hidden { "<redacted>".to_owned() } else { run.output.clone() },
    }
}

async fn create(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<ScheduleSettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    if body.name.as_str().len() > SCHEDULE_NAME_LEN_MAX {
        let message = format!("must be at most {SCHEDULE_NAME_LEN_MAX} characters");
        return Err(ApiError::invalid("/name", message));
    }
    let spec = prepare(&ctx, &ctx.read_latest().await?.state, body.spec)?;
    let id = ObjectId::from_uuid(ctx.new_id());
    let manifest = Manifest { labels: body.labels, ..Manifest::new(id, body.name, spec) };
    submit_new(&ctx, manifest, None, dry_run).await
}

async fn update(
    mut ctx: RequestContext,
    Json(body): Json<ResourceManifest<ScheduleSettings>>,
) -> ApiResult {
    let dry_run = ctx.params.flag("dry_run")?;
    let read = ctx.read_latest().await?;
    let old = ctx.find::<ScheduleSpec>(&read.state)?;
    check_unchanged("/name", &old.meta.name, &body.name)?;
    let spec = prepare(&ctx, &read.state, body.spec)?;
    let mut changes = diff::between("labels", &old.meta.labels, &body.labels);
    changes.extend(diff::between("", &old.spec.settings, &spec.settings));
    let manifest = Manifest { labels: body.labels, spec, ..Manifest::from(old) };
    let change = ctx.submit(Command::update(manifest, ctx.expected), dry_run).await;
    let change = change.map_err(|error| error.with_spec_at("/spec"))?;
    match dry_run {
        true => Ok(ApiResponse::ok(&UpdatePlan { changes, warnings: Vec::new() }).read_from(&read)),
        false => respond_with_target::<ScheduleSpec>(&ctx, &change.state),
    }
}

/// A project's users must not end the maintenance of a repository that other projects share.
async fn delete(ctx: RequestContext) -> ApiResult {
    let state = ctx.read_latest().await?.state;
    if let Ok(schedule) = ctx.find::<ScheduleSpec>(&state) {
        let needed = schedule.spec.settings.action.permissions().iter();
        for (verb, kind) in needed.filter(|(_, kind)| !kind.in_project()) {
            ctx.caller.require(&state, *verb, *kind, None)?;
        }
    }
    handlers::delete::<ScheduleSpec>(ctx).await
}

/// Validates `settings`, and makes the caller their author.
fn prepare(
    ctx: &RequestContext,
    state: &State,
    settings: ScheduleSettings,
) -> Result<ScheduleSpec, ApiError> {
    authorize(ctx, state, &settings.action)?;
    let errors = settings.errors().into_iter();
    check_fields(errors.map(|it| (format!("/spec/{}", it.field), it.message)))?;
    if let ScheduleAction::Webhook { url, secret } = &settings.action {
        notify::check(&ReceiverTarget::Webhook { url: Some(url.clone()), url_secret: None })
            .map_err(|_| ApiError::invalid("/spec/action/url", "must be an http or https URL"))?;
        let secrets = state.store::<SecretSpec>();
        if secret.as_ref().is_some_and(|it| secrets.by_name(ctx.project().as_str(), it).is_none()) {
            return Err(ApiError::invalid(
                "/spec/action/secret",
                "is not a secret of this project",
            ));
        }
    }
    let who = &ctx.caller.principal;
    let local = state.user(who.user).map(|user| user.spec.groups.clone()).unwrap_or_default();
    let author = ScheduleAuthor {
        user: who.user,
        name: who.name.clone(),
        provider_groups: who.groups.iter().filter(|it| !local.contains(it)).cloned().collect(),
        scope: who.scope.clone(),
    };
    Ok(ScheduleSpec { settings, author })
}

/// Checks that the caller could perform `action` by hand.
fn authorize(ctx: &RequestContext, state: &State, action: &ScheduleAction) -> Result<(), ApiError> {
    action.permissions().iter().try_for_each(|&(verb, kind)| {
        let project = kind.in_project().then_some(ctx.project());
        let checked = ctx.caller.require(state, verb, kind, project);
        checked.map_err(|error| error.hint("the schedule's action needs this permission"))
    })
}
