//! Every route, in one place: path, method, who may, and what answers.
//!
//! A route cannot be added without a [`Rule`]: it is an argument of [`Routes::add`]. A test
//! compares this table with the OpenAPI document, both ways.

use axum::Router;
use axum::handler::Handler;
use axum::routing::{MethodFilter, on};
use novacron_controlplane_core::resources::user::Role::{Admin, Operator, Viewer};

use super::auth::authenticate::AccessRule;
use super::middleware::{GuardedHandler, method_not_allowed, no_such_route};
use super::v1::cluster::{self, backup, dwcp, ha, prometheus};
use super::v1::host::{self, domain, drain};
use super::v1::vm::{self, console, migration, snapshot};
use super::v1::{blob, event, image, member, metrics, operation, token, user, volume};
use super::{SharedApi, openapi};

/// One method of one path, with who may call it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) method: &'static str,
    pub(crate) path: &'static str,
    pub(crate) rule: AccessRule,
}

pub(crate) fn build(shared: &SharedApi) -> Router {
    all()
        .router
        .fallback(GuardedHandler::new(AccessRule::Public, no_such_route))
        .method_not_allowed_fallback(GuardedHandler::new(AccessRule::Public, method_not_allowed))
        .with_state(shared.clone())
}

/// All routes, for the document and for tests.
pub(crate) fn table() -> Vec<Route> {
    all().table
}

#[rustfmt::skip]
fn all() -> Routes {
    const VIEWER: AccessRule = AccessRule::Role(Viewer);
    const OPERATOR: AccessRule = AccessRule::Role(Operator);
    const ADMIN: AccessRule = AccessRule::Role(Admin);
    Routes::default()
        .add("GET", "/health", AccessRule::Public, cluster::health)
        .add("GET", "/health/ready", AccessRule::Public, cluster::ready)
        .add("GET", "/metrics", VIEWER, prometheus::scrape)
        .add("GET", "/api/v1/openapi.json", VIEWER, openapi::serve)
        .add("GET", "/api/v1/cluster", VIEWER, cluster::show)
        // Whoever has a backup, and what it is encrypted with, has the cluster.
        .add("POST", "/api/v1/cluster/backup", ADMIN, backup::backup)
        .add("GET", "/api/v1/dwcp/status", VIEWER, dwcp::status)
        .add("GET", "/api/v1/members", VIEWER, member::list)
        .add("GET", "/api/v1/members/{member}", VIEWER, member::show)
        .add("DELETE", "/api/v1/members/{member}", ADMIN, member::remove)
        .add("POST", "/api/v1/cluster/leadership", ADMIN, member::transfer_leadership)
        .add("GET", "/api/v1/cluster/autopilot", VIEWER, member::autopilot)
        .add("PUT", "/api/v1/cluster/autopilot", ADMIN, member::set_autopilot)
        .add("GET", "/api/v1/hosts", VIEWER, host::list)
        .add("GET", "/api/v1/hosts/{host}", VIEWER, host::show)
        .add("DELETE", "/api/v1/hosts/{host}", ADMIN, host::remove)
        .add("POST", "/api/v1/hosts/{host}/cordon", OPERATOR, host::cordon)
        .add("POST", "/api/v1/hosts/{host}/uncordon", OPERATOR, host::uncordon)
        .add("POST", "/api/v1/hosts/{host}/confirm-down", OPERATOR, host::confirm_down)
        .add("POST", "/api/v1/hosts/{host}/drain", OPERATOR, drain::drain)
        .add("GET", "/api/v1/hosts/{host}/domains", VIEWER, domain::list)
        .add("POST", "/api/v1/hosts/{host}/domains/{domain}/adopt", OPERATOR, domain::adopt)
        .add("GET", "/api/v1/hosts/{host}/metrics", VIEWER, metrics::of_host)
        .add("GET", "/api/v1/vms", VIEWER, vm::list)
        .add("POST", "/api/v1/vms", OPERATOR, vm::create)
        .add("GET", "/api/v1/vms/{vm}", VIEWER, vm::show)
        .add("DELETE", "/api/v1/vms/{vm}", OPERATOR, vm::delete)
        .add("PUT", "/api/v1/vms/{vm}/spec", OPERATOR, vm::edit)
        .add("POST", "/api/v1/vms/{vm}/clone", OPERATOR, vm::clone)
        .add("POST", "/api/v1/vms/{vm}/start", OPERATOR, vm::start)
        .add("POST", "/api/v1/vms/{vm}/stop", OPERATOR, vm::stop)
        .add("POST", "/api/v1/vms/{vm}/restart", OPERATOR, vm::restart)
        .add("POST", "/api/v1/vms/{vm}/migrate", OPERATOR, migration::start)
        .add("GET", "/api/v1/vms/{vm}/migration", VIEWER, migration::show)
        .add("POST", "/api/v1/vms/{vm}/pause", OPERATOR, vm::pause)
        .add("POST", "/api/v1/vms/{vm}/resume", OPERATOR, vm::resume)
        .add("POST", "/api/v1/vms/{vm}/reset", OPERATOR, vm::reset)
        .add("GET", "/api/v1/vms/{vm}/snapshots", VIEWER, snapshot::list)
        .add("POST", "/api/v1/vms/{vm}/snapshots", OPERATOR, snapshot::take)
        .add("DELETE", "/api/v1/vms/{vm}/snapshots/{snapshot}", OPERATOR, snapshot::delete)
        .add("POST", "/api/v1/vms/{vm}/snapshots/{snapshot}/revert", OPERATOR, snapshot::revert)
        .add("GET", "/api/v1/vms/{vm}/explain", VIEWER, vm::explain)
        // A console may show what was typed into it, passwords too.
        .add("GET", "/api/v1/vms/{vm}/console", OPERATOR, vm::console)
        .add("GET", "/api/v1/vms/{vm}/serial", OPERATOR, console::serial)
        .add("GET", "/api/v1/vms/{vm}/vnc", OPERATOR, console::vnc)
        .add("GET", "/api/v1/vms/{vm}/screenshot", OPERATOR, console::screenshot)
        .add("GET", "/api/v1/vms/{vm}/guest", VIEWER, console::guest)
        .add("GET", "/api/v1/vms/{vm}/metrics", VIEWER, metrics::of_vm)
        .add("GET", "/api/v1/volumes", VIEWER, volume::list)
        .add("POST", "/api/v1/volumes", OPERATOR, volume::create)
        .add("POST", "/api/v1/volumes/{volume}/resize", OPERATOR, volume::resize)
        .add("DELETE", "/api/v1/volumes/{volume}", OPERATOR, volume::delete)
        .add("GET", "/api/v1/images", VIEWER, image::list)
        .add("POST", "/api/v1/images", OPERATOR, image::create)
        .add("GET", "/api/v1/images/{image}", VIEWER, image::show)
        .add("DELETE", "/api/v1/images/{image}", OPERATOR, image::delete)
        .add("POST", "/api/v1/blobs/missing", OPERATOR, blob::missing)
        .add("PUT", "/api/v1/blobs/{digest}", AccessRule::RoleStreamed(Operator), blob::put)
        .add("GET", "/api/v1/tokens", ADMIN, token::list)
        .add("POST", "/api/v1/tokens", ADMIN, token::create)
        .add("DELETE", "/api/v1/tokens/{token}", ADMIN, token::revoke)
        .add("GET", "/api/v1/users", ADMIN, user::list)
        .add("POST", "/api/v1/users", ADMIN, user::create)
        .add("DELETE", "/api/v1/users/{user}", ADMIN, user::delete)
        .add("GET", "/api/v1/operations", VIEWER, operation::list)
        .add("GET", "/api/v1/operations/{operation}", VIEWER, operation::show)
        .add("POST", "/api/v1/operations/{operation}/cancel", OPERATOR, operation::cancel)
        .add("GET", "/api/v1/events", VIEWER, event::read)
        .add("GET", "/api/v1/ha", VIEWER, ha::show)
        .add("POST", "/api/v1/ha/disarm", OPERATOR, ha::disarm)
        .add("POST", "/api/v1/ha/arm", OPERATOR, ha::arm)
}

/// Routes as they are collected.
#[derive(Default)]
struct Routes {
    router: Router<SharedApi>,
    table: Vec<Route>,
}

impl Routes {
    fn add<H, T>(
        mut self,
        method: &'static str,
        path: &'static str,
        rule: AccessRule,
        handler: H,
    ) -> Self
    where
        H: Handler<T, SharedApi>,
        T: 'static,
    {
        let filter = match method {
            "GET" => MethodFilter::GET,
            "POST" => MethodFilter::POST,
            "PUT" => MethodFilter::PUT,
            "DELETE" => MethodFilter::DELETE,
            other => unreachable!("no route takes {other}"),
        };
        self.router = self.router.route(path, on(filter, GuardedHandler::new(rule, handler)));
        self.table.push(Route { method, path, rule });
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// Who may do what: a change here is a change of what people can do to a fleet.
    #[test]
    fn every_route_needs_the_role_that_is_printed_here() {
        let line = |route: &Route| {
            let role = route.rule.role().map_or("anybody", |role| role.as_str());
            format!("{role:8} {:6} {}\n", route.method, route.path)
        };
        let table: String = table().iter().map(line).collect();
        insta::assert_snapshot!(table, @r"
        anybody  GET    /health
        anybody  GET    /health/ready
        viewer   GET    /metrics
        viewer   GET    /api/v1/openapi.json
        viewer   GET    /api/v1/cluster
        admin    POST   /api/v1/cluster/backup
        viewer   GET    /api/v1/dwcp/status
        viewer   GET    /api/v1/members
        viewer   GET    /api/v1/members/{member}
        admin    DELETE /api/v1/members/{member}
        admin    POST   /api/v1/cluster/leadership
        viewer   GET    /api/v1/cluster/autopilot
        admin    PUT    /api/v1/cluster/autopilot
        viewer   GET    /api/v1/hosts
        viewer   GET    /api/v1/hosts/{host}
        admin    DELETE /api/v1/hosts/{host}
        operator POST   /api/v1/hosts/{host}/cordon
        operator POST   /api/v1/hosts/{host}/uncordon
        operator POST   /api/v1/hosts/{host}/confirm-down
        operator POST   /api/v1/hosts/{host}/drain
        viewer   GET    /api/v1/hosts/{host}/domains
        operator POST   /api/v1/hosts/{host}/domains/{domain}/adopt
        viewer   GET    /api/v1/hosts/{host}/metrics
        viewer   GET    /api/v1/vms
        operator POST   /api/v1/vms
        viewer   GET    /api/v1/vms/{vm}
        operator DELETE /api/v1/vms/{vm}
        operator PUT    /api/v1/vms/{vm}/spec
        operator POST   /api/v1/vms/{vm}/clone
        operator POST   /api/v1/vms/{vm}/start
        operator POST   /api/v1/vms/{vm}/stop
        operator POST   /api/v1/vms/{vm}/restart
        operator POST   /api/v1/vms/{vm}/migrate
        viewer   GET    /api/v1/vms/{vm}/migration
        operator POST   /api/v1/vms/{vm}/pause
        operator POST   /api/v1/vms/{vm}/resume
        operator POST   /api/v1/vms/{vm}/reset
        viewer   GET    /api/v1/vms/{vm}/snapshots
        operator POST   /api/v1/vms/{vm}/snapshots
        operator DELETE /api/v1/vms/{vm}/snapshots/{snapshot}
        operator POST   /api/v1/vms/{vm}/snapshots/{snapshot}/revert
        viewer   GET    /api/v1/vms/{vm}/explain
        operator GET    /api/v1/vms/{vm}/console
        operator GET    /api/v1/vms/{vm}/serial
        operator GET    /api/v1/vms/{vm}/vnc
        operator GET    /api/v1/vms/{vm}/screenshot
        viewer   GET    /api/v1/vms/{vm}/guest
        viewer   GET    /api/v1/vms/{vm}/metrics
        viewer   GET    /api/v1/volumes
        operator POST   /api/v1/volumes
        operator POST   /api/v1/volumes/{volume}/resize
        operator DELETE /api/v1/volumes/{volume}
        viewer   GET    /api/v1/images
        operator POST   /api/v1/images
        viewer   GET    /api/v1/images/{image}
        operator DELETE /api/v1/images/{image}
        operator POST   /api/v1/blobs/missing
        operator PUT    /api/v1/blobs/{digest}
        admin    GET    /api/v1/tokens
        admin    POST   /api/v1/tokens
        admin    DELETE /api/v1/tokens/{token}
        admin    GET    /api/v1/users
        admin    POST   /api/v1/users
        admin    DELETE /api/v1/users/{user}
        viewer   GET    /api/v1/operations
        viewer   GET    /api/v1/operations/{operation}
        operator POST   /api/v1/operations/{operation}/cancel
        viewer   GET    /api/v1/events
        viewer   GET    /api/v1/ha
        operator POST   /api/v1/ha/disarm
        operator POST   /api/v1/ha/arm
        ");
    }

    #[test]
    fn the_document_has_these_routes_and_no_others() {
        let document: serde_json::Value = serde_json::from_str(&openapi::document()).unwrap();
        let paths = document["paths"].as_object().unwrap();
        let methods = |(path, methods): (&String, &serde_json::Value)| {
            let names = methods.as_object().unwrap().keys();
            names.map(|name| format!("{} {path}", name.to_uppercase())).collect::<Vec<_>>()
        };
        let documented: BTreeSet<String> = paths.iter().flat_map(methods).collect();
        let table = table();
        let routed: BTreeSet<String> =
            table.iter().map(|route| format!("{} {}", route.method, route.path)).collect();
        assert_eq!(documented, routed);
        assert_eq!(table.len(), routed.len(), "a route is there twice");
    }
}
