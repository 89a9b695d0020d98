//! The API routes that all kinds share, and waiting for operations.

use std::cell::RefCell;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use novacron_api::ProblemCode;
use novacron_client::{ApiRequest, Method, encode};
use serde_json::{Value, json};

use super::{Kind, redaction};
use crate::client::{Cluster, Refusal, attribute_steps, is_problem};
use crate::wire::{self, items, text};
use crate::{field, interrupt};

pub const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often an update is tried if the object changes between reading and writing it.
const UPDATE_ATTEMPTS: u32 = 5;
/// Fields whose validity depends on objects that the same plan may create, change or delete.
const DEPENDENT_FIELDS: [&str; 6] =
    ["networks", "volume", "projects", "link", "subnets", "forwards"];

/// The objects of one kind in one project.
pub struct Collection<'a> {
    pub client: &'a Cluster,
    pub kind: &'static Kind,
    pub project: String,
    warnings: RefCell<Vec<String>>,
}

impl<'a> Collection<'a> {
    /// Selects the project that `state` names, or else the provider's.
    pub fn new(client: &'a Cluster, kind: &'static Kind, state: &Value) -> Self {
        let key = if kind.name == "project" { "name" } else { "project" };
        let project = state[key].as_str().unwrap_or(&client.project).to_owned();
        Self { client, kind, project, warnings: RefCell::default() }
    }

    /// Returns another kind's collection in the same project.
    pub fn sibling(&self, kind: &'static Kind) -> Self {
        Self::new(self.client, kind, &json!({ "project": self.project }))
    }

    pub fn warn(&self, warning: impl Into<String>) {
        self.warnings.borrow_mut().push(warning.into());
    }

    pub fn into_warnings(self) -> Vec<String> {
        self.warnings.into_inner()
    }

    /// Adds this project to `target`, a path and query relative to `/api/v1`.
    pub fn scoped(&self, target: &str) -> String {
        let separator = if target.contains('?') { '&' } else { '?' };
        match self.kind.has_outer("project") {
            true => format!("{target}{separator}project={}", encode(&self.project)),
            false => target.to_owned(),
        }
    }

    /// Sends a request. `path` is relative to the collection.
    pub fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        self.call_at(method, &format!("/{}{path}", self.kind.plural), body)
    }

    fn call_at(&self, method: Method, target: &str, body: Option<&Value>) -> Result<Value> {
        let request = ApiRequest::new(method, &self.scoped(target));
        let response = self.client.send(&body.into_iter().fold(request, ApiRequest::json));
        if response.as_ref().is_err_and(|error| is_problem(error, ProblemCode::NotFound)) {
            self.check_visible()?;
        }
        response
    }

    /// Fails if the project may be hidden from the caller. The API then also responds with
    /// `not-found`, which must not be taken for a deletion.
    fn check_visible(&self) -> Result<()> {
        if !self.kind.has_outer("project") && self.kind.name != "project" {
            return Ok(());
        }
        let ask = |route: &str| {
            let target = format!("/auth/{route}project={}", encode(&self.project));
            self.client.send(&ApiRequest::get(&target))
        };
        // A role in the project reveals its objects, even without the permission `read projects`.
        ensure!(
            ask("can-i?verb=read&kind=projects&")?["allowed"] == true
                || self.kind.has_outer("project")
                    && items(&ask("permissions?")?["project"]).next().is_some(),
            "project {} is not visible to this token; use a token with access to it, or, if the \
             project was deleted, run `tofu state rm`",
            self.project
        );
        Ok(())
    }

    pub fn get(&self, id_or_name: &str) -> Result<Option<Value>> {
        match self.call(Method::GET, &format!("/{}", encode(id_or_name)), None) {
            Err(error) if is_problem(&error, ProblemCode::NotFound) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Returns the first object that `is_wanted` accepts.
    pub fn find(&self, is_wanted: impl Fn(&Value) -> bool) -> Result<Option<Value>> {
        self.find_in(self.kind.plural, is_wanted)
    }

    /// Like [`Self::find`], in the collection `plural` of the same project.
    pub fn find_in(
        &self,
        plural: &str,
        is_wanted: impl Fn(&Value) -> bool,
    ) -> Result<Option<Value>> {
        let mut query = "?limit=1000".to_owned();
        loop {
            let page = match self.call_at(Method::GET, &format!("/{plural}{query}"), None) {
                Err(error) if is_problem(&error, ProblemCode::NotFound) => return Ok(None),
                page => page?,
            };
            match (items(&page["items"]).find(|it| is_wanted(it)), page["next_page_token"].as_str())
            {
                (None, Some(token)) => query = format!("?limit=1000&page_token={}", encode(token)),
                (found, _) => return Ok(found.cloned()),
            }
        }
    }

    /// Builds the body that gives the object `state`. `view` is null for a new object.
    pub fn manifest(&self, state: &Value, view: &Value) -> Value {
        let mut spec = field::write(self.kind.spec, state, &view["spec"]);
        redaction::keep_secret_text(self.kind, &view["spec"], &mut spec);
        let name = view.get("name").unwrap_or(&state["name"]);
        let mut manifest = json!({ "name": name, "spec": spec });
        if self.kind.has_outer("labels") {
            manifest["labels"] = state["labels"].clone();
        }
        manifest
    }

    fn needs_put(&self, prior: &Value, planned: &Value) -> bool {
        let mut names = self.kind.spec.iter().map(|field| field.name).chain(["labels"]);
        names.any(|name| prior[name] != planned[name])
    }

    /// Replaces the spec and labels if they differ, and waits for the operation.
    pub fn update(&self, prior: &Value, planned: &Value) -> Result<()> {
        if !self.needs_put(prior, planned) {
            return Ok(());
        }
        let (id, mut attempts) = (text(&prior["id"]), 0);
        loop {
            let view = self.get(id)?.context("it no longer exists")?;
            let (target, body) =
                (format!("/{}/{id}", self.kind.plural), self.manifest(planned, &view));
            let etag = serde_json::from_value(view["etag"].clone())?;
            attempts += 1;
            match self.client.send(&ApiRequest::replace(&self.scoped(&target), &body, etag)) {
                Err(error)
                    if is_problem(&error, ProblemCode::PreconditionFailed)
                        && attempts < UPDATE_ATTEMPTS => {}
                response => return self.wait(&response?),
            }
        }
    }

    /// Asks what replacing the object of `view` with `manifest` would do.
    pub fn dry_run(&self, view: &Value, manifest: &Value) -> Result<Value> {
        self.call(Method::PUT, &format!("/{}?dry_run=true", text(&view["id"])), Some(manifest))
    }

    fn is_known(&self, planned: &Value) -> bool {
        let names = self.kind.spec.iter().map(|field| field.name);
        names.chain(["name", "project", "labels"]).all(|name| wire::is_known(&planned[name]))
    }

    /// Tries a creation as a dry run, if its values are known.
    ///
    /// # Errors
    /// If the API rejects a field for a cause that no other change in the plan can remove.
    pub fn preview_create(&self, planned: &Value) -> Result<()> {
        // A dry run in a project that does not exist yet would be logged as a denied write.
        if !self.is_known(planned) || self.call(Method::GET, "?limit=1", None).is_err() {
            return Ok(());
        }
        let is_final = |Refusal(problem): &Refusal| {
            let mut errors = problem.errors.iter();
            problem.is(ProblemCode::InvalidRequest)
                && errors.any(|error| {
                    !attribute_steps(error).any(|step| DEPENDENT_FIELDS.contains(&step))
                })
        };
        match self.call(Method::POST, "?dry_run=true", Some(&self.manifest(planned, &Value::Null)))
        {
            Err(error) if error.downcast_ref().is_some_and(is_final) => Err(error),
            _ => Ok(()),
        }
    }

    /// Warns about the side effects of a planned update. A refusal is also only a warning, because
    /// another change in the same plan, such as a higher quota, may remove its cause.
    pub fn preview(&self, prior: &Value, planned: &Value) {
        if !self.is_known(planned) || !self.needs_put(prior, planned) {
            return;
        }
        let Ok(Some(view)) = self.get(text(&prior["id"])) else { return };
        match self.dry_run(&view, &self.manifest(planned, &view)) {
            Ok(plan) => items(&plan["warnings"]).for_each(|warning| self.warn(text(warning))),
            Err(error) => self.warn(format!("NovaCron would refuse this change now: {error:#}")),
        }
    }

    /// Deletes an object unless it is already gone, and waits for the operation.
    pub fn delete(&self, id: &str, query: &str) -> Result<()> {
        match self.call(Method::DELETE, &format!("/{id}{query}"), None) {
            Err(error) if is_problem(&error, ProblemCode::NotFound) => Ok(()),
            response => self.wait(&response?),
        }
    }

    /// Reports the warnings in `response`, and waits for the operation that it started, if any.
    ///
    /// # Errors
    /// If the operation fails, is cancelled, or outlasts the provider's timeout.
    pub fn wait(&self, response: &Value) -> Result<()> {
        items(&response["warnings"]).for_each(|warning| self.warn(text(warning)));
        let Some(id) = response["operation"]["id"].as_str() else { return Ok(()) };
        self.poll(|| {
            let target = format!("/operations/{id}?wait_ms=2000");
            let operation = self.client.send(&ApiRequest::get(&self.scoped(&target)))?;
            let reason = operation["reason"].as_str();
            let describe = |how| format!("operation {id} {how}: {}", reason.unwrap_or("no reason"));
            match text(&operation["status"]) {
                "running" => return Ok(Some(describe("is still running"))),
                "done" => reason.into_iter().for_each(|warning| self.warn(warning)),
                "cancelled" => bail!(describe("was cancelled")),
                _ => bail!(describe("failed")),
            }
            Ok(None)
        })
    }

    /// Calls `pending` until it no longer returns what it is waiting for.
    ///
    /// # Errors
    /// If `pending` fails, the provider's timeout passes, or the user presses Ctrl-C.
    pub fn poll(&self, mut pending: impl FnMut() -> Result<Option<String>>) -> Result<()> {
        let (started, timeout) = (Instant::now(), self.client.timeout);
        while let Some(reason) = pending()? {
            ensure!(!interrupt::is_requested(), "interrupted: {reason}");
            ensure!(started.elapsed() < timeout, "timeout after {} s: {reason}", timeout.as_secs());
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
