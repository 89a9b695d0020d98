#!/bin/bash
# moto 5.2.7 stores the ClientToken of RunInstances but does not make the request idempotent. A
# repeated request launches a second instance, and a request with other parameters a third. EC2
# returns the first instance, and the error IdempotentParameterMismatch ("Ensuring idempotency in
# Amazon EC2 API requests"). A test of a client's retries against moto thus sees duplicates.
#
# Output with Python 3.11 on x86-64 Linux:
#   instances after three requests with one token: 3
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
python3 -m venv "$dir"
"$dir/bin/pip" install --quiet --disable-pip-version-check --no-compile 'moto[ec2]==5.2.7' boto3==1.45.10

"$dir/bin/python" - <<'PYTHON'
import boto3
from moto import mock_aws

with mock_aws():
    ec2 = boto3.client("ec2", region_name="eu-west-1")
    launch = {"ImageId": ec2.register_image(Name="probe")["ImageId"], "MinCount": 1, "MaxCount": 1}
    for size in ("t3.small", "t3.small", "m5.large"):
        ec2.run_instances(ClientToken="one-token", InstanceType=size, **launch)
    count = sum(len(it["Instances"]) for it in ec2.describe_instances()["Reservations"])
    print("instances after three requests with one token:", count)
    assert count == 3
PYTHON
