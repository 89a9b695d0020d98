//! The single authorization decision for all API requests.

use novacron_controlplane_core::resources::user::{Role, User};
use novacron_controlplane_core::store::DEFAULT_PROJECT;
use novacron_protocol::api::ProblemCode;

use crate::api::find;
use crate::api::http::ApiError;

/// The kind of access that an API request needs, such as read or delete. It is used to look up the
/// minimum role that the user must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AccessVerb {
    Read,
    /// Create or update an object, or perform an action such as `start`.
    Write,
    Delete,
    /// Open a VM's console. This is separate from `Read`, because a console may show passwords.
    Connect,
}

/// The minimum roles for the actions on one resource kind.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KindPolicy {
    pub(crate) read: Role,
    pub(crate) write: Role,
    pub(crate) delete: Role,
}

impl KindPolicy {
    /// Access policy under which reading needs the viewer role and changes need the operator role.
    pub(crate) const WORKLOAD: Self = Self::new(Role::Viewer, Role::Operator);
    /// Access policy under which reading needs the viewer role and changes need the admin role.
    pub(crate) const INFRASTRUCTURE: Self = Self::new(Role::Viewer, Role::Admin);
    /// Access policy under which both reading and changes need the admin role.
    pub(crate) const CREDENTIALS: Self = Self::new(Role::Admin, Role::Admin);

    const fn new(read: Role, write: Role) -> Self {
        Self { read, write, delete: write }
    }

    pub(crate) const fn required_role(self, verb: AccessVerb) -> Role {
        match verb {
            AccessVerb::Read => self.read,
            AccessVerb::Write | AccessVerb::Connect => self.write,
            AccessVerb::Delete => self.delete,
        }
    }
}

/// Decides whether `user` may perform `verb` on objects of a kind in `project`.
///
/// # Errors
/// 403 if the user's role is too low, and 404 if the project does not exist.
pub(crate) fn authorize(
    user: &User,
    verb: AccessVerb,
    kind: KindPolicy,
    project: &str,
) -> Result<(), ApiError> {
    let (name, role, required) = (&user.meta.name, user.spec.role, kind.required_role(verb));
    if role < required {
        let detail = format!("user {name} has the role {role}; this request needs {required}");
        let hint = format!("use the token of a user with the role {required}");
        return Err(ApiError::new(ProblemCode::Forbidden, detail).hint(hint));
    }
    if project == DEFAULT_PROJECT { Ok(()) } else { Err(find::missing("project", project)) }
}
