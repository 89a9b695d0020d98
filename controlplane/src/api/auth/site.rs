//! Authorizes a request by a role in a site.
//!
//! Such a role opens only the routes in [`SITE_ROUTES`]. A route belongs there if it reveals and
//! changes nothing but the object in its path, or if it is a list that checks each item. If its body
//! can name other objects, its handler must check them when [`Caller::by_site`] is set.

use axum::http::Method;
use novacron_api::{PREFIX, ProblemCode};
use novacron_controlplane_core::State;
use novacron_controlplane_core::resources::backup::catalog::BackupSpec;
use novacron_controlplane_core::resources::backup::repository::RepositorySpec;
use novacron_controlplane_core::resources::host::HostSpec;
use novacron_controlplane_core::resources::identity::access::Permissions;
use novacron_controlplane_core::resources::operation::OperationSpec;
use novacron_controlplane_core::resources::pool::StoragePoolSpec;
use novacron_controlplane_core::resources::{Kind, ResourceId};
use novacron_controlplane_core::store::Object;
use novacron_protocol::Name;
use novacron_protocol::identity::access::Verb;
use novacron_protocol::network::NetworkSpec;
use novacron_protocol::site::SiteSpec;
use novacron_protocol::vm::VmSpec;

use super::authorize::RouteAccess;
use super::caller::{Caller, SiteAdmission};
use crate::api::find;
use crate::api::http::ApiError;

/// Finds an object by the request's project and an id or name.
type Lookup = fn(&State, &Name, &str) -> Option<ResourceId>;

/// The kinds that a role in a site may list and show, each with the actions that it opens.
const SITE_ROUTES: &[(&str, Lookup, &[&str])] = &[
    ("sites", lookup::<SiteSpec>, &["uplink"]),
    ("networks", lookup::<NetworkSpec>, &[]),
    ("pools", lookup::<StoragePoolSpec>, &[]),
    ("repositories", lookup::<RepositorySpec>, &[]),
    ("operations", lookup::<OperationSpec>, &[]),
    ("backups", lookup::<BackupSpec>, &["restore"]),
    ("hosts", lookup::<HostSpec>, &["cordon", "uncordon", "drain", "confirm-down"]),
    ("vms", lookup::<VmSpec>, VM_ACTIONS),
];

const VM_ACTIONS: &[&str] = &[
    "start",
    "stop",
    "restart",
    "reset",
    "pause",
    "resume",
    "migrate",
    "migration",
    "explain",
    "guest",
    "console",
    "serial",
    "vnc",
    "tcp",
    "screenshot",
    "exec",
    "file",
    "backups",
    "spec",
];

/// How a route treats roles in sites.
#[derive(Debug, Clone, Copy)]
pub(crate) enum SiteRule {
    /// The route cannot tell the site, so such roles do not count.
    Closed,
    /// The handler returns only the items of the caller's sites.
    List,
    /// The site is that of the object in the path, which is in the collection of this name.
    Object(&'static str, Lookup),
}

impl SiteRule {
    /// Returns the rule for the route with this path template.
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        let mut segments = path.strip_prefix(PREFIX).unwrap_or_default().splitn(4, '/').skip(1);
        let (plural, object, action) = (segments.next(), segments.next(), segments.next());
        let is_get = *method == Method::GET;
        let Some(&(name, lookup, actions)) = SITE_ROUTES.iter().find(|it| Some(it.0) == plural)
        else {
            let is_list =
                is_get && matches!(plural, Some("events" | "vm-search")) && object.is_none();
            return if is_list { Self::List } else { Self::Closed };
        };
        let is_open = is_get || (name == "vms" && *method == Method::PUT);
        match object {
            None if is_get => Self::List,
            Some(object)
                if object.starts_with('{')
                    && action.map_or(is_open, |it| actions.contains(&it)) =>
            {
                Self::Object(name, lookup)
            }
            _ => Self::Closed,
        }
    }
}

fn lookup<S: Kind>(state: &State, project: &Name, text: &str) -> Option<ResourceId> {
    let is_visible = |object: &Object<S>| S::project(object).is_none_or(|own| own == project);
    let object = find::visible::<S>(state, project.as_str(), text, is_visible).ok()?;
    Some(S::resource_id(object.meta.id))
}

/// Decides a request that the caller's other roles have refused with `denial`. `target` is the first
/// parameter in its path.
///
/// # Errors
/// 404 for an object that the caller may not read, as for a missing one. Otherwise 403, or `denial`
/// if the caller has no role in any site.
pub(crate) fn authorize_by_site(
    state: &State,
    caller: &Caller,
    access: RouteAccess,
    rule: SiteRule,
    target: &str,
    denial: ApiError,
) -> Result<SiteAdmission, ApiError> {
    let held = state.permissions_in_any_site(&caller.principal);
    let RouteAccess::Needs(verb, kind) = access else { return Err(denial) };
    let project = kind.in_project().then_some(&caller.project);
    // This error is the same whether or not the project exists.
    let refusal = match caller.require(state, verb, kind, project) {
        Err(refusal) if held != Permissions::NONE => refusal,
        _ => return Err(denial),
    };
    let (plural, lookup) = match rule {
        _ if !held.contains(verb, kind) => return Err(refusal),
        SiteRule::Closed => {
            let hint = "a role in a site does not cover this request; it needs a role in the \
                        project or the cluster";
            return Err(refusal.hint(hint));
        }
        SiteRule::List => return Ok(SiteAdmission::List),
        SiteRule::Object(plural, lookup) => (plural, lookup),
    };
    let missing = || find::missing(plural.replace("ies", "y").trim_end_matches('s'), target);
    let id = lookup(state, &caller.project, target).ok_or_else(missing)?;
    if caller.may_in_site_of(state, verb, kind, id) {
        return Ok(SiteAdmission::Object(id));
    }
    let may_read = caller.may(state, Verb::Read, kind, state.project_of(id))
        || caller.may_in_site_of(state, Verb::Read, kind, id);
    match may_read {
        true => Err(refusal),
        false => {
            Err(missing().audit_reason(format!("{} {id} is outside the user's sites", id.kind())))
        }
    }
}

/// Builds the 403 error for a request on an open route that asks for more than a site's role covers.
pub(crate) fn beyond_site(caller: &Caller, action: &str) -> ApiError {
    ApiError::new(ProblemCode::Forbidden, format!("a role in a site cannot {action}"))
        .hint(format!("this needs a role in project {}", caller.project))
}
