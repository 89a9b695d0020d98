"""moto's EC2 behind a proxy that injects faults. Needs the packages from integrations.sh.

    ec2-lab.py serve PORT         prints the URL, then serves on 127.0.0.1; 0 picks a port
    ec2-lab.py control URL JSON   sends one control request, and prints the response

The proxy checks signatures with botocore. It also adds two documented rules of EC2 that moto
lacks: client tokens are idempotent (findings/moto-client-token.sh), and a change needs an instance
in the right state (findings/moto-instance-state.sh).

A control request is a JSON object, posted to /control. Its response describes the account.

    {"faults": {ACTION: [FAULT, ...]}}   affects the next requests of each action, in order
    {"release": true}                    ends the faults `hang` and `delay`
    {"hide": BOOL}                       new instances stay invisible until this is false
    {"freeze": BOOL}                     a repeated DescribeInstances gets its previous response
    {"call": METHOD, "with": {...}}      calls moto through boto3, as another user of the account

The faults `throttle` and `drop` discard the request. `lose`, `fail` and `hang` execute it, and then
close the connection, answer 500, or do not answer. `delay` executes it only after the release.
"""

import base64
import json
import logging
import os
import sys
import threading
import urllib.error
import urllib.parse
import urllib.request
import xml.etree.ElementTree as ET
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

REGION = "eu-west-1"
ACCESS_KEY_ID, SECRET_ACCESS_KEY = "test-key-id", "test-key-secret"
# The states in which EC2 accepts each change.
NEEDED_STATES = {
    "StartInstances": ("stopped", "running"),
    "StopInstances": ("stopped", "running"),
    "ModifyInstanceAttribute": ("stopped",),
}
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def error(status, code):
    detail = f"<Error><Code>{code}</Code><Message>from the test proxy</Message></Error>"
    return status, f"<Response><Errors>{detail}</Errors></Response>".encode()


class Account:
    def __init__(self):
        os.environ["MOTO_EC2_LOAD_DEFAULT_AMIS"] = "false"
        import boto3
        from moto.server import ThreadedMotoServer

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        moto = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
        moto.start()
        self.url = "http://%s:%d/" % moto.get_host_and_port()
        session = boto3.Session(ACCESS_KEY_ID, SECRET_ACCESS_KEY, region_name=REGION)
        self.credentials = session.get_credentials()
        self.ec2 = session.client("ec2", endpoint_url=self.url)
        self.image = self.ec2.register_image(Name="test")["ImageId"]
        self.lock, self.released = threading.Lock(), threading.Event()
        self.faults, self.requests, self.launches, self.listings = {}, Counter(), {}, {}
        self.hidden, self.is_frozen, self.waiting = None, False, 0

    def instances(self):
        return [it for group in self.ec2.describe_instances()["Reservations"] for it in group["Instances"]]

    def is_signed(self, url, headers, body):
        from botocore.auth import SigV4Auth
        from botocore.awsrequest import AWSRequest

        parts = headers.get("Authorization", "").removeprefix("AWS4-HMAC-SHA256 ").split(",")
        fields = dict(part.strip().partition("=")[::2] for part in parts)
        names = fields.get("SignedHeaders", "").split(";")
        request = AWSRequest("POST", url, {name: headers.get(name, "") for name in names}, body)
        request.context["timestamp"] = headers.get("X-Amz-Date", "")
        signer = SigV4Auth(self.credentials, "ec2", REGION)
        text = signer.string_to_sign(request, signer.canonical_request(request))
        expected = (signer.scope(request), signer.signature(text, request))
        return (fields.get("Credential"), fields.get("Signature")) == expected

    def forward(self, query, authorization):
        headers = {"Authorization": authorization}
        request = urllib.request.Request(self.url, urllib.parse.urlencode(query).encode(), headers)
        try:
            with opener.open(request) as response:
                return response.status, response.read()
        except urllib.error.HTTPError as failure:
            return failure.code, failure.read()

    def execute(self, query, authorization):
        action = query["Action"]
        if action == "RunInstances":
            return self.launch(query, authorization)
        if action == "DescribeInstances":
            return self.describe(query, authorization)
        target = query.get("InstanceId.1", query.get("InstanceId"))
        if target in (self.hidden or ()):
            return error(400, "InvalidInstanceID.NotFound")
        if action in NEEDED_STATES:
            states = [it["State"]["Name"] for it in self.instances() if it["InstanceId"] == target]
            if states and states[0] not in NEEDED_STATES[action]:
                return error(400, "IncorrectInstanceState")
        return self.forward(query, authorization)

    def launch(self, query, authorization):
        token = query.get("ClientToken")
        if token in self.launches:
            first, response = self.launches[token]
            return response if query == first else error(400, "IdempotentParameterMismatch")
        status, body = response = self.forward(query, authorization)
        if status == 200 and token:
            self.launches[token] = (query, response)
        if status == 200 and self.hidden is not None:
            self.hidden.add(ET.fromstring(body).findtext(".//{*}instanceId"))
        return response

    def describe(self, query, authorization):
        key = json.dumps(query)
        if not (self.is_frozen and key in self.listings):
            # Pages of two instances make the client follow the tokens.
            status, body = self.forward(query | {"MaxResults": "2"}, authorization)
            if status == 200 and self.hidden:
                root = ET.fromstring(body)
                groups = root.find("{*}reservationSet")
                for group in list(groups):
                    if group.findtext(".//{*}instanceId") in self.hidden:
                        groups.remove(group)
                body = ET.tostring(root)
            self.listings[key] = (status, body)
        return self.listings[key]

    def control(self, request):
        self.faults.update(request.get("faults", {}))
        self.is_frozen = request.get("freeze", self.is_frozen)
        if "hide" in request:
            self.hidden = set() if request["hide"] else None
        if request.get("release"):
            self.released.set()
            self.released = threading.Event()
        if "call" in request:
            getattr(self.ec2, request["call"])(**request["with"])
        instances = [self.summary(it) for it in self.instances()]
        return {"image": self.image, "requests": self.requests, "waiting": self.waiting, "instances": instances}

    def summary(self, instance):
        name = instance["InstanceId"]
        data = self.ec2.describe_instance_attribute(InstanceId=name, Attribute="userData")
        volumes = self.ec2.describe_volumes(Filters=[{"Name": "attachment.instance-id", "Values": [name]}])
        return {
            "id": name,
            "state": instance["State"]["Name"],
            "type": instance["InstanceType"],
            "address": instance.get("PrivateIpAddress"),
            "tags": {tag["Key"]: tag["Value"] for tag in instance.get("Tags", [])},
            "user_data": base64.b64decode(data.get("UserData", {}).get("Value", "")).decode(),
            "disks_gib": [volume["Size"] for volume in volumes["Volumes"]],
        }


class Proxy(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["Content-Length"]))
        account = self.server.account
        if self.path == "/control":
            with account.lock:
                response = 200, json.dumps(account.control(json.loads(body))).encode()
        elif account.is_signed(f"http://{self.headers['Host']}{self.path}", self.headers, body):
            response = self.with_fault(account, dict(urllib.parse.parse_qsl(body.decode())))
        else:
            response = error(401, "AuthFailure")
        if response:
            self.send_response(response[0])
            self.send_header("Content-Length", str(len(response[1])))
            self.end_headers()
            self.wfile.write(response[1])

    def with_fault(self, account, query):
        """Returns the status and body of the response, or None to close the connection."""
        action, authorization = query["Action"], self.headers["Authorization"]
        with account.lock:
            account.requests[action] += 1
            fault = (account.faults.get(action) or [None]).pop(0)
            if fault in (None, "lose", "fail", "hang"):
                response = account.execute(query, authorization)
            released = account.released
            account.waiting += fault in ("hang", "delay")
        if fault in ("hang", "delay"):
            released.wait()
            with account.lock:
                if fault == "delay":
                    account.execute(query, authorization)
                account.waiting -= 1
        failures = {"throttle": error(503, "RequestLimitExceeded"), "fail": error(500, "InternalError")}
        return failures.get(fault) if fault else response

    def log_message(self, *_):
        pass


if sys.argv[1] == "serve":
    server = ThreadingHTTPServer(("127.0.0.1", int(sys.argv[2])), Proxy)
    server.account = Account()
    print(f"http://127.0.0.1:{server.server_port}", flush=True)
    server.serve_forever()
else:
    with opener.open(f"{sys.argv[2]}/control", sys.argv[3].encode()) as answer:
        print(answer.read().decode())
