"""schemathesis checks: no server error, and no refusal of a request that the schema allows."""

import json
import re

import schemathesis

# Rules that the document does not express, as patterns for "POINTER: MESSAGE".
RULES = {
    "depends on the state of the cluster": [
        r"there is no |does not exist|cannot be changed|are read-only",
        r"an OIDC user is created by logging in|no stored value to keep",
        r"^/(spec/)?(image|cdroms/\d+/image|disks/\d+/volume|manifest): (?!invalid digest)",
    ],
    "compares fields or list items": [
        r"/(cpus_max|memory_max|slot): must be \d",
        r"/topology: must divide",
        r"another (disk|NIC) |is used twice|the bus is full",
    ],
    # Client generators do not support JSON Schema's conditionals.
    "depends on another field": [
        r"/(start_delay_s|secure_boot|vlan): needs ",
        r"/scsi_controller: must be virtio-scsi|/machine: must be q35|`ide` needs",
        r"/(ha|replicate): (is not supported|`restart` requires|`recreate` does not)",
        r"a service account cannot have a password",
        r"a bridge or a network, not both|cannot be combined|must be .* when .* is set",
    ],
    "limits a total, or UTF-8 bytes instead of characters": [
        r"must total at most|at most \d+ labels|must be (1 to|at most) \d+ bytes",
    ],
    "interprets the text of a string": [
        r"/(stop_timeout|replicate): must be |the stop-after delay must be",
        r"invalid UTC timestamp `\d{4}-\d\d-(29|30|31)T",
        r"/(user_data|network_config|ssh_keys/\d+): ",
    ],
}
# Problem codes for values that must come from an earlier request, or match the content.
CODES = {"invalid-page-token", "idempotency-key-reused", "invalid-blob"}
EXPECTED = re.compile("|".join(pattern for group in RULES.values() for pattern in group))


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
