"""A Kubernetes control plane on loopback, and a runner that starts its pods without a kubelet."""

import base64
import json
import os
import secrets
import shutil
import signal
import subprocess
import time
from pathlib import Path

NAMESPACE = "novacron"


class CommandError(Exception):
    """A command exited with a failure. The message includes its output."""


def run(*command, stdin=b""):
    done = subprocess.run([str(word) for word in command], input=stdin, capture_output=True)
    if done.returncode:
        raise CommandError(f"{command}: {done.stdout.decode()}{done.stderr.decode()}")
    return done.stdout.decode()


def eventually(what, check, timeout_s=300):
    """Polls `check` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if last := check():
                return last
        except (CommandError, OSError) as error:
            last = error
        assert time.monotonic() < deadline, f"timed out waiting for {what}: {last}"
        time.sleep(0.5)


def kubectl(*arguments, stdin=b""):
    return run("kubectl", "--namespace", NAMESPACE, *arguments, stdin=stdin)


def get(*arguments):
    return json.loads(kubectl("get", "--output=json", *arguments))


def spawn(log, *command, **options):
    with open(log, "ab") as file:
        words = [str(word) for word in command]
        return subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=file, stderr=file, **options)


def start_control_plane(work):
    """Starts etcd, the API server and the controllers, and creates the bridge for the pods."""
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "pods", "up", "type", "bridge")
    for address in ["198.51.100.254/24", "192.0.2.254/24"]:
        run("ip", "address", "add", address, "dev", "pods")
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    token, key = secrets.token_hex(), work / "accounts.key"
    (work / "tokens.csv").write_text(f"{token},admin,admin,system:masters\n")
    run("openssl", "genrsa", "-out", key, "2048")
    spawn(work / "etcd.out", "etcd", f"--data-dir={work}/etcd", "--unsafe-no-fsync")
    spawn(
        work / "apiserver.out", "kube-apiserver", "--etcd-servers=http://127.0.0.1:2379",
        f"--cert-dir={work}/certs", f"--token-auth-file={work}/tokens.csv", "--authorization-mode=RBAC",
        f"--service-account-key-file={key}", f"--service-account-signing-key-file={key}",
        "--service-account-issuer=https://localhost", "--service-cluster-ip-range=203.0.113.0/24",
        "--advertise-address=198.51.100.254",
    )
    os.environ.update(KUBECONFIG=f"{work}/kubeconfig", HOME=str(work))
    kubectl("config", "set-cluster", "test", "--server=https://127.0.0.1:6443", "--insecure-skip-tls-verify")
    kubectl("config", "set-credentials", "admin", f"--token={token}")
    kubectl("config", "set-context", "test", "--cluster=test", "--user=admin")
    kubectl("config", "use-context", "test")
    eventually("the API server", lambda: kubectl("get", "--raw=/readyz"))
    spawn(
        work / "controllers.out", "kube-controller-manager", f"--kubeconfig={work}/kubeconfig",
        "--leader-elect=false", "--secure-port=0", "--controllers=statefulset,serviceaccount,disruption",
    )


class Pod:
    """Runs a Pod object's container from the unpacked image, in its own namespaces.

    The pod has the address 198.51.100.N, and 192.0.2.N in place of its load balancer, where N is
    its ordinal plus one.
    """

    def __init__(self, work, name):
        self.work, self.name, self.process = work, name, None
        self.dir = work / "pods" / name
        self.log = work / f"{name}.log"
        number = int(name.rsplit("-", 1)[1]) + 1
        self.ip = f"198.51.100.{number}"
        run("ip", "netns", "add", name)
        run("ip", "link", "add", name, "up", "master", "pods", "type", "veth", "peer", "eth0", "netns", name)
        for address in [self.ip, f"192.0.2.{number}"]:
            run("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
        for device in ["lo", "eth0"]:
            run("ip", "-n", name, "link", "set", device, "up")
        self.spec = eventually(f"pod {name}", lambda: get("pod", name))["spec"]
        [self.container] = self.spec["containers"]
        # Kubernetes DNS has the pod's name only through a headless Service.
        service = get("service", self.spec["subdomain"])["spec"]
        assert service["clusterIP"] == "None" and service["publishNotReadyAddresses"]
        with open(work / "hosts", "a") as hosts:
            print(self.ip, f"{self.spec['hostname']}.{self.spec['subdomain']}.{NAMESPACE}.svc.cluster.local", file=hosts)

    def volume(self, name):
        """Fills the directory of a volume, and returns its path."""
        [volume] = [it for it in self.spec["volumes"] if it["name"] == name]
        path, group = self.dir / name, self.spec["securityContext"]["fsGroup"]
        if "persistentVolumeClaim" not in volume:
            shutil.rmtree(path, ignore_errors=True)
        path.mkdir(parents=True, exist_ok=True)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        files = {}
        if source := volume.get("configMap"):
            files = {key: text.encode() for key, text in get("configmap", source["name"])["data"].items()}
        elif source := volume.get("secret"):
            files = {key: base64.b64decode(text) for key, text in get("secret", source["secretName"])["data"].items()}
        if source and "items" in source:
            files = {item["path"]: files[item["key"]] for item in source["items"]}
        for file, content in files.items():
            (path / file).write_bytes(content)
            os.chown(path / file, 0, group)
            (path / file).chmod(source["defaultMode"])
        return path

    def start(self):
        root = self.work / "image/rootfs"
        image = json.loads((self.work / "image/config.json").read_text())["process"]
        self.env = dict(entry.split("=", 1) for entry in image["env"])
        for variable in self.container["env"]:
            assert variable["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
            self.env[variable["name"]] = self.name
        assert not self.spec["enableServiceLinks"]
        mounts = [(self.work / "hosts", "/etc/hosts", True), (Path("/dev"), "/dev", False)]
        for mount in self.container["volumeMounts"]:
            part = mount.get("subPathExpr", "").replace("$(POD_NAME)", self.env["POD_NAME"])
            mounts.append((self.volume(mount["name"]) / part, mount["mountPath"], mount.get("readOnly")))
        (root / "proc").mkdir(exist_ok=True)
        script = [f"hostname {self.spec['hostname']}", f"mount --bind -o ro {root} {root}", f"mount -t proc proc {root}/proc"]
        for source, path, is_read_only in mounts:
            target = root / path[1:]
            (target if source.is_dir() else target.parent).mkdir(parents=True, exist_ok=True)
            target.touch()
            script.append(f"mount --bind -o {'ro' if is_read_only else 'rw'} {source} {target}")
        context = self.spec["securityContext"]
        self.user, self.group = context["runAsUser"], context["runAsGroup"]
        script.append(f'exec setpriv --no-new-privs unshare --root={root} --setuid={self.user} --setgid={self.group} "$@"')
        self.log.write_text("")
        self.process = spawn(
            self.log, "nsenter", f"--net=/run/netns/{self.name}", "unshare", "--mount", "--uts", "--pid", "--fork",
            "sh", "-ec", "\n".join(script), "sh", image["args"][0], *self.container["args"], env=self.env,
        )

    def pid(self):
        return int(run("pgrep", "--parent", self.process.pid))

    def exec(self, *command, stdin=b""):
        """Runs a command in the container, as `kubectl exec` does."""
        return run(
            "env", "-i", f"PATH={self.env['PATH']}", "nsenter", f"--target={self.pid()}", "--all", "--root", "--wd",
            f"--setuid={self.user}", f"--setgid={self.group}", *command, stdin=stdin,
        )

    def stop(self):
        os.kill(self.pid(), signal.SIGTERM)
        assert self.process.wait(self.spec["terminationGracePeriodSeconds"]) == 0

    def lose_volume(self):
        shutil.rmtree(self.dir / "data")

    def passes(self, probe):
        request = self.container[probe]["httpGet"]
        [port] = [it["containerPort"] for it in self.container["ports"] if it["name"] == request["port"]]
        url = f"{request['scheme'].lower()}://{self.ip}:{port}{request['path']}"
        return subprocess.run(["curl", "--silent", "--fail", "--insecure", "--noproxy", "*", url], capture_output=True).returncode == 0

    def wait_for_log(self, text):
        eventually(f"{self.name} to log {text!r}", lambda: text in self.log.read_text())
