//! Terraform's resource protocol, for every [`Kind`].

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use anyhow::{Context as _, Result, ensure};
use async_trait::async_trait;
use serde_json::{Value, json};
use tf_provider::schema::Schema;
use tf_provider::value::ValueEmpty;
use tf_provider::{AttributePath, Diagnostics, Resource};

use crate::client::{Refusal, SharedCluster, attribute_steps};
use crate::field;
use crate::kinds::collection::Collection;
use crate::kinds::{Kind, user_data};
use crate::wire::{self, UNKNOWN, WireValue, text};

pub struct ApiResource {
    kind: &'static Kind,
    client: SharedCluster,
    /// The states of the existing objects that this run has seen, by [`qualified_name`].
    ///
    /// For `-replace` or a tainted object, Terraform asks the provider to plan only a creation.
    /// An entry with the same name shows that it is a replacement.
    existing: Mutex<HashMap<String, Value>>,
}

fn qualified_name(state: &Value) -> String {
    format!("{}/{}", text(&state["project"]), text(&state["name"]))
}

/// A state, and the private state, which this provider does not use.
type NewState = Option<(WireValue, ValueEmpty)>;

fn respond(state: Option<Value>) -> NewState {
    state.map(|state| (wire::encode(state), ValueEmpty::Null))
}

impl ApiResource {
    pub fn new(kind: &'static Kind, client: SharedCluster) -> Self {
        Self { kind, client, existing: Mutex::default() }
    }

    fn existing(&self) -> MutexGuard<'_, HashMap<String, Value>> {
        self.existing.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs API calls for the object that `state` describes, and reports their warnings and error.
    fn run<T>(
        &self,
        diagnostics: &mut Diagnostics,
        verb: &str,
        state: &Value,
        calls: impl FnOnce(&Collection<'_>) -> Result<T>,
    ) -> Option<T> {
        let result = self.client.get().and_then(|client| {
            let api = Collection::new(client, self.kind, state);
            let result = tokio::task::block_in_place(|| calls(&api));
            for warning in api.into_warnings() {
                diagnostics.root_warning(format!("About {}", self.subject(state)), warning);
            }
            result
        });
        result.map_err(|error| self.report(diagnostics, verb, state, &error)).ok()
    }

    fn report(&self, diagnostics: &mut Diagnostics, verb: &str, of: &Value, error: &anyhow::Error) {
        let field = error.downcast_ref().and_then(|Refusal(problem)| problem.errors.first());
        let path = field.map(|field| attribute_path(attribute_steps(field))).unwrap_or_default();
        let summary = format!("Cannot {verb} {}", self.subject(of));
        diagnostics.error(summary, format!("{error:#}"), path);
    }

    fn subject(&self, state: &Value) -> String {
        format!("{} {}", self.kind.noun, text(&state["name"]))
    }

    /// Reports whether deleting the object would lose data. Returns `None` if it is refused.
    fn check_delete(&self, diagnostics: &mut Diagnostics, verb: &str, prior: &Value) -> Option<()> {
        let checked = self.kind.lifecycle.check_delete(prior);
        let warning =
            checked.map_err(|error| self.report(diagnostics, verb, prior, &error)).ok()?;
        if let Some(warning) = warning {
            let summary = format!("The data of {} will be deleted", self.subject(prior));
            diagnostics.root_warning(summary, warning);
        }
        Some(())
    }

    fn loses_data(&self, state: &Value) -> bool {
        matches!(self.kind.lifecycle.check_delete(state), Ok(Some(_)))
    }

    /// Returns `None` if replacing the object `prior` with `planned` is refused.
    fn check_replace(
        &self,
        diagnostics: &mut Diagnostics,
        prior: &Value,
        planned: &Value,
    ) -> Option<()> {
        self.check_delete(diagnostics, "replace", prior)?;
        self.run(diagnostics, "replace", prior, |api| {
            // The deletion sees only the prior state, and would ignore a withdrawn permission.
            ensure!(
                !self.loses_data(prior) || self.loses_data(planned),
                "first apply the setting that keeps its data, by itself; if the resource is \
                 tainted, run `tofu untaint` before that"
            );
            self.kind.lifecycle.check_replace(api, prior, planned)
        })
    }

    fn plan(&self, config: &Value, prior: &Value) -> Value {
        let mut planned = field::plan(&self.kind.fields(), config, prior);
        // An existing object stays in its project if the provider's default changes.
        if planned.get("project").is_some_and(Value::is_null) {
            let default = || self.client.get().map_or(UNKNOWN, |client| &client.project);
            planned["project"] = prior["project"].as_str().unwrap_or_else(default).into();
        }
        planned
    }

    /// Converts the API's `view` into state. `prior` is null for an import.
    fn state_of(&self, view: &Value, prior: &Value) -> Value {
        let mut object = view.clone();
        for (name, value) in view["spec"].as_object().into_iter().flatten() {
            object[name] = value.clone();
        }
        field::read(&self.kind.fields(), &object, prior)
    }

    /// Fills in the values of `state` that the plan left unknown.
    fn complete(&self, api: &Collection<'_>, state: &mut Value) -> Result<()> {
        let view = self.kind.lifecycle.fetch(api, state)?;
        let actual = self.state_of(&view.context("it was deleted meanwhile")?, state);
        resolve_unknown(state, &actual);
        Ok(())
    }
}

fn resolve_unknown(state: &mut Value, actual: &Value) {
    for (name, value) in state.as_object_mut().into_iter().flatten() {
        if value == UNKNOWN {
            *value = actual[name].clone();
        }
    }
}

fn attribute_path<'a>(steps: impl Iterator<Item = &'a str>) -> AttributePath {
    steps.fold(AttributePath::root(), |path, step| match step.parse::<i64>() {
        Ok(index) => path.index(index),
        Err(_) => path.attribute(step.to_owned()),
    })
}

#[async_trait]
impl Resource for ApiResource {
    type State<'a> = WireValue;
    type PrivateState<'a> = ValueEmpty;
    type ProviderMetaState<'a> = ValueEmpty;

    fn schema(&self, _: &mut Diagnostics) -> Option<Schema> {
        Some(Schema { version: 1, block: field::schema(&self.kind.fields()) })
    }

    async fn validate<'a>(&self, diagnostics: &mut Diagnostics, config: WireValue) -> Option<()> {
        let config = wire::decode(config);
        let checked = self.kind.lifecycle.validate(&config);
        let summary = format!("Invalid {}", self.kind.noun);
        for (pointer, error) in field::validate(&self.kind.fields(), &config, "") {
            diagnostics.error(summary.clone(), error, attribute_path(pointer.split('/').skip(1)));
        }
        checked.map_err(|error| diagnostics.root_error(summary, error.to_string())).ok()
    }

    async fn read<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        prior: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> NewState {
        let prior = wire::decode(prior);
        respond(self.run(diagnostics, "read", &prior, |api| {
            let view = self.kind.lifecycle.fetch(api, &prior)?;
            let Some(view) = view else { return Ok(Value::Null) };
            let mut state = self.state_of(&view, &prior);
            user_data::refresh(api, &view, &prior, &mut state);
            self.existing().insert(qualified_name(&state), state.clone());
            Ok(state)
        }))
    }

    async fn plan_create<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        _proposed: WireValue,
        config: WireValue,
        _: ValueEmpty,
    ) -> NewState {
        let planned = self.plan(&wire::decode(config), &Value::Null);
        let replaced = self.existing().get(&qualified_name(&planned)).cloned();
        if let Some(prior) = replaced {
            self.check_replace(diagnostics, &prior, &planned)?;
        }
        if self.client.get().is_ok() {
            let lifecycle = self.kind.lifecycle;
            self.run(diagnostics, "create", &planned, |api| lifecycle.check_create(api, &planned))?;
        }
        respond(Some(planned))
    }

    async fn plan_update<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        prior: WireValue,
        _proposed: WireValue,
        config: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> Option<(WireValue, ValueEmpty, Vec<AttributePath>)> {
        let (prior, config) = (wire::decode(prior), wire::decode(config));
        // A replacement would have the configured name, which may be new.
        let successor = qualified_name(&self.plan(&config, &Value::Null));
        if !successor.contains(UNKNOWN) {
            self.existing().insert(successor, prior.clone());
        }
        let mut planned = self.plan(&config, &prior);
        let differs = |pointer: &&&str| planned.pointer(pointer) != prior.pointer(pointer);
        let changed = self.kind.immutable.iter().filter(differs);
        let replace: Vec<_> = changed.map(|it| attribute_path(it.split('/').skip(1))).collect();
        if replace.is_empty() {
            // Only its name identifies the replacement of a tainted object.
            if planned["name"] == field::IMPORTED && self.loses_data(&planned) {
                planned["name"] = config["name"].clone();
            }
            self.run(diagnostics, "plan", &prior, |api| {
                user_data::plan(api, &prior, &mut planned)?;
                self.kind.lifecycle.plan_outputs(&prior, &mut planned);
                api.preview(&prior, &planned);
                Ok(())
            })?;
        } else {
            self.check_replace(diagnostics, &prior, &planned)?;
        }
        Some((wire::encode(planned), ValueEmpty::Null, replace))
    }

    async fn plan_destroy<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        prior: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> Option<ValueEmpty> {
        self.check_delete(diagnostics, "delete", &wire::decode(prior)).map(|()| ValueEmpty::Null)
    }

    async fn create<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        planned: WireValue,
        _config: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> NewState {
        let (planned, lifecycle) = (wire::decode(planned), self.kind.lifecycle);
        let mut state = Value::Null;
        self.run(diagnostics, "create", &planned, |api| {
            let response = lifecycle.create(api, &planned)?;
            // Return the id even if a later step fails. Terraform then marks the object as tainted,
            // instead of forgetting it.
            let id = response.pointer("/operation/subject/id").unwrap_or(&response["id"]);
            state = planned.clone();
            state["id"] = id.clone();
            api.wait(&response)?;
            lifecycle.finish_create(api, &state)?;
            self.complete(api, &mut state)
        });
        resolve_unknown(&mut state, &Value::Null);
        respond(Some(state))
    }

    async fn update<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        prior: WireValue,
        planned: WireValue,
        _config: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> NewState {
        let (prior, mut state) = (wire::decode(prior), wire::decode(planned));
        let updated = self.run(diagnostics, "update", &prior, |api| {
            self.kind.lifecycle.update(api, &prior, &state)?;
            self.complete(api, &mut state)
        });
        // After a failure, the next refresh finds out which changes were made.
        respond(Some(if updated.is_some() { state } else { prior }))
    }

    async fn destroy<'a>(
        &self,
        diagnostics: &mut Diagnostics,
        prior: WireValue,
        _: ValueEmpty,
        _: ValueEmpty,
    ) -> Option<()> {
        let (prior, lifecycle) = (wire::decode(prior), self.kind.lifecycle);
        self.run(diagnostics, "delete", &prior, |api| {
            // The plan does not recognize every replacement of a tainted object, so check again.
            lifecycle.check_delete(&prior)?;
            lifecycle.delete(api, &prior)
        })
    }

    async fn import<'a>(&self, diagnostics: &mut Diagnostics, id: String) -> NewState {
        let (project, name) = id.split_once('/').map_or((None, &*id), |it| (Some(it.0), it.1));
        let wanted = json!({ "project": project, "name": name });
        respond(self.run(diagnostics, "import", &wanted, |api| {
            ensure!(
                !name.is_empty() && project != Some(""),
                "`{id}` is not NAME, ID or PROJECT/NAME"
            );
            let view = self.kind.lifecycle.fetch(api, &json!({ "id": name }))?;
            let view = view.context("it does not exist; write NAME, ID or PROJECT/NAME")?;
            Ok(self.state_of(&view, &Value::Null))
        }))
    }
}
