//! The table of all API routes. The axum router, the OpenAPI document and the list of resource
//! kinds are all generated from it.
//!
//! Every route belongs to a group, and a group cannot be built without an access rule. A route has
//! its group's rule unless it declares its own.

use axum::Router;
use axum::handler::Handler;
use axum::http::Method;
use axum::routing::on;
use novacron_api::PREFIX;
use novacron_api::resource::{KindInfo, ResourceVerb};
use novacron_controlplane_core::state::references::{OnDelete, REFERENCES};
use novacron_protocol::identity::access::{AccessKind, Verb};
use serde_json::{Value, json};
use utoipa::openapi::{OpenApi, RefOr, Schema};

use super::auth::authorize::RouteAccess;
use super::auth::site::SiteRule;
use super::context::SharedApi;
use super::dashboard;
use super::middleware::{GuardedHandler, method_not_allowed};

/// Builds an array of [`Route`]s from handlers that have a `#[utoipa::path]` attribute.
macro_rules! routes {
    ($($handler:path),+ $(,)?) => {
        [$({
            #[derive(utoipa::OpenApi)]
            #[openapi(paths($handler))]
            struct Document;
            $crate::api::routes::Route::annotated(<Document as utoipa::OpenApi>::openapi(), $handler)
        }),+]
    };
}
pub(crate) use routes;

/// An API route: an HTTP method and path, with its handler and OpenAPI description.
pub(crate) struct Route {
    pub(crate) method: Method,
    pub(crate) path: String,
    pub(crate) handler: GuardedHandler,
    /// This route's OpenAPI description, without the errors and parameters common to all routes.
    pub(crate) operation: Value,
    /// The JSON schemas that this route's OpenAPI description refers to, each with its name.
    pub(crate) schemas: Vec<(String, RefOr<Schema>)>,
    /// Overrides the access rule of the route's group.
    access: Option<RouteAccess>,
}

impl Route {
    pub(crate) fn new(
        method: Method,
        path: String,
        handler: GuardedHandler,
        operation: Value,
    ) -> Self {
        Self { method, path, handler, operation, schemas: Vec::new(), access: None }
    }

    /// Builds the route for `handler`. The HTTP method and path come from `document`, which must
    /// contain a single OpenAPI operation.
    pub(crate) fn annotated<T>(document: OpenApi, handler: impl Handler<T, SharedApi>) -> Self {
        Self::from_document(document, GuardedHandler::new(handler))
    }

    fn from_document(mut document: OpenApi, handler: GuardedHandler) -> Self {
        let (path, item) = document.paths.paths.pop_first().expect("the route has an OpenAPI path");
        let methods = [Method::GET, Method::POST, Method::PUT, Method::DELETE].into_iter();
        let mut methods = methods.zip([item.get, item.post, item.put, item.delete]);
        let (method, operation) = methods.find(|it| it.1.is_some()).expect("a path has a method");
        let schemas = document.components.into_iter().flat_map(|it| it.schemas).collect();
        Self { schemas, ..Self::new(method, path, handler, json!(operation)) }
    }

    /// Declares that the handler honours `If-Match`.
    pub(crate) fn conditional(mut self) -> Self {
        self.handler.rule.conditional = true;
        self
    }

    /// Declares that the handler streams the request body, so the middleware must not buffer it.
    pub(crate) fn streamed(mut self) -> Self {
        self.handler.rule.streams_body = true;
        self
    }

    /// Declares that browsers navigate to the route, and must see its errors on the login page.
    pub(crate) fn browser_login(mut self) -> Self {
        self.handler.rule.browser_login = true;
        self
    }

    /// Makes the route require permission for VM console access instead of the permission implied
    /// by its HTTP method.
    pub(crate) fn console(self) -> Self {
        self.needs(Verb::Connect, AccessKind::Vms)
    }

    /// Makes the route require this permission instead of its group's.
    pub(crate) fn needs(self, verb: Verb, kind: AccessKind) -> Self {
        Self { access: Some(RouteAccess::Needs(verb, kind)), ..self }
    }

    /// Opens the route to every authenticated user. The handler must check permissions itself.
    pub(crate) fn any_user(self) -> Self {
        Self { access: Some(RouteAccess::Authenticated), ..self }
    }

    /// Opens the route to unauthenticated clients.
    pub(crate) fn public(self) -> Self {
        Self { access: Some(RouteAccess::Public), ..self }
    }

    /// Replaces the handler of a generic route, keeping its rule and OpenAPI description.
    pub(crate) fn handled_by<T>(self, handler: impl Handler<T, SharedApi>) -> Self {
        let mut handler = GuardedHandler::new(handler);
        handler.rule = self.handler.rule;
        Self { handler, ..self }
    }
}

/// Routes that share an OpenAPI tag and a default access rule.
pub(crate) struct RouteGroup {
    /// OpenAPI tag of the routes in this group. A resource kind uses its plural name, such as
    /// `vms`.
    pub(crate) tag: &'static str,
    pub(crate) routes: Vec<Route>,
    /// Singular name of the resource kind that this route group serves, if any.
    kind: Option<String>,
    /// The rule for GET routes. For other methods, the verb becomes `write` or `delete`.
    access: RouteAccess,
}

impl RouteGroup {
    /// Creates an empty group for routes that need no authentication.
    pub(crate) fn public(tag: &'static str) -> Self {
        Self { tag, routes: Vec::new(), kind: None, access: RouteAccess::Public }
    }

    /// Creates an empty group for routes that every authenticated user may call.
    pub(crate) fn authenticated(tag: &'static str) -> Self {
        Self { access: RouteAccess::Authenticated, ..Self::public(tag) }
    }

    /// Creates an empty group for authenticated routes that do not belong to a resource kind.
    pub(crate) fn new(tag: &'static str, access: AccessKind) -> Self {
        Self { access: RouteAccess::Needs(Verb::Read, access), ..Self::public(tag) }
    }

    /// Creates an empty group for the routes of one resource kind.
    pub(crate) fn kind(name: &str, plural: &'static str, access: AccessKind) -> Self {
        Self { kind: Some(name.to_owned()), ..Self::new(plural, access) }
    }

    pub(crate) fn with(mut self, routes: impl IntoIterator<Item = Route>) -> Self {
        for mut route in routes {
            let verb = match route.method {
                Method::GET => Verb::Read,
                Method::DELETE => Verb::Delete,
                _ => Verb::Write,
            };
            let access = route.access.unwrap_or(match self.access {
                RouteAccess::Needs(_, kind) => RouteAccess::Needs(verb, kind),
                other => other,
            });
            route.handler.rule.access = access;
            route.handler.rule.site = SiteRule::of(&route.method, &route.path);
            route.handler.rule.spans_projects =
                verb == Verb::Read && access.in_project() && !route.path.contains('{');
            self.routes.push(route);
        }
        self
    }

    /// Classifies `route` as list, create, get, update or delete. Returns `None` for any other
    /// route.
    pub(crate) fn verb_of(&self, route: &Route) -> Option<ResourceVerb> {
        let rest = route.path.strip_prefix(&format!("{PREFIX}/{}", self.tag))?;
        let is_object = rest == format!("/{{{}}}", self.kind.as_ref()?);
        match route.method {
            Method::GET if rest.is_empty() => Some(ResourceVerb::List),
            Method::POST if rest.is_empty() => Some(ResourceVerb::Create),
            Method::GET if is_object => Some(ResourceVerb::Get),
            Method::PUT if is_object => Some(ResourceVerb::Update),
            Method::DELETE if is_object => Some(ResourceVerb::Delete),
            _ => None,
        }
    }
}

fn push_after_targets(kind: &KindInfo, all: &[KindInfo], ordered: &mut Vec<KindInfo>) {
    if ordered.contains(kind) {
        return;
    }
    // The target of a reference that outlives it need not exist first.
    let needed = REFERENCES.iter().filter(|reference| reference.on_delete != OnDelete::Keep);
    for reference in needed.filter(|reference| reference.from.to_string() == kind.name) {
        if let Some(target) = all.iter().find(|target| target.name == reference.to.to_string()) {
            push_after_targets(target, all, ordered);
        }
    }
    ordered.push(kind.clone());
}

/// All routes of the API.
pub(crate) struct RouteTable(pub(crate) Vec<RouteGroup>);

impl RouteTable {
    /// Lists the resource kinds in the order in which `novacron apply` creates them: that of their
    /// registration, except that a kind follows those that it refers to.
    pub(crate) fn kinds(&self) -> Vec<KindInfo> {
        let info = |group: &RouteGroup| {
            let verbs = group.routes.iter().filter_map(|route| group.verb_of(route)).collect();
            Some(KindInfo { name: group.kind.clone()?, plural: group.tag.to_owned(), verbs })
        };
        let registered = Vec::from_iter(self.0.iter().filter_map(info));
        let mut ordered = Vec::new();
        for kind in &registered {
            push_after_targets(kind, &registered, &mut ordered);
        }
        ordered
    }

    pub(crate) fn into_router(self) -> Router<SharedApi> {
        let mut router = Router::new().fallback(GuardedHandler::fallback(dashboard::serve));
        for route in self.0.into_iter().flat_map(|group| group.routes) {
            let method = route.method.try_into().expect("routes use standard methods");
            router = router.route(&route.path, on(method, route.handler.at(&route.path)));
        }
        router.method_not_allowed_fallback(GuardedHandler::fallback(method_not_allowed))
    }
}
