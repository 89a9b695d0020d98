"""Reads `novacron inventory` with Ansible, through the script that the documentation shows."""

import json
import re
from pathlib import Path

from cluster import cli, cluster, get, run, step, wait_for

PAGE = Path("docs/how-to/automation/ansible.md").read_text()


def inventory(*words):
    done = run("ansible-inventory", "--inventory", "novacron.sh", *words)
    assert "[WARNING]" not in done.stderr, done.stderr
    return json.loads(done.stdout)


with cluster(simulated=True):
    script = Path("novacron.sh")
    script.write_text(re.search(r"```sh\n(.*?)```", PAGE, re.DOTALL)[1])
    script.chmod(0o755)

    step("a cluster without VMs has an empty inventory")
    assert inventory("--list")["_meta"]["hostvars"] == {}

    cli("project create shop-eu")
    cli("network create lan --nat --subnet 10.20.0.0/24")
    for project in ["default", "shop-eu"]:
        cli(f"--project {project} image import base --disk disk.qcow2")
    cli("vm create db --image base --label app.io/tier=db")
    cli("--project shop-eu vm create db --image base --label app.io/tier=db --stopped")
    # No host offers the network, so this VM stays pending. It has its address already.
    cli("vm create mail --image base --network lan --detach")
    cli("group create front-end --image base --size 2")
    wait_for("the instances", lambda: [vm["state"] for vm in get("vms")].count("running") == 3)

    step("Ansible reads the groups without warnings")
    instances = {"front-end-1.default", "front-end-2.default"}
    groups = {name: set(group["hosts"]) for name, group in inventory("--list").items() if "hosts" in group}
    assert groups == {
        "project_default": {"db.default", "mail.default", *instances},
        "project_shop_eu": {"db.shop-eu"},
        "status_running": {"db.default", *instances},
        "status_pending": {"mail.default"},
        "status_stopped": {"db.shop-eu"},
        "host_h1": {"db.default", "db.shop-eu", *instances},
        "instance_group_front_end": instances,
        "label_app_io_tier_db": {"db.default", "db.shop-eu"},
    }, groups

    step("Ansible and --host agree on a VM's variables")
    variables = inventory("--host", "mail.default")
    assert variables["ansible_host"] == "10.20.0.2", variables
    assert variables == json.loads(run("./novacron.sh", "--host", "mail.default").stdout)

    step("a pattern selects VMs, and the documented SSH option uses their ids")
    Path("group_vars").mkdir()
    Path("group_vars/all.yml").write_text(re.search(r"```yaml\n(.*?)```", PAGE, re.DOTALL)[1])
    debug = ["--module-name", "debug", "--args", "msg={{ ansible_ssh_common_args }}"]
    output = run("ansible", "--inventory", "novacron.sh", "label_app_io_tier_db:&status_running", *debug).stdout
    assert output.count("SUCCESS") == 1 and f"HostKeyAlias=novacron-{get('vm db')['id']}" in output, output
