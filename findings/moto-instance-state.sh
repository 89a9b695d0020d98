#!/bin/bash
# moto 5.2.7 ignores the state of an instance when it is changed. StartInstances brings a terminated
# instance back to life, and ModifyInstanceAttribute changes the type of a running one. EC2 refuses
# both with IncorrectInstanceState, so code that passes against moto can fail there.
#
# Output with Python 3.11 on x86-64 Linux:
#   type changed while running: m5.large
#   state after terminate and start: running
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
    name = ec2.run_instances(InstanceType="t3.small", **launch)["Instances"][0]["InstanceId"]
    describe = lambda: ec2.describe_instances()["Reservations"][0]["Instances"][0]
    ec2.modify_instance_attribute(InstanceId=name, InstanceType={"Value": "m5.large"})
    print("type changed while running:", describe()["InstanceType"])
    ec2.terminate_instances(InstanceIds=[name])
    ec2.start_instances(InstanceIds=[name])
    print("state after terminate and start:", describe()["State"]["Name"])
    assert (describe()["InstanceType"], describe()["State"]["Name"]) == ("m5.large", "running")
PYTHON
