//! Generic list, get, create, update and delete routes for resources, with their OpenAPI
//! descriptions.
//!
//! Each resource kind combines the generic routes that fit it with hand-written ones. The
//! conformance test checks that all kinds behave alike.

pub(crate) mod handlers;
mod kind;

use axum::handler::Handler;
use axum::http::Method;
use novacron_api::PREFIX;
use novacron_api::resource::{ResourceVerb, UpdatePlan, UsedBy};
use novacron_protocol::{Labels, Name};
use serde::Serialize;
use serde_json::{Value, json};
use utoipa::ToSchema;

use super::context::SharedApi;
use super::middleware::GuardedHandler;
use super::routes::{Route, RouteGroup};

pub(crate) use kind::{ApiKind, Creatable, NewObject, Updatable};

/// Creates an empty route group with the name and access policy of resource kind `S`.
pub(crate) fn group<S: ApiKind>() -> RouteGroup {
    RouteGroup::kind(&S::KIND.to_string(), S::PLURAL, S::ACCESS)
}

pub(crate) fn list<S: ApiKind>() -> Route {
    let mut route = route::<S, _>(ResourceVerb::List, handlers::list::<S>);
    let items = json!({ "type": "array", "items": reference::<S::View>(&mut route) });
    let properties = json!({ "items": items, "next_page_token": { "type": "string" } });
    let page = json!({ "type": "object", "required": ["items"], "properties": properties });
    respond(route, "200", "A page of objects", &page)
}

pub(crate) fn get<S: ApiKind>() -> Route {
    let mut route = route::<S, _>(ResourceVerb::Get, handlers::get::<S>);
    let view = reference::<S::View>(&mut route);
    respond(route, "200", "The object", &view)
}

pub(crate) fn used_by<S: ApiKind>() -> Route {
    let path = format!("{PREFIX}/{}/{{{}}}/used-by", S::PLURAL, S::KIND);
    let summary = format!("List the objects that refer to one {}.", S::NOUN);
    let operation = json!({ "operationId": "used_by", "summary": summary });
    let mut route =
        Route::new(Method::GET, path, GuardedHandler::new(handlers::used_by::<S>), operation);
    let body = reference::<UsedBy>(&mut route);
    respond(route, "200", "The objects", &body)
}

pub(crate) fn create<S: Creatable>() -> Route {
    create_with::<S, _, _>(handlers::create::<S>, &S::example())
}

/// Returns a create route with its own handler. `example` is a valid spec as clients send it.
pub(crate) fn create_with<S: ApiKind, Input: Serialize + ToSchema, T>(
    handler: impl Handler<T, SharedApi>,
    example: &Input,
) -> Route {
    let mut route = with_manifest::<Input>(route::<S, _>(ResourceVerb::Create, handler));
    route.operation["requestBody"]["content"]["application/json"]["example"] =
        json!({ "name": "example", "spec": example });
    let view = reference::<S::View>(&mut route);
    let token = json!({ "type": "string", "description": "A credential, returned only once" });
    let created = json!({ "allOf": [view, { "properties": { "token": token } }] });
    respond(respond(route, "201", "The new object", &created), "200", "The object (dry run)", &view)
}

pub(crate) fn update<S: Updatable>() -> Route {
    update_with::<S, S::Input, _>(handlers::update::<S>)
}

/// Returns an update route with its own handler. `Input` is the spec as clients send it.
pub(crate) fn update_with<S: ApiKind, Input: ToSchema, T>(
    handler: impl Handler<T, SharedApi>,
) -> Route {
    let mut route = with_manifest::<Input>(route::<S, _>(ResourceVerb::Update, handler));
    let either = [reference::<S::View>(&mut route), reference::<UpdatePlan>(&mut route)];
    let schema = json!({ "oneOf": either });
    respond(route.conditional(), "200", "The object, or the changes of a dry run", &schema)
}

pub(crate) fn delete<S: ApiKind>() -> Route {
    let mut route = route::<S, _>(ResourceVerb::Delete, handlers::delete::<S>);
    route.operation["responses"]["204"] = json!({ "description": "The object was deleted" });
    route.conditional()
}

fn route<S: ApiKind, T>(verb: ResourceVerb, handler: impl Handler<T, SharedApi>) -> Route {
    named_route([&S::KIND.to_string(), S::PLURAL, S::NOUN], verb, GuardedHandler::new(handler))
}

/// The part of [`route`] that is compiled once for all kinds.
fn named_route(
    [kind, plural, noun]: [&str; 3],
    verb: ResourceVerb,
    handler: GuardedHandler,
) -> Route {
    let all = format!("{PREFIX}/{plural}");
    let one = format!("{all}/{{{kind}}}");
    let (method, path, summary) = match verb {
        ResourceVerb::List => (Method::GET, all, format!("List the {plural}.")),
        ResourceVerb::Get => (Method::GET, one, format!("Show one {noun}.")),
        ResourceVerb::Create => (Method::POST, all, format!("Create one {noun}.")),
        ResourceVerb::Update => (Method::PUT, one, format!("Update one {noun} from a manifest.")),
        ResourceVerb::Delete => (Method::DELETE, one, format!("Delete one {noun}.")),
    };
    let operation = json!({ "operationId": verb, "summary": summary });
    Route::new(method, path, handler, operation)
}

/// Adds the resource manifest request body and the `dry_run` parameter to a route's OpenAPI
/// description.
fn with_manifest<Input: ToSchema>(mut route: Route) -> Route {
    let (name, labels) = (reference::<Name>(&mut route), reference::<Labels>(&mut route));
    let spec = reference::<Input>(&mut route);
    let properties = json!({ "name": name, "labels": labels, "spec": spec });
    let schema = json!({
        "type": "object", "required": ["name", "spec"], "properties": properties,
        "additionalProperties": false,
    });
    route.operation["requestBody"] =
        json!({ "required": true, "content": { "application/json": { "schema": schema } } });
    route.operation["parameters"] = json!([{
        "name": "dry_run", "in": "query", "required": false, "schema": { "type": "boolean" },
        "description": "Validate the request without applying it",
    }]);
    route
}

/// Adds a JSON response to a route's OpenAPI description.
fn respond(mut route: Route, status: &str, text: &str, schema: &Value) -> Route {
    route.operation["responses"][status] =
        json!({ "description": text, "content": { "application/json": { "schema": schema } } });
    route
}

/// Adds the schema of `T` to `route` and returns a reference to it.
fn reference<T: ToSchema>(route: &mut Route) -> Value {
    T::schemas(&mut route.schemas);
    route.schemas.push((T::name().into_owned(), T::schema()));
    json!({ "$ref": format!("#/components/schemas/{}", T::name()) })
}
