"""schemathesis checks: no server error, and no refusal of a request that the schema allows."""

import itertools
import json
import os
import re

import schemathesis

# Rules that JSON Schema cannot express, as patterns for "POINTER: MESSAGE".
RULES = {
    "depends on the state of the cluster": [
        r"there is no (image|peer|pool|role|secret|user|volume) |is not among the projects of",
        r"unless the pool is shared|cannot change the location|/key: is required for Ceph",
        r"cannot be changed|are read-only for hosts",
        r"the image has no disk|replicate requires a VM with at least one disk",
        r"/role: role \S+ grants nothing",
    ],
    "depends on a pool's backend": [
        r"/backend/(path|monitors): must|applies only to (Ceph|shared pools)|/key: must be base64",
        r"/host_labels: must be at most 256 bytes",
    ],
    "parses an IP address or prefix, or depends on a network's type": [
        r"/(subnets|dns_servers|addresses)(/\S+)?: |/forwards: must be empty|forwards port \d+ twice",
        r"/link(/\w+)?: |has no network |/projects: there is no project",
    ],
    "compares two values": [
        r"/(cpus_max|memory_max): must be \d",
        r"/topology: must divide",
        r"must select the VM|\) contradicts |max_watts must be from",
        r"/below: must not be greater than",
        r"/ends_at: must be after|/repeat_days: must be longer",
        r"(start|from): must not be after the |since_ms: cannot be combined with start",
        r"another (disk|NIC) |is used twice|is reserved for the root disk",
        r"is listed twice|two names map to the same one|only together with `to_cluster`",
        r"/to_cluster: cannot be combined with|is not supported on cloud hosts",
    ],
    "relates a query parameter to another, a header or the body": [
        r"If-Match: cannot be combined with lost=true",
        r"a cluster-wide binding must be in project",
        r"all_projects: a peer can be asked about only one project",
    ],
    "limits a total, or UTF-8 bytes instead of characters": [
        r"must total at most|at most \d+ labels|the bus is full",
        r"must be (1 to|at most) \d+ bytes",
    ],
    "parses a URL or a mail address": [
        r"/source: (must be a catalogue name|cannot download)",
        r"/target: (the URL must|a mail password|cannot use the mail|.* is not a mail address)",
    ],
    "parses a cron expression or time zone, or depends on a schedule's action": [
        r"^(/spec)?/(cron|time_zone): |/name: must be at most 42 ",
        r"/selector: .* for the action|/action/(kind|repository|to|url|secret|expect): ",
    ],
    "catches a mistake in a metric query": [
        r"/metric: there is no metric ",
        r"quotes and regular expressions are not supported",
    ],
    "has a pattern that schemathesis drops": [r"^\?match: expected label=value"],
    "decodes a peer token": [r"^/spec/token: "],
    "parses a size with a unit": [r"^\?(memory|disk): .* is not a size"],
    "parses a nested query string": [r"^\?query: "],
    "tells 2 from 2.0": [r"invalid type: floating point `\d+\.0`"],
}
# Problem codes for values that must come from an earlier request, or match the content.
CODES = {"invalid-page-token", "idempotency-key-reused", "invalid-blob"}
EXPECTED = re.compile("|".join(pattern for group in RULES.values() for pattern in group))

# Objects that the test has created, by the name of their path parameter.
EXISTING = {"vm": "web", "host": "h1", "image": "base"} | dict.fromkeys(
    ["binding", "project", "role", "secret", "user", "volume"], "sample"
)
REQUESTS = itertools.count()


def truncate(text):
    """Converts a JSON float to an integer, unless it needs more than 64 bits."""
    number = float(text)
    return int(number) if abs(number) < 2**64 else number


@schemathesis.hook
def before_call(ctx, case, kwargs):
    """Points three of four requests at existing objects, so that a 404 does not hide a refusal."""
    if next(REQUESTS) % 4 == 0 or case.method == "DELETE":
        return
    for name in ("cluster", "project", "page_token"):
        case.query.pop(name, None)
    for name in ("If-Match", "Idempotency-Key"):
        case.headers.pop(name, None)
    body = {}
    if isinstance(case.body, dict):
        body = case.body = json.loads(json.dumps(case.body), parse_float=truncate)
    for name in EXISTING.keys() & case.path_parameters.keys():
        case.path_parameters[name] = EXISTING[name]
        if "name" in body and not case.path.endswith("/clone"):
            body["name"] = EXISTING[name]
    spec = body.get("spec", body)
    if "cpus" in spec:
        spec["image"] = os.environ["NOVACRON_IMAGE"]
        # Random values of these fields are nearly always refused, which would skip later checks.
        for name in ("topology", "disk"):
            spec.pop(name, None)


@schemathesis.check
def valid_request_is_accepted(ctx, response, case):
    if response.status_code not in (400, 413, 415, 422):
        return
    problem = json.loads(response.content)
    if problem["code"] in CODES:
        return
    reasons = [f"{error['pointer']}: {error['message']}" for error in problem.get("errors", [])]
    for reason in reasons or [problem["detail"]]:
        assert EXPECTED.search(reason), f"the schema allows a refused request: {reason}"


@schemathesis.check
def no_server_error(ctx, response, case):
    if response.status_code >= 500:
        # The test's host has no agent, so calls to it correctly fail with 503.
        problem = json.loads(response.content)
        assert problem["code"] == "not-connected", problem["detail"]


@schemathesis.check
def request_reaches_its_handler(ctx, response, case):
    """Keeps the run from passing because its token was revoked or throttled."""
    if "/auth/" not in case.path and "/users/" not in case.path:
        assert response.status_code not in (401, 429), response.content
