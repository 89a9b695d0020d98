"""Installs the chart and follows docs/how-to/install/kubernetes.md. Started by run.sh."""

import json
import secrets
import sys
import tomllib
from pathlib import Path

from cluster import NAMESPACE, CommandError, Pod, eventually, get, kubectl, run, spawn, start_control_plane

WORK = Path(sys.argv[1])
CHART = Path(__file__).parent.parent / "chart"
CONTEXT = WORK / "admin.toml"
KEY = WORK / "backup.key"


def step(text):
    print("step:", text, flush=True)


def fails_with(text, action):
    try:
        action()
    except CommandError as error:
        assert text in str(error), error
    else:
        raise AssertionError(f"expected an error with {text!r}")


def helm(verb, count, *options):
    values = {
        "image": {"repository": "registry.example.org/novacron-controlplane"},
        "members": [{"address": f"cp{number}.example.org"} for number in range(count)],
        # Long election timeouts suit a loaded machine.
        "config": "[raft]\ntick_ms = 50\n",
        "serviceMonitor": {"enabled": True, "secret": "prometheus"},
        "extraVolumes": [{"name": "backup", "secret": {"secretName": "backup"}}],
        "extraVolumeMounts": [{"name": "backup", "mountPath": "/run/secrets/backup", "readOnly": True}],
    }
    command = ["helm", verb, "novacron", CHART, "--namespace", NAMESPACE, "--values=-", *options]
    run(*command, stdin=json.dumps(values).encode())


def create(manifest):
    kubectl("create", "--filename=-", stdin=json.dumps(manifest).encode())


def novacron(*arguments):
    return run("novacron", "--config", CONTEXT, *arguments)


def items(noun):
    return json.loads(novacron(noun, "list", "--output=json"))


def wait_for_cluster(pods):
    """Waits until exactly these pods are voters and pass their probes. Returns their ids by name."""

    def voters():
        members = items("member")
        is_settled = all(it["role"] == "voter" and not it.get("unreachable_since") for it in members)
        return is_settled and len(members) == len(pods) and {it["name"]: it["id"] for it in members}

    for pod in pods:
        for probe in ["startupProbe", "livenessProbe", "readinessProbe"]:
            eventually(f"{probe} of {pod.name}", lambda: pod.passes(probe))
    found = eventually("the voters", voters)
    assert sorted(found) == [pod.name for pod in pods], found
    return found


def wait_for_vm(name):
    """Proves that the host is connected, by starting a VM on it."""
    eventually("the host", lambda: " connected" in novacron("host", "list"))
    novacron("vm", "create", name, "--image=blank", "--memory=64MiB")
    assert "running" in novacron("vm", "show", name)


def install():
    step("the chart installs under the restricted Pod Security policy")
    start_control_plane(WORK)
    kubectl("create", "namespace", NAMESPACE)
    kubectl("label", "namespace", NAMESPACE, "pod-security.kubernetes.io/enforce=restricted")
    KEY.write_text(secrets.token_hex())
    kubectl("create", "secret", "generic", "backup", f"--from-file=key={KEY}")
    # This definition accepts any ServiceMonitor.
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    create({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "servicemonitors.monitoring.coreos.com"},
        "spec": {
            "group": "monitoring.coreos.com",
            "scope": "Namespaced",
            "names": {"kind": "ServiceMonitor", "plural": "servicemonitors"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    })
    eventually("the ServiceMonitor kind", lambda: get("servicemonitors"))
    fails_with("schema", lambda: helm("install", 3, "--set=replicas=3"))
    helm("install", 3)
    pods = [Pod(WORK, f"novacron-{number}") for number in range(3)]

    step("the same pod is refused if it may escalate privileges")
    template = get("statefulset", "novacron")["spec"]["template"]["spec"]
    template["volumes"].append({"name": "data", "emptyDir": {}})
    template["containers"][0]["securityContext"]["allowPrivilegeEscalation"] = True
    violating = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "violating"}, "spec": template}
    fails_with('violates PodSecurity "restricted', lambda: create(violating))

    step("the selectors match the intended objects")

    def selected(kind, labels):
        selector = ",".join(f"{key}={value}" for key, value in labels.items())
        return [it["metadata"]["name"] for it in get(kind, "--selector", selector)["items"]]

    names = [pod.name for pod in pods]
    for name in names:
        assert selected("pods", get("service", name)["spec"]["selector"]) == [name]
    assert selected("pods", get("service", "novacron-peers")["spec"]["selector"]) == names
    assert selected("pods", get("networkpolicy", "novacron")["spec"]["podSelector"]["matchLabels"]) == names
    assert selected("services", get("servicemonitor", "novacron")["spec"]["selector"]["matchLabels"]) == ["novacron-peers"]
    eventually("the disruption budget", lambda: get("pdb", "novacron")["status"]["desiredHealthy"] == 2)
    return pods


def form(pods):
    step("no cluster is created while a member is missing")
    for pod in pods[:2]:
        pod.start()
    pods[0].wait_for_log("cannot ask novacron-2")
    assert not pods[0].passes("readinessProbe")

    step("three runs of the image's entry point form a cluster")
    pods[2].start()
    CONTEXT.write_text(eventually("the context", lambda: pods[0].exec("novacron-controlplane", "admin-context")))
    CONTEXT.chmod(0o600)
    wait_for_cluster(pods)
    assert run("ps", "-o", "uid=", "-p", pods[0].pid()).strip() == "65532"
    novacron("cluster", "endpoints", "--save")

    step("a host outside joins and runs a VM")
    config = WORK / "agent.toml"
    config.write_text(f'data_dir = "{WORK}/host"\nname = "h1"\nhypervisor = "sim://"\n')
    run("novacron-agent", "join", "--config", config, novacron("token", "create", "--role=host").strip())
    spawn(WORK / "agent.log", "novacron-agent", "run", "--config", config)
    run("qemu-img", "create", "-f", "qcow2", WORK / "blank.qcow2", "16M")
    novacron("image", "import", "blank", "--disk", WORK / "blank.qcow2")
    wait_for_vm("first")

    step("the ServiceMonitor's settings can scrape a member")
    [endpoint] = get("servicemonitor", "novacron")["spec"]["endpoints"]
    context, name = tomllib.loads(CONTEXT.read_text()), endpoint["tlsConfig"]["serverName"]
    (WORK / "ca.crt").write_text(context["ca_pem"])
    assert "novacron_" in run(
        "curl", "--silent", "--show-error", "--fail", "--noproxy", "*", "--cacert", WORK / "ca.crt", "--oauth2-bearer", context["token"],
        "--connect-to", f"::{pods[1].ip}:", f"{endpoint['scheme']}://{name}:7411{endpoint['path']}",
    )


def restart_and_replace(pods):
    step("the members keep their identities when all restart")
    before = wait_for_cluster(pods)
    for pod in pods:
        pod.stop()
    for pod in pods:
        pod.start()
    assert wait_for_cluster(pods) == before

    step("member 0 loses its volume, waits while the others are down, and then replaces itself")
    for pod in pods:
        pod.stop()
    pods[0].lose_volume()
    pods[0].start()
    pods[0].wait_for_log("cannot ask novacron-1")
    for pod in pods[1:]:
        pod.start()
    assert wait_for_cluster(pods) == {**before, "novacron-0": 4}
    wait_for_vm("second")


def scale(pods):
    step("the cluster grows to five members without a restart, and shrinks again")
    kept = lambda: (get("secret", "novacron-bootstrap")["data"], get("statefulset", "novacron")["spec"]["template"])
    before = kept()
    helm("upgrade", 5)
    assert kept() == before
    added = [Pod(WORK, f"novacron-{number}") for number in [3, 4]]
    for pod in added:
        pod.start()
    wait_for_cluster(pods + added)
    fails_with("no quorum", lambda: helm("upgrade", 2))
    fails_with("cannot change the address", lambda: helm("upgrade", 5, "--set=members[1].address=192.0.2.2"))
    for pod in added:
        novacron("member", "remove", pod.name)
        assert pod.process.wait(120) == 77
    helm("upgrade", 3)
    wait_for_cluster(pods)


def lose_all_volumes(pods):
    for pod in pods:
        pod.stop()
        pod.lose_volume()
    for pod in pods:
        pod.start()
    pods[0].wait_for_log("has passed")


def restore(pods):
    step("after the loss of all volumes, the members wait for a restore")
    novacron("cluster", "backup", WORK / "backup", "--key-file", KEY)
    lose_all_volumes(pods)
    command = ["novacron-controlplane", "restore", "--key-file=/run/secrets/backup/key", "-"]
    pods[0].exec(*command, stdin=(WORK / "backup").read_bytes())
    CONTEXT.write_text(pods[0].exec("novacron-controlplane", "admin-context"))
    wait_for_cluster(pods)
    assert "first" in novacron("vm", "list")
    novacron("cluster", "accept", "--force")
    wait_for_vm("third")


def start_over(pods):
    step("an operator's `init` creates a cluster after the deadline")
    lose_all_volumes(pods)
    pods[0].exec("novacron-controlplane", "init")
    CONTEXT.write_text(pods[0].exec("novacron-controlplane", "admin-context"))
    wait_for_cluster(pods)
    assert not items("vm")


def main():
    names = "".join(f"192.0.2.{number + 1} cp{number}.example.org\n" for number in range(5))
    (WORK / "hosts").write_text("127.0.0.1 localhost\n" + names)
    run("mount", "--bind", WORK / "hosts", "/etc/hosts")
    try:
        pods = install()
        for part in [form, restart_and_replace, scale, restore, start_over]:
            part(pods)
    except BaseException:
        for log in sorted([*WORK.glob("*.log"), *WORK.glob("*.out")]):
            print(f"--- {log.name}", *log.read_text().splitlines()[-10:], sep="\n")
        raise
    print("PASSED")


main()
