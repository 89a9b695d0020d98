"""Runs the example configuration with OpenTofu: apply, drift, updates, import and destroy."""

import http.client
import http.server
import json
import os
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
import tomllib
from pathlib import Path

from cluster import API, cli, cluster, get, run, step, wait_for

SOURCES = Path("clients/terraform").resolve()
PROVIDER = Path(sys.argv[1]).resolve()
IMPORT_IDS = {
    "novacron_project.shop": "shop",
    "novacron_image.debian": "shop/debian",
    "novacron_network.shop": "shop",
    "novacron_vm.db": "shop/db",
    "novacron_instance_group.web": "shop/web",
    "novacron_schedule.nightly": "shop/nightly",
}
IMAGE, VOLUME, VM = "novacron_image.debian", "novacron_volume.orders", "novacron_vm.db"
#: A schedule that is not due during the test. A snapshot would stay in the trash, and keep its project from being deleted.
CRON = f'"30 {(time.gmtime().tm_hour + 12) % 24} * * *"'


class LossyProxy(http.server.BaseHTTPRequestHandler):
    """Forwards requests to the member, but drops the first response to each write."""

    protocol_version = "HTTP/1.1"
    keys = set()

    def forward(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        member = http.client.HTTPSConnection(API, context=ssl._create_unverified_context())
        member.request(self.command, self.path, body, dict(self.headers))
        response = member.getresponse()
        content, key = response.read(), self.headers["idempotency-key"]
        if self.command != "GET" and "dry_run" not in self.path and key not in self.keys:
            self.keys.add(key)
            self.close_connection = True
            return
        self.send_response(response.status)
        self.send_header("content-length", len(content))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = do_DELETE = forward


def serve(port, handler, tls=None):
    handler.log_message = lambda *_: None
    server = http.server.ThreadingHTTPServer(("127.0.0.1", port), handler)
    if tls:
        server.socket = tls.wrap_socket(server.socket, server_side=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()


def start_proxy():
    """Points the provider at an endpoint that is down, and at the lossy proxy."""
    run(*"openssl req -x509 -newkey ed25519 -nodes -keyout proxy.key -out proxy.pem -subj /CN=proxy".split(),
        "-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE")
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("proxy.pem", "proxy.key")
    serve(8443, LossyProxy, tls)
    Path("provider.tf").write_text(
        'provider "novacron" {\n  endpoints = ["https://127.0.0.1:1", "https://127.0.0.1:8443"]\n'
        '  ca_pem = file("proxy.pem")\n  timeout = "2m"\n}\n'
    )


def tofu(command, *words, **options):
    """Returns the output, without line wrapping."""
    done = run("tofu", command, "-no-color", *words, **options)
    return " ".join((done.stdout + done.stderr).split())


def plan():
    """Saves a plan, and returns its actions by resource."""
    tofu("plan", "-out=plan")
    changes = json.loads(run("tofu", "show", "-json", "plan").stdout).get("resource_changes", [])
    actions = {it["address"]: "+".join(it["change"]["actions"]) for it in changes if it["mode"] == "managed"}
    return {address: action for address, action in actions.items() if action != "no-op"}


def apply(expected):
    """Checks the plan, applies it, and checks that the next plan is empty."""
    actions = plan()
    assert actions == expected, f"{actions}\n{run('tofu', 'show', '-no-color', 'plan').stdout}"
    output = tofu("apply", "plan")
    tofu("plan", "-detailed-exitcode")
    return output


def refused(text, *words, **options):
    output = tofu(*words, status=1, **options)
    assert text in output, output


def edit(old, new, file="main.tf"):
    text = Path(file).read_text()
    assert old in text, old
    Path(file).write_text(text.replace(old, new))


def change(kind, name, action):
    """Changes an object behind OpenTofu's back."""
    manifest = get(f"{kind} {name} --project shop")
    action(manifest)
    Path("drift.yaml").write_text(json.dumps(manifest))
    cli("--project shop apply -f drift.yaml")


def shop(line):
    return get(f"{line} --project shop")


def volume_names():
    return sorted(it["name"] for it in shop("volumes"))


def orders_inode():
    """Identifies the file that holds the data disk of the VM db."""
    [file] = Path("host").glob(f"**/{shop('vm db')['id']}/*orders*.qcow2")
    return file.stat().st_ino


def user_data():
    """Returns the stored user-data of the VM db."""
    token = tomllib.loads(Path(os.environ["NOVACRON_CONFIG"]).read_text())["token"]
    member = http.client.HTTPSConnection(API, context=ssl._create_unverified_context())
    member.request("GET", "/api/v1/vms/db/user-data?project=shop", headers={"authorization": f"Bearer {token}"})
    return json.load(member.getresponse())["user_data"]


def create():
    step("apply creates every kind once, although each write loses its first response")
    output = tofu("plan")
    assert "postgresql" not in output and "(sensitive value)" in output, output
    apply(dict.fromkeys([*IMPORT_IDS, VOLUME], "create"))
    assert len(LossyProxy.keys) == 7, LossyProxy.keys
    vms = {vm["name"]: vm for vm in shop("vms")}
    assert {name: vm["state"] for name, vm in vms.items()} == dict.fromkeys(["db", "web-1", "web-2"], "running")
    assert tofu("output", "-raw", "db_address") == vms["db"]["addresses"][0]
    assert vms["db"]["spec"]["disks"][0]["volume"] and shop("volumes") == []
    assert "postgresql" in user_data()

    step("a volume that is detached before any refresh is not replaced by an empty one")
    inode = orders_inode()
    cli("--project shop delete vm db")
    wait_for("the volume", lambda: volume_names() == ["db-orders"])
    refused("tofu import ADDRESS shop/ID", "apply", "-auto-approve")
    run("tofu", "state", "rm", VOLUME)
    tofu("import", VOLUME, f"shop/{shop('volume db-orders')['id']}")
    apply({VM: "create"})
    assert orders_inode() == inode


def mistakes():
    step("invalid values fail in the plan")
    original = Path("main.tf").read_text()
    for old, new, error in [
        ("novacron_image.debian.id", '"debian-12"', "data.novacron_image"),
        ("novacron_image.debian.id", f'"{"ab" * 32}"', "Cannot create VM db"),
        ('"1024MiB"', '"1.5GiB"', "whole number"),
        ('"1024MiB"', '"1GiB"\ndisk = "1G"', "`1G` is not a size"),
        ('"1024MiB"', '"1GiB"\nfirmware = "UEFI"', "`UEFI` is not one of"),
        ('"1024MiB"', '"1GiB"\nmemory_max = "512MiB"', "Cannot create VM db"),
        ("networks {\n    network = novacron_network.shop.name", 'placement {\ncloud = "explicit"', "add `networks {}`"),
        ('name         = "db"', 'name = "db2"', "separate applies"),
    ]:
        edit(old, new)
        refused(error, "plan", f"-replace={VM}")
        Path("main.tf").write_text(original)
    refused("is not NAME, ID or PROJECT/NAME", "import", "-state=empty.tfstate", VM, "default/")

    step("a VM is not replaced while another volume has the name that its volume would get")
    cli("--project shop volume create db-orders --size 1MiB --host h1")
    refused("would get the name db-orders", "plan", f"-replace={VM}")
    cli(f"--project shop delete volume {shop('volume db-orders')['id']}")

    step("objects that are hidden from a token do not count as deleted")
    scoped = os.environ | {"NOVACRON_TOKEN": cli("api-token create other --project default").strip()}
    before = run("tofu", "state", "list").stdout
    refused("project shop is not visible", "plan", env=scoped)
    refused("project shop is not visible", "destroy", "-auto-approve", "-refresh=false", f"-target={VM}", env=scoped)
    assert run("tofu", "state", "list").stdout == before

    step("NOVACRON_PROJECT selects the project, and an image's generated configuration is valid")
    Path("import.tf").write_text('import {\n to = novacron_image.copy\n id = "debian"\n provider = novacron\n}\n')
    output = tofu("plan", "-generate-config-out=generated.tf", env=os.environ | {"NOVACRON_PROJECT": "shop"})
    assert "1 to import, 0 to add, 0 to change" in output, output
    os.remove("import.tf")
    os.remove("generated.tf")


def drift():
    step("drift is detected and repaired, also in omitted attributes and user-data")
    change("project", "shop", lambda it: it["spec"]["quota"].update(vms=20))
    change("image", "debian", lambda it: it["labels"].update(stray="yes"))
    change("network", "shop", lambda it: it["spec"].update(domain="stray.test"))
    change("instance-group", "web", lambda it: it["spec"]["update"].update(max_surge=2))
    change("vm", "db", lambda it: it["spec"].update(priority=9))
    cli("--project shop vm stop db")
    cli("--project shop delete schedule nightly")
    apply(dict.fromkeys(IMPORT_IDS, "update") | {"novacron_schedule.nightly": "create"})
    assert shop("project shop")["spec"]["quota"]["vms"] == 10
    assert (shop("vm db")["state"], shop("vm db")["spec"]["priority"]) == ("running", 0)
    change("vm", "db", lambda it: it["spec"]["cloud_init"].update(user_data="#cloud-config\n{}\n"))
    apply({VM: "update"})
    assert "postgresql" in user_data()


def update():
    step("updates keep the VM and its disks, and roll the group")
    before = shop("vm db")
    edit('"1024MiB"', '"1536MiB"')
    edit('size         = "2GiB"', 'size         = "3GiB"')
    edit('name         = "db"', 'name         = "db-old"')
    edit("nginx", "apache2")
    edit("keep = 7", "keep = 3")
    changed = [VM, VOLUME, "novacron_instance_group.web", "novacron_schedule.nightly"]
    assert "only after `novacron vm restart`" in apply(dict.fromkeys(changed, "update"))
    after = shop("vm db-old")
    assert (after["id"], after["spec"]["memory"]) == (before["id"], 1536 << 20)
    assert after["spec"]["disks"] == [before["spec"]["disks"][0] | {"size": 3 << 30}]
    assert {vm["name"] for vm in shop("vms")} == {"db-old", "web-3", "web-4"}
    edit('"db-old"', '"db"')
    apply({VM: "update"})


def safety():
    step("changes that would lose data are refused, and errors name the attribute")
    refused("allow_delete = true", "plan", "-var", "host=h2")
    refused("allow_delete = true", "plan", "-destroy")
    edit('"3GiB"', '"1GiB"')
    assert "would refuse this change now: disks.0.size: a disk cannot shrink" in tofu("plan")
    refused("a disk cannot shrink", "apply", "-auto-approve")
    edit('"1GiB"', '"3GiB"')
    edit(CRON, '"30 25 * * *"')
    refused('cron = "30 25 * * *"', "apply", "-auto-approve")
    edit('"30 25 * * *"', CRON)
    refused("Cannot read project shop", "plan", env=os.environ | {"NOVACRON_TOKEN": "wrong"})
    edit("ca_pem", "# ca_pem", "provider.tf")
    refused("not from the cluster's CA", "plan")
    edit("# ca_pem", "ca_pem", "provider.tf")
    tofu("plan", "-detailed-exitcode")

    step("a replaced VM leaves its root disk as a volume, and its successor gets the data volume")
    before, inode = shop("vm db"), orders_inode()
    tofu("apply", "-auto-approve", f"-replace={VM}")
    assert shop("vm db")["id"] != before["id"] and orders_inode() == inode
    assert volume_names() == ["db-root", "web-1-root", "web-2-root"], volume_names()
    tofu("plan", "-detailed-exitcode")

    step("a volume stays managed when its VM is destroyed, and is attached again")
    tofu("destroy", "-auto-approve", f"-target={VM}")
    assert "db-orders" in volume_names()
    apply({VM: "create"})
    assert orders_inode() == inode

    step("a volume that the guest has not released is not replaced by an empty one")
    original = Path("main.tf").read_text()
    edit(original[original.index("  disks {") : original.index("  networks {")], "")
    tofu("apply", "-auto-approve")
    refused("has not released it", "plan")
    cli("--project shop vm restart db")
    wait_for("the volume", lambda: "db-orders" in volume_names())
    Path("main.tf").write_text(original)
    apply({VM: "update"})
    assert orders_inode() == inode


def new_image():
    step("an image with a new name replaces the VM and rolls the group")
    inode = orders_inode()
    run("qemu-img", "create", "-f", "qcow2", "next.qcow2", "96M")
    os.environ["TF_VAR_image_source"] = "http://127.0.0.1:8080/next.qcow2"
    refused("give the new image another `name`", "plan")
    os.environ["TF_VAR_image_name"] = "next"
    apply({IMAGE: "create+delete", VM: "delete+create", "novacron_instance_group.web": "update"})
    [image] = shop("images")
    assert {vm["spec"]["image"] for vm in shop("vms")} == {image["id"]} and orders_inode() == inode


def reimport():
    step("every kind is imported, and the next plan is empty")
    os.remove("terraform.tfstate")
    refused("import it", "apply", "-auto-approve")
    refused("it does not exist", "import", VM, "shop/nothing")
    volume = shop("vm db")["spec"]["disks"][0]["volume"]
    for address, name in (IMPORT_IDS | {IMAGE: "shop/next", VOLUME: f"shop/{volume}"}).items():
        tofu("import", address, name)
    tofu("plan", "-detailed-exitcode")
    edit("postgresql", "mariadb")
    apply({VM: "update"})
    assert "mariadb" in user_data()


def extra():
    step("uploads, other spellings, unknown blocks and secrets also give an empty second plan")
    Path("setup").write_text("#cloud-config\npackages: [git]\n")
    cli("secret create setup --file setup")
    shutil.copy(SOURCES / "test/extra.tf", ".")
    names = ["image.upload", "network.lan", "site.harbour", "volume.scratch", "vm.spare", "instance_group.workers"]
    apply({f"novacron_{name}": "create" for name in names})
    assert (get("vm spare")["state"], get("vm spare")["addresses"]) == ("stopped", ["10.30.0.7"])
    edit("running      = false", "running      = true", "extra.tf")
    edit('"60s"', '"90s"', "extra.tf")
    edit('"100MB"', '"200MB"', "extra.tf")
    assert get("site harbour")["spec"]["failover"] == {"lease_ms": 8000, "startup_grace_ms": 120000}
    edit("lease_ms = 8000", "", "extra.tf")
    apply({f"novacron_{name}": "update" for name in ["vm.spare", "volume.scratch", "site.harbour"]})
    assert get("site harbour")["spec"]["failover"]["lease_ms"] == 5000
    assert get("vm spare")["state"] == "running" and not get("vm spare")["needs_restart"]
    assert get("volume scratch")["spec"]["size"] == 200_000_000
    run("tofu", "state", "rm", "novacron_volume.scratch")
    refused("a volume of that name exists", "apply", "-auto-approve")
    tofu("import", "novacron_volume.scratch", "scratch")
    # Only `allow_delete` differs, which the cluster does not store.
    apply({"novacron_volume.scratch": "update"})

    step("a VM that cannot be placed is tainted after a timeout or Ctrl-C")
    Path("pending.tf").write_text(
        'provider "novacron" {\n alias = "hasty"\n timeout = "1s"\n}\n'
        'resource "novacron_vm" "pending" {\n provider = novacron.hasty\n name = "pending"\n cpus = 1\n'
        ' memory = "128MiB"\n image = novacron_image.upload.id\n host_labels = { zone = "none" }\n}\n'
    )
    refused("no host can take the VM", "apply", "-auto-approve")
    assert plan() == {"novacron_vm.pending": "delete+create"}
    edit('"1s"', '"2m"', "pending.tf")
    known = {vm["id"] for vm in get("vms")}
    words = ["tofu", "apply", "-auto-approve", "-no-color"]
    process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, start_new_session=True)
    wait_for("the new VM", lambda: {vm["id"] for vm in get("vms")} - known)
    os.killpg(process.pid, signal.SIGINT)
    output, _ = process.communicate(timeout=60)
    assert "interrupted: operation" in output, output
    assert plan() == {"novacron_vm.pending": "delete+create"}


def destroy():
    step("no replacement deletes data that the new configuration keeps")
    os.environ["TF_VAR_delete_data"] = "true"
    changed = [VM, VOLUME, "novacron_instance_group.web"]
    tofu("apply", "-auto-approve", *(f"-target={address}" for address in changed))
    assert "The data of VM db will be deleted" in tofu("plan", "-destroy")
    edit("= novacron_image.debian.id", "= novacron_image.upload.id")
    refused("first apply the setting", "plan", "-var", "delete_data=false", f"-target={VM}")
    edit("= novacron_image.upload.id", "= novacron_image.debian.id")
    for address in changed:
        keep = ["plan", "-var", "delete_data=false"]
        refused("first apply the setting", *keep, f"-replace={address}")
        tofu("taint", address)
        refused("first apply the setting", *keep)
        tofu("untaint", address)

    step("destroy removes everything, but no volume that OpenTofu does not manage")
    refused("Cannot delete project shop", "destroy", "-auto-approve")
    assert run("tofu", "state", "list").stdout.split() == ["novacron_project.shop"]
    assert volume_names() == ["db-root"] * 3 + [f"web-{n}-root" for n in range(1, 5)], volume_names()
    for volume in shop("volumes"):
        cli(f"--project shop delete volume {volume['id']}")
    tofu("destroy", "-auto-approve")
    assert [it["name"] for it in get("projects")] == ["default"]
    wait_for("the kept disk", lambda: [it["name"] for it in get("volumes")] == ["spare-root"])
    assert {it["name"] for it in get("networks")} <= {"default"}
    for kind in ["vms", "images", "instance-groups", "schedules"]:
        assert get(f"{kind} --all-projects") == [], kind


with cluster():
    serve(8080, http.server.SimpleHTTPRequestHandler)
    start_proxy()
    os.environ.update(TF_INPUT="0", TF_VAR_host="h1", TF_VAR_image_source="http://127.0.0.1:8080/disk.qcow2")
    shutil.copy(SOURCES / "example/main.tf", ".")
    # The guests ignore requests to shut down.
    edit("  cloud_init {", '  stop_timeout = "1s"\n  cloud_init {')
    edit('"30 2 * * *"', CRON)
    run(SOURCES / "install.sh", PROVIDER)
    tofu("init")
    for part in [create, mistakes, drift, update, safety, new_image, reimport, extra, destroy]:
        part()
