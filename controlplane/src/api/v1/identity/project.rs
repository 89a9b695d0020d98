//! Handlers for `/projects`. Users see only the projects that they may read.

use novacron_api::identity::project::ProjectView;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::identity::project::Project;
use novacron_protocol::identity::access::{AccessKind, Verb};
use novacron_protocol::identity::project::{ProjectSpec, Quota};
use novacron_protocol::{ByteCount, ObjectId};
use uuid::Uuid;

use crate::api::context::Api;
use crate::api::crud::handlers::{ListQuery, respond_with_target};
use crate::api::crud::{self, ApiKind, Creatable, NewObject, Updatable};
use crate::api::find;
use crate::api::http::extract::check_bounds;
use crate::api::http::{ApiError, ApiResult};
use crate::api::request::RequestContext;
use crate::api::routes::RouteGroup;
use crate::api::v1::view;

pub(crate) fn group() -> RouteGroup {
    crud::group::<ProjectSpec>().with([
        crud::list::<ProjectSpec>().handled_by(list).any_user(),
        crud::get::<ProjectSpec>().handled_by(get).any_user(),
        crud::create::<ProjectSpec>(),
        crud::update::<ProjectSpec>(),
        crud::delete::<ProjectSpec>(),
    ])
}

async fn list(mut ctx: RequestContext) -> ApiResult {
    let query = ListQuery::take(&mut ctx.params, ProjectSpec::PLURAL)?;
    let read = ctx.read().await?;
    let projects = read.state.store::<ProjectSpec>().after(query.page.after);
    Ok(query.respond(&ctx, &read, projects.filter(|it| may_read(&ctx, &read.state, it))))
}

async fn get(mut ctx: RequestContext) -> ApiResult {
    let read = ctx.read().await?;
    if !may_read(&ctx, &read.state, ctx.find::<ProjectSpec>(&read.state)?) {
        return Err(find::missing("project", &ctx.target));
    }
    Ok(respond_with_target::<ProjectSpec>(&ctx, &read.state)?.read_from(&read))
}

fn may_read(ctx: &RequestContext, state: &State, project: &Project) -> bool {
    ctx.caller.may(state, Verb::Read, AccessKind::Projects, Some(&project.meta.name))
}

impl ApiKind for ProjectSpec {
    const PLURAL: &'static str = "projects";
    const ACCESS: AccessKind = AccessKind::Projects;
    type View = ProjectView;

    fn view(_: &Api, state: &State, project: &Project) -> ProjectView {
        let (meta, usage) = (view::meta(&project.meta), state.quota_usage(project));
        ProjectView { meta, spec: project.spec.clone(), usage }
    }
}

impl Updatable for ProjectSpec {
    type Input = Self;

    fn to_input(&self) -> Self {
        self.clone()
    }

    fn update(&mut self, input: Self) -> Result<(), ApiError> {
        *self = validate(input)?;
        Ok(())
    }
}

impl Creatable for ProjectSpec {
    fn example() -> Self {
        let quota = Quota { vms: Some(20), memory: Some(ByteCount::gib(64)), ..Quota::default() };
        Self {
            description: "The web shop".to_owned(),
            quota,
            requests_per_second: None,
            encrypt: false,
        }
    }

    fn create(id: Uuid, input: Self) -> Result<NewObject<Self>, ApiError> {
        Ok(NewObject { id: ObjectId::from_uuid(id), spec: validate(input)?, token: None })
    }
}

fn validate(spec: ProjectSpec) -> Result<ProjectSpec, ApiError> {
    check_bounds("/spec", &spec).map(|()| spec)
}
