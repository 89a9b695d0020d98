"""schemathesis checks: no server error, and no refusal of a request that the schema allows."""

import itertools
import json
import os
import re

import schemathesis
from hypothesis import strategies

# The only excuses: rules between fields or objects, as patterns for "POINTER: MESSAGE".
RULES = {
    "names another object, which must exist": [
        r"there is no (image|metric|peer|pool|project|repository|role|secret|site|stored|user|volume) ",
        r"is not among the projects of|has no (network|default repository)|/role: role \S+ grants nothing",
        r"/source: cannot download|^/spec/token: invalid peer token",
    ],
    "depends on the object that is changed, or on its being new": [
        r"cannot be changed|are read-only for hosts|cannot change the (location|kind of action)",
        r"a new VM requires an image|an OIDC or LDAP user is created by logging in|must be at most 42 ",
    ],
    "depends on the VM's image or pools": [
        r"the image has no disk|requires a VM with at least one disk|unless the pool is shared",
        r"without an image|is not supported for adopted VMs|is reserved for the root disk",
    ],
    "depends on the group that a template belongs to": [
        r"/template/\S+: (is required|must be set per instance|cannot .* all instances)",
    ],
    "depends on a sibling field": [
        r"cannot be (combined with|set together with)|only together with|must be at least `",
        r"needs (a start_order|UEFI|an i440FX|a PCIe|a multiple of|a managed|a bridge|the protocol)",
        r"needs (a max_surge|`above`|`loss_percent`|both user and|either url)|must divide",
        r"on cloud hosts|a NIC can have only one of|/ha: `\w+` (does not use|requires)",
        r"must be virtio-scsi for UEFI|must be q35 for more|must select the VM|for this metric",
        r"max_watts must be at least|must not be (greater than|below the first|after the)",
        r"/ends_at: must be after|/repeat_days: must be longer|when (the )?`\w+` (field )?is set",
        r"a service account cannot have|for the action |a reboot takes no|or ask for a reboot",
        r"applies only to (Ceph|shared pools)|is required for (Ceph|S3)|/path: must be an absolute path$",
        r"/forwards: must be empty|must not be (empty|set) with NAT|/subnets/\d+/\S+: must be (in|an address of) ",
        r" for (ipmi|redfish)$",
        r"/target: (the URL must|a mail password|cannot use the mail)|/slot: must be 0 to [36],",
    ],
    "compares the entries of a list, or limits their total": [
        r" twice|another (disk|NIC) |\) contradicts |two names map to the same one|at most one ",
        r"must total |in all$|the bus is full|must be rising|/host_labels: must be at most 256 bytes",
    ],
    "relates a query parameter to another, a header or the body": [
        r"a cluster-wide binding must be in project|a peer can be asked about only one project",
    ],
}
# Samples of the formats that the schemas name. Every URL is on the loopback interface.
FORMATS = {
    "absolute-path": ["/var/empty/backups", "/var/empty/a b/"],
    "age-recipient": ["age1yvk32z5pn2z5jn5jq6leycfs50l3rdxjfaeaxrmmlctamzfgt9fqjj7683"],
    "byte-size": ["512MiB", "3GiB", "2TB"],
    "checksum": ["sha256:" + "0" * 64, "http://127.0.0.1:1/SHA256SUMS"],
    "cidr": ["10.0.0.0/8", "192.0.2.1/32", "fd00::/64"],
    "command-word": ["true", "--flag", "two words"],
    "cron": ["@daily", "*/5 * * * *", "0 3 1-7 jan mon"],
    "daily-window": ["22:00-06:00", "00:00-23:59"],
    "dial-address": ["127.0.0.1:1", "localhost:1", "[::1]:1"],
    "host-port": ["127.0.0.1", "localhost:3300", "[::1]:6789"],
    "http-url": ["http://127.0.0.1:1/hook", "https://localhost:1"],
    "image-source": ["http://127.0.0.1:1/disk.qcow2"],
    "ip-address": ["10.1.0.7", "fd01::7"],
    "ip-range": ["10.1.0.10-10.1.0.20", "10.1.0.5"],
    "label-matchers": ["host=h1", "vm!=a|b,site="],
    "link-caps": ["2Mbit/s", "mon-fri 08:00-18:00 2Mbit/s; else 20Mbit/s"],
    "mailbox": ["ops@example.com", "Operations <ops@example.com>"],
    "metric-query": ["metric=novacron_host_cpus", "metric=novacron_vm_cpus&aggregate=sum"],
    "minisign-signature": [
        f"untrusted comment: \nRUQ{'A' * 96}=\n"
        f"trusted comment: package=novacron-agent version=1.1.0 arch=amd64 upgrades-from=1.0.0\n{'A' * 86}==\n"
    ],
    "pem-certificates": [os.environ["NOVACRON_CA"]],
    "s3-url": ["http://127.0.0.1:1/bucket", "https://localhost:1/bucket/prefix"],
    "subnet": ["10.1.0.0/24", "fd01::/64"],
    "time-zone": ["UTC", "Europe/Berlin"],
    "uri": ["http://127.0.0.1:1/", "smtp://127.0.0.1:1"],
}
for name, samples in FORMATS.items():
    schemathesis.openapi.format(name, strategies.sampled_from(samples))
# Problem codes for values that must come from an earlier request, or match the content.
CODES = {"invalid-page-token", "idempotency-key-reused", "invalid-blob"}
EXPECTED = re.compile("|".join(pattern for group in RULES.values() for pattern in group))

# Objects that the test has created, by the name of their path parameter.
EXISTING = {"vm": "web", "host": "h1", "image": "base"} | dict.fromkeys(
    ["binding", "project", "role", "secret", "user", "volume"], "sample"
)
REQUESTS = itertools.count()


@schemathesis.hook
def before_call(ctx, case, kwargs):
    """Points three of four requests at existing objects, so that a 404 does not hide a refusal."""
    if next(REQUESTS) % 4 == 0 or case.method == "DELETE":
        return
    for name in ("cluster", "project", "page_token"):
        case.query.pop(name, None)
    for name in ("If-Match", "Idempotency-Key"):
        case.headers.pop(name, None)
    body = case.body if isinstance(case.body, dict) else {}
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
