//! Looks up objects by the id or full name in a request path.

use std::fmt::Display;
use std::str::FromStr;

use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::host::Host;
use novacron_controlplane_core::resources::image::Image;
use novacron_controlplane_core::resources::member::Member;
use novacron_controlplane_core::resources::operation::Operation;
use novacron_controlplane_core::resources::user::User;
use novacron_controlplane_core::resources::vm::Vm;
use novacron_protocol::api::ProblemCode;
use novacron_protocol::storage::volume::Volume;
use novacron_protocol::{HostId, ImageId, MemberId, TokenId, UserId, VmId};

use super::http::extract::truncate;
use super::http::problem::ApiError;

pub(crate) fn vm<'a>(state: &'a State, text: &str) -> Result<&'a Vm, ApiError> {
    by_id_or_name(text, |id| state.vm(id), |name| state.vm_by_name(&name)).or_missing("VM", text)
}

pub(crate) fn host<'a>(state: &'a State, text: &str) -> Result<&'a Host, ApiError> {
    by_id_or_name(text, |id| state.host(id), |name| state.host_by_name(&name))
        .or_missing("host", text)
}

pub(crate) fn image<'a>(state: &'a State, text: &str) -> Result<&'a Image, ApiError> {
    by_id_or_name(text, |id| state.image(id), |name| state.image_by_name(&name))
        .or_missing("image", text)
}

pub(crate) fn member<'a>(state: &'a State, text: &str) -> Result<&'a Member, ApiError> {
    let by_name = |name| state.members().find(|member| member.name == name);
    by_id_or_name(text, |id| state.member(id), by_name).or_missing("member", text)
}

pub(crate) fn user<'a>(state: &'a State, text: &str) -> Result<&'a User, ApiError> {
    let by_name = |name| state.users().find(|user| user.name == name);
    by_id_or_name(text, |id| state.user(id), by_name).or_missing("user", text)
}

pub(crate) fn operation<'a>(state: &'a State, text: &str) -> Result<&'a Operation, ApiError> {
    text.parse().ok().and_then(|id| state.operation(id)).or_missing("operation", text)
}

pub(crate) fn volume<'a>(state: &'a State, text: &str) -> Result<(&'a Host, &'a Volume), ApiError> {
    text.parse().ok().and_then(|id| state.volume(id)).ok_or_else(|| missing("volume", text))
}

pub(crate) fn token(text: &str) -> Result<TokenId, ApiError> {
    text.parse().ok().or_missing("token", text)
}

/// An id type that can be resolved from an object's name.
pub(crate) trait Named: FromStr {
    fn named(state: &State, text: &str) -> Result<Self, ApiError>;
}

impl Named for VmId {
    fn named(state: &State, text: &str) -> Result<Self, ApiError> {
        vm(state, text).map(|vm| vm.id)
    }
}

impl Named for HostId {
    fn named(state: &State, text: &str) -> Result<Self, ApiError> {
        host(state, text).map(|host| host.id)
    }
}

impl Named for ImageId {
    fn named(state: &State, text: &str) -> Result<Self, ApiError> {
        image(state, text).map(|image| image.id)
    }
}

impl Named for MemberId {
    fn named(state: &State, text: &str) -> Result<Self, ApiError> {
        member(state, text).map(|member| member.id)
    }
}

impl Named for UserId {
    fn named(state: &State, text: &str) -> Result<Self, ApiError> {
        user(state, text).map(|user| user.id)
    }
}

/// Builds the 404 error for a missing object.
pub(crate) fn missing(kind: &str, text: impl Display) -> ApiError {
    let text = truncate(&text.to_string());
    ApiError::new(ProblemCode::NotFound, format!("there is no {kind} {text}"))
}

fn by_id_or_name<'a, I: FromStr, N: FromStr, T>(
    text: &str,
    by_id: impl FnOnce(I) -> Option<&'a T>,
    by_name: impl FnOnce(N) -> Option<&'a T>,
) -> Option<&'a T> {
    let found = text.parse().ok().and_then(by_id);
    found.or_else(|| text.parse().ok().and_then(by_name))
}

trait OrMissing<T> {
    fn or_missing(self, kind: &str, text: &str) -> Result<T, ApiError>;
}

impl<T> OrMissing<T> for Option<T> {
    fn or_missing(self, kind: &str, text: &str) -> Result<T, ApiError> {
        self.ok_or_else(|| missing(kind, text))
    }
}
