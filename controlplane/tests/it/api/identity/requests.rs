//! A sample request for every route in the served OpenAPI document.

use novacron_protocol::ImageId;
use serde_json::{Value, json};

use crate::api::fixture::{TestMember, TestResponse};

/// The project and objects that the sample requests name.
pub(super) struct Targets<'a> {
    pub(super) project: &'a str,
    /// The image in VM specs and image manifests.
    pub(super) image: ImageId,
    /// Returns the name or id for a path parameter, such as `vm`.
    pub(super) object: &'a dyn Fn(&str) -> String,
}

#[derive(Debug, Clone)]
pub(super) struct Sample {
    pub(super) method: String,
    /// The path template without `/api/v1`, such as `/vms/{vm}`.
    pub(super) route: String,
    /// `public`, `authenticated`, or a permission such as `read vms`.
    pub(super) permission: String,
    /// The path and query to request.
    pub(super) path: String,
    pub(super) body: Option<Value>,
}

impl Sample {
    /// Sends the request, without credentials if `token` is empty.
    pub(super) fn send(&self, member: &TestMember, token: &str) -> TestResponse {
        let request = member.request(&self.method, &self.path).header("authorization", "");
        let request = if token.is_empty() { request } else { request.bearer(token) };
        request.send(self.body.clone())
    }
}

/// Builds one request per route, with the logout last. Panics for a route that has no access rule,
/// or that needs a body or parameter for which there is no sample.
pub(super) fn samples(member: &TestMember, targets: &Targets<'_>) -> Vec<Sample> {
    let document = member.get("/openapi.json").expect(200).json;
    let mut all = Vec::new();
    for (route, methods) in document["paths"].as_object().unwrap() {
        let route = route.strip_prefix("/api/v1").unwrap_or(route);
        for (method, operation) in methods.as_object().unwrap() {
            let permission = operation["x-permission"].as_str();
            let permission = permission.unwrap_or_else(|| panic!("{route} has no access rule"));
            let (method, request) = (method.to_uppercase(), &operation["requestBody"]);
            let body = request["content"].get("application/json").map(|content| {
                body(member, route, targets)
                    .or_else(|| content.get("example").cloned())
                    .or_else(|| (request["required"] != true).then(|| json!({})))
                    .unwrap_or_else(|| panic!("{method} {route} needs a sample body"))
            });
            let path = path(route, operation, targets);
            let (route, permission) = (route.to_owned(), permission.to_owned());
            all.push(Sample { method, route, permission, path, body });
        }
    }
    all.sort_by_key(|it| (it.route == "/auth/logout", it.route.clone(), it.method.clone()));
    all
}

fn parameter(segment: &str) -> Option<&str> {
    segment.strip_prefix('{')?.strip_suffix('}')
}

fn path(route: &str, operation: &Value, targets: &Targets<'_>) -> String {
    let segments = route.split('/').map(|segment| match parameter(segment) {
        Some("digest") => targets.image.to_string(),
        Some(name) => (targets.object)(name),
        None => segment.to_owned(),
    });
    let path = segments.collect::<Vec<_>>().join("/");
    if operation["x-permission"] == "public" {
        return path;
    }
    let parameters = operation["parameters"].as_array().into_iter().flatten();
    let required = parameters.filter(|it| it["in"] == "query" && it["required"] == true);
    let query = required.map(|it| match it["name"].as_str().unwrap() {
        "metric" => "&metric=novacron_vm_cpus",
        "name" => "&name=uploaded",
        "cron" => "&cron=@daily",
        "cpus" => "&cpus=1",
        "memory" => "&memory=1GiB",
        "pid" => "&pid=1",
        "path" => "&path=/etc/hostname",
        "verb" => "&verb=read",
        "kind" => "&kind=vms",
        other => panic!("{route} needs a sample value for {other}"),
    });
    format!("{path}?project={}{}", targets.project, query.collect::<String>())
}

fn body(member: &TestMember, route: &str, targets: &Targets<'_>) -> Option<Value> {
    let manifest = |spec: Value| json!({ "name": "sample", "spec": spec });
    let password = "a sample passphrase";
    Some(match route {
        "/vms" | "/vms/{vm}" => member.vm_body("sample", targets.image),
        "/reservations" | "/federation/placements" => member.vm_body("reserved", targets.image),
        "/vms/{vm}/spec" => member.vm_body("sample", targets.image)["spec"].take(),
        "/vms/{vm}/clone" | "/vms/{vm}/rename" | "/vms/{vm}/snapshots" | "/api-tokens" => {
            json!({ "name": "sample" })
        }
        "/vms/{vm}/rebuild" => json!({ "image": targets.image }),
        "/blueprints/{blueprint}" => manifest(json!({ "files": { "empty.yaml.j2": "" } })),
        "/git-sources/{git-source}" => manifest(json!({ "url": "https://git.example.com/shops" })),
        "/import-sources/{import-source}" => {
            manifest(json!({ "address": "sample", "secret": "sample" }))
        }
        "/import-batches/{import-batch}/steer" => json!({ "action": "copy" }),
        "/vms/{vm}/exec" => json!({ "program": "true" }),
        "/vms/{vm}/file" => json!({ "path": "/tmp/sample", "data": "" }),
        "/images" | "/images/{image}" => manifest(json!({ "manifest": targets.image })),
        "/images/{image}/replicate" => json!({ "to_cluster": "sample" }),
        "/image-imports/pull" => json!({ "name": "pulled", "source": "sample" }),
        "/cluster/recovery/accept" | "/backup-keys/rotate" => json!({}),
        "/cluster/recovery/key" => {
            json!({ "public_key": novacron_archive::BackupKey::generate().1 })
        }
        "/blobs/missing" => json!({ "digests": [targets.image] }),
        "/volumes" | "/volumes/{volume}" => {
            manifest(json!({ "size": 1 << 30, "host": (targets.object)("host") }))
        }
        "/volumes/{volume}/move" | "/vms/{vm}/move-disks" => json!({ "pool": null }),
        "/volumes/{volume}/resize" => json!({ "size": 4_u64 << 30 }),
        "/secrets" | "/secrets/{secret}" => manifest(json!({ "value": "sample" })),
        "/projects" | "/projects/{project}" | "/hosts/{host}" => manifest(json!({})),
        "/roles" | "/roles/{role}" => {
            manifest(json!({ "rules": [{ "verbs": ["read"], "kinds": ["vms"] }] }))
        }
        "/bindings" | "/bindings/{binding}" => {
            manifest(json!({ "subject": { "kind": "group", "name": "sample" }, "role": "viewer" }))
        }
        "/users" | "/users/{user}" => manifest(json!({ "role": "viewer" })),
        "/users/{user}/password" | "/auth/confirm" => json!({ "password": password }),
        "/users/{user}/totp" => json!({ "code": "000000" }),
        "/auth/login" | "/auth/ldap/login" => json!({ "user": "sample", "password": password }),
        "/auth/refresh" => json!({ "refresh_token": "sample" }),
        "/auth/oidc/device/token" => json!({ "ticket": "sample" }),
        "/alert-rules/{alert-rule}" => {
            manifest(json!({ "condition": { "type": "host-unreachable" }, "summary": "sample" }))
        }
        "/silences/{silence}" => {
            let at = "2027-01-01T00:00:00Z";
            manifest(json!({ "matchers": [], "starts_at": at, "ends_at": at }))
        }
        "/receivers/{receiver}" => manifest(json!({ "target": { "type": "webhook" } })),
        "/repositories/{repository}" => {
            manifest(json!({ "location": { "kind": "directory", "path": "/mnt/nas/sample" } }))
        }
        "/repositories/{repository}/maintenance" => json!({ "kind": "scan" }),
        "/networks/{network}" => manifest(json!({ "link": { "type": "vxlan" } })),
        "/security-groups/{security-group}" => manifest(json!({ "selector": {} })),
        "/pools/{pool}" => {
            manifest(json!({ "backend": { "kind": "shared-directory", "path": "/mnt/vms" } }))
        }
        "/what-if" => json!({ "host": (targets.object)("host") }),
        "/host-groups/{host-group}" | "/scheduling-policies/{scheduling-policy}" => {
            manifest(json!({}))
        }
        "/schedules/{schedule}" => {
            manifest(json!({ "cron": "@daily", "action": { "kind": "start" }, "selector": {} }))
        }
        "/drills" => json!({
            "experiment": "sample", "fault": { "kind": "stop-leader" }, "duration_ms": 1_000,
            "recovery_ms": 1_000, "blast_radius": { "hosts": 0, "vms": 0 },
        }),
        "/drills/{drill}/finish" => json!({ "outcome": "aborted", "reason": "sample" }),
        "/peers/{peer}" => manifest(json!({ "projects": [] })),
        "/recovery-plans/{recovery-plan}" => {
            manifest(json!({ "peer": "sample", "vms": [{ "name": "sample" }] }))
        }
        "/vms/{vm}/migration/resolve" => json!({ "owner": "here" }),
        "/sites/{site}" => manifest(json!({})),
        "/tokens" => json!({ "role": "host" }),
        "/ha/disarm" | "/hosts/{host}/cordon" => json!({ "reason": "sample" }),
        "/instance-groups/{instance-group}" => {
            let template = member.vm_body("sample", targets.image)["spec"].take();
            manifest(json!({ "template": template, "size": 0 }))
        }
        "/rebalancer"
        | "/upgrade/plan"
        | "/upgrade/start"
        | "/cluster/autopilot"
        | "/cluster/leadership"
        | "/cluster/rotate-ca"
        | "/recovery-plans/{recovery-plan}/failback"
        | "/recovery-plans/{recovery-plan}/failover"
        | "/recovery-plans/{recovery-plan}/test"
        | "/hosts/{host}/credentials"
        | "/hosts/{host}/confirm-down"
        | "/hosts/{host}/domains/{domain}/adopt" => json!({}),
        _ => return None,
    })
}
