"""Checks that the generated package `generated` has every operation, and creates a VM with it.

Usage: create_vm.py URL TOKEN IMAGE, in the directory that contains the package and openapi.json.
"""

import importlib
import json
import sys
from pathlib import Path

from generated import AuthenticatedClient
from generated.api.vms import vms_create, vms_get
from generated.models import CreateVm, VmSpec

url, token, image = sys.argv[1:]

for methods in json.loads(Path("openapi.json").read_text())["paths"].values():
    for operation in methods.values():
        module = f"generated.api.{operation['tags'][0]}.{operation['operationId']}"
        importlib.import_module(module.replace("-", "_"))

client = AuthenticatedClient(url, token=token, verify_ssl=False, raise_on_unexpected_status=True)
body = CreateVm(name="from-python", spec=VmSpec(cpus=2, memory=512 << 20, image=image))
created = vms_create.sync_detailed(client=client, body=body)
assert created.status_code == 202, created.content
assert vms_get.sync(str(created.parsed.vm.id), client=client).spec.cpus == 2
assert vms_get.sync("missing", client=client).code == "not-found"
