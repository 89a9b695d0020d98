//! The authorization decision that precedes every handler.

use novacron_api::ProblemCode;
use novacron_controlplane_core::State;
use novacron_protocol::identity::access::{AccessKind, Verb};

use super::caller::Caller;
use crate::api::http::ApiError;

/// Who may call a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
pub(crate) enum RouteAccess {
    #[display("public")]
    Public,
    /// Any authenticated user. The handler decides what they may see or change.
    #[display("authenticated")]
    Authenticated,
    #[display("{_0} {_1}")]
    Needs(Verb, AccessKind),
}

impl RouteAccess {
    /// Whether the response to a GET may hold a secret or a guest's data. Such a response is not
    /// cached, and not compressed, because its length could then reveal the secret (BREACH).
    pub(crate) const fn is_confidential(self) -> bool {
        use AccessKind::{JoinTokens, Keys, Receivers, Secrets};
        match self {
            Self::Needs(Verb::Read, kind) => {
                matches!(kind, JoinTokens | Keys | Receivers | Secrets)
            }
            Self::Needs(..) => true,
            Self::Public | Self::Authenticated => false,
        }
    }

    /// Whether the route acts in the project that the request names.
    pub(crate) const fn in_project(self) -> bool {
        matches!(self, Self::Needs(_, kind) if kind.in_project())
    }
}

/// Decides whether `caller` may call a route.
///
/// # Errors
/// 404 if the project does not exist or the caller has no permission at all in it, so that project
/// names cannot be probed. Otherwise 403 if the caller lacks the route's permission.
pub(crate) fn authorize(
    state: &State,
    caller: &Caller,
    access: RouteAccess,
) -> Result<(), ApiError> {
    let RouteAccess::Needs(verb, kind) = access else { return Ok(()) };
    let project = kind.in_project().then_some(&caller.project);
    if let Some(project) = project.filter(|it| !state.sees_project(&caller.principal, it)) {
        return Err(ApiError::new(ProblemCode::NotFound, format!("there is no project {project}"))
            .hint("list your projects with `novacron project list`, and choose one with --project")
            .audit_reason(format!("project {project} is missing or hidden from the user")));
    }
    caller.require(state, verb, kind, project)
}
