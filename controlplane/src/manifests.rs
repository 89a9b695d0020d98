//! Applies manifests on behalf of a user, through this member's own API.
//!
//! Blueprints and Git sources thus get the validation, permissions and audit records of any client.

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, header};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use novacron_api::resource::{SpecChange, UpdatePlan};
use novacron_api::{PREFIX, Problem, ProblemCode};
use novacron_controlplane_core::State;
use novacron_controlplane_core::controllers::blueprint::JobError;
use novacron_controlplane_core::resources::image::ImageSpec;
use novacron_manifest::Manifest;
use novacron_protocol::{ImageId, Name, UserId};
use serde_json::{Value, json};

/// The extension of a request that a member makes for this user. No client can send it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DelegatedCaller(pub(crate) UserId);

/// A client of this member's API, for one user in one project.
#[derive(Debug, Clone)]
pub(crate) struct LocalApi {
    pub(crate) router: Router,
    pub(crate) user: UserId,
    pub(crate) project: Name,
}

/// A manifest with its resource as the API shows it.
#[derive(Debug)]
pub(crate) struct ManifestTarget {
    pub(crate) plural: String,
    pub(crate) manifest: Manifest,
    /// Null if the resource does not exist.
    pub(crate) current: Value,
}

impl LocalApi {
    /// Sends a request to `target`, a path below the API's prefix with an optional query.
    pub(crate) async fn call(
        &self,
        method: Method,
        target: &str,
        body: Option<Value>,
    ) -> Result<Value, Box<Problem>> {
        let internal = |cause: &dyn std::fmt::Display| {
            Box::new(Problem::new(ProblemCode::Internal, cause.to_string()))
        };
        let separator = if target.contains('?') { '&' } else { '?' };
        let request = Request::builder()
            .method(method)
            .uri(format!("{PREFIX}{target}{separator}project={}", self.project))
            .header(header::CONTENT_TYPE, "application/json")
            .extension(DelegatedCaller(self.user))
            .body(body.map_or_else(Body::empty, |body| body.to_string().into()));
        let service = TowerToHyperService::new(self.router.clone());
        let Ok(response) = service.call(request.map_err(|error| internal(&error))?).await;
        let is_success = response.status().is_success();
        let bytes =
            to_bytes(response.into_body(), usize::MAX).await.map_err(|error| internal(&error))?;
        match is_success {
            true if bytes.is_empty() => Ok(Value::Null),
            true => serde_json::from_slice(&bytes).map_err(|error| internal(&error)),
            false => Err(serde_json::from_slice(&bytes).map_err(|error| internal(&error))?),
        }
    }

    /// Returns the resource `name`, or null.
    pub(crate) async fn find(&self, plural: &str, name: &str) -> Result<Value, JobError> {
        match self.call(Method::GET, &format!("/{plural}/{name}"), None).await {
            Err(problem) if problem.is(ProblemCode::NotFound) => Ok(Value::Null),
            found => found.map_err(|problem| job_error(&problem, false)),
        }
    }

    /// Looks up the resource of `manifest`, and completes a VM's spec as `novacron apply` does.
    pub(crate) async fn target(
        &self,
        state: &State,
        plural: &str,
        mut manifest: Manifest,
    ) -> Result<ManifestTarget, JobError> {
        let current = self.find(plural, manifest.name.as_str()).await?;
        if let Some((spec, old)) = manifest.vm_spec(&current["spec"]) {
            novacron_manifest::complete_vm_spec(spec, old, |image| {
                find_image(state, &self.project, image)
            })
            .map_err(JobError::Refused)?;
        }
        Ok(ManifestTarget { plural: plural.to_owned(), manifest, current })
    }

    /// Returns the fields that [`Self::write`] would change, or `None` if it would do nothing.
    /// `uncreated` has the resources that will exist by then, and gains this one if it is new.
    pub(crate) async fn plan(
        &self,
        target: &ManifestTarget,
        uncreated: &mut Vec<(String, Name)>,
    ) -> Result<Option<Vec<SpecChange>>, JobError> {
        let ManifestTarget { manifest, current, .. } = target;
        let changes = match self.send(target, "?dry_run=true").await {
            Err(JobError::Refused(error)) if manifest.find_lacking(&error, uncreated).is_some() => {
                Some(Vec::new())
            }
            Err(error) => return Err(error),
            Ok(_) if current.is_null() => Some(Vec::new()),
            Ok(plan) => {
                let plan: UpdatePlan = serde_json::from_value(plan)
                    .map_err(|error| JobError::Refused(error.to_string()))?;
                Some(plan.changes).filter(|changes| !changes.is_empty())
            }
        };
        uncreated.extend(current.is_null().then(|| (manifest.kind.clone(), manifest.name.clone())));
        Ok(changes)
    }

    /// Creates or replaces the resource. Does not wait for the operation that this may start.
    pub(crate) async fn write(&self, target: &ManifestTarget) -> Result<(), JobError> {
        self.send(target, "").await.map(drop)
    }

    async fn send(
        &self,
        ManifestTarget { plural, manifest, current }: &ManifestTarget,
        query: &str,
    ) -> Result<Value, JobError> {
        let body = Some(json!(manifest));
        match current["id"].as_str() {
            Some(id) => self.change(Method::PUT, plural, id, query, body).await,
            None => {
                let created = self.call(Method::POST, &format!("/{plural}{query}"), body).await;
                // Somebody else has been faster, and the next attempt finds the resource.
                created.map_err(|problem| job_error(&problem, problem.is(ProblemCode::NameTaken)))
            }
        }
    }

    /// Sends a request about the resource `id`. `suffix` is the rest of the path and the query.
    pub(crate) async fn change(
        &self,
        method: Method,
        plural: &str,
        id: &str,
        suffix: &str,
        body: Option<Value>,
    ) -> Result<Value, JobError> {
        let target = format!("/{plural}/{id}{suffix}");
        match self.call(method.clone(), &target, body.clone()).await {
            Err(problem) if problem.is(ProblemCode::Conflict) => {
                // Only a VM that has nothing to do refuses for good. Its work may have just ended.
                let activities = &self.find(plural, id).await?["activities"];
                if activities.as_array().is_some_and(|all| !all.is_empty()) {
                    return Err(job_error(&problem, true));
                }
                self.call(method, &target, body).await.map_err(|problem| job_error(&problem, false))
            }
            response => response.map_err(|problem| job_error(&problem, false)),
        }
    }
}

impl ManifestTarget {
    /// Puts the resource's kind and name before `error`.
    pub(crate) fn explain(manifest: &Manifest, error: JobError) -> JobError {
        let describe = |cause| format!("{} {}: {cause}", manifest.kind, manifest.name);
        match error {
            JobError::Busy(cause) => JobError::Busy(describe(cause)),
            JobError::Refused(cause) => JobError::Refused(describe(cause)),
        }
    }
}

/// Resolves the name or id of an image in `project`.
pub(crate) fn find_image(state: &State, project: &Name, text: &str) -> Result<ImageId, String> {
    let by_name =
        || Some(state.store::<ImageSpec>().by_name(project.as_str(), &text.parse().ok()?)?.meta.id);
    text.parse()
        .ok()
        .or_else(by_name)
        .ok_or_else(|| format!("project {project} has no image {text}"))
}

/// A user who is disabled may be replaced, so that says nothing about a manifest either.
pub(crate) fn job_error(problem: &Problem, is_busy: bool) -> JobError {
    let detail = problem.detail.clone();
    if is_busy || matches!(problem.status, 401 | 429 | 500..) {
        JobError::Busy(detail)
    } else {
        JobError::Refused(detail)
    }
}
