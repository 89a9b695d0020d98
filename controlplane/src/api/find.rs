//! Looks up objects by the id or full name in a request.

use std::fmt::Display;

use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::Kind;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_controlplane_core::store::{DEFAULT_PROJECT, Object};
use novacron_protocol::VolumeId;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{HostId, Name};

use super::http::extract::truncate;
use super::http::problem::ApiError;

/// Finds an object of `project` by id or name. An object of another project counts as missing.
/// Cluster kinds ignore `project`.
pub(crate) fn object<'a, S: Kind>(
    state: &'a State,
    project: &Name,
    text: &str,
) -> Result<&'a Object<S>, ApiError> {
    visible::<S>(state, project.as_str(), text, |object| object.meta.project == *project)
}

/// Finds an object by id, or else by name in `project`. An object of a project kind counts as
/// missing unless `is_visible` accepts it.
pub(super) fn visible<'a, S: Kind>(
    state: &'a State,
    project: &str,
    text: &str,
    is_visible: impl Fn(&Object<S>) -> bool,
) -> Result<&'a Object<S>, ApiError> {
    let store = state.store::<S>();
    let project = if S::IN_PROJECT { project } else { DEFAULT_PROJECT };
    let is_visible = |object: &&Object<S>| !S::IN_PROJECT || is_visible(object);
    let by_id = text.parse().ok().and_then(|id| store.get(id)).filter(is_visible);
    let found = by_id.or_else(|| store.by_name(project, &text.parse().ok()?).filter(is_visible));
    found.ok_or_else(|| missing(S::NOUN, text))
}

pub(crate) fn vm<'a>(state: &'a State, project: &Name, text: &str) -> Result<&'a Vm, ApiError> {
    object(state, project, text)
}

pub(crate) fn host<'a>(state: &'a State, text: &str) -> Result<&'a Host, ApiError> {
    visible(state, DEFAULT_PROJECT, text, |_: &Host| true)
}

/// Resolves an optional host id or name.
pub(crate) fn host_id(state: &State, text: Option<&str>) -> Result<Option<HostId>, ApiError> {
    text.map(|text| Ok(host(state, text)?.meta.id)).transpose()
}

/// Returns the VM's host, or an error if the VM is not placed.
pub(crate) fn host_of(vm: &Vm) -> Result<HostId, ApiError> {
    vm.status.host.ok_or_else(|| {
        let detail = format!("VM {} is not placed on a host yet", vm.meta.name);
        ApiError::new(ProblemCode::Conflict, detail).hint("see why with `vm explain`")
    })
}

/// Builds the 404 error for a missing object.
pub(crate) fn missing(kind: &str, text: impl Display) -> ApiError {
    let text = truncate(&text.to_string());
    ApiError::new(ProblemCode::NotFound, format!("there is no {kind} {text}"))
}

/// Finds a volume by id, or by name if no other volume in `project` has that name.
pub(crate) fn volume<'a>(
    state: &'a State,
    project: &Name,
    text: &str,
) -> Result<(&'a Host, &'a Volume), ApiError> {
    if let Some(found) = text.parse().ok().and_then(|id| state.volume_in(project, id)) {
        return Ok(found);
    }
    let mut named = state.volumes();
    named.retain(|_, (_, volume)| volume.is_in(project) && volume.name.as_str() == text);
    if named.len() > 1 {
        let ids: Vec<String> = named.keys().map(VolumeId::to_string).collect();
        let detail = format!("several volumes are called {text}: {}", ids.join(", "));
        return Err(ApiError::new(ProblemCode::Conflict, detail).hint("use the volume's id"));
    }
    named.into_values().next().ok_or_else(|| missing("volume", text))
}
