#!/usr/bin/env python3
"""Tests the Helm chart by running the commands in docs/operate/kubernetes.md.

The API server and the controller manager are real. There is no kubelet, so this check runs each pod itself, as a podman
container.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import threading
import time
import urllib.request

from harness import podman
from harness.podman import until_success
from harness.servers import (
    ROOT,
    TARGET,
    WORK,
    Cluster,
    Parser,
    install_conda,
    install_debian,
    isolate,
    run,
    succeeds,
    wait_for,
)

FOLDER = WORK / "chart"
PAGE = "docs/operate/kubernetes.md"
HELM = "kubernetes-helm=4.2.0"
DOMAIN = "default.svc.cluster.local"
# The DNS server and the S3 server listen on the pods' gateway address.
SUBNET, GATEWAY = "198.18.0.0/24", "198.18.0.1"
S3 = {"AWS_ACCESS_KEY_ID": "raft", "AWS_SECRET_ACCESS_KEY": "beer", "AWS_ENDPOINT_URL": f"http://{GATEWAY}:8333"}

KUBECTL = """kubectl() {
    [[ $1 == exec ]] || { command kubectl "$@"; return; }
    [[ $2 != -i ]] || shift
    podman exec --interactive --env RAFT_TIMEOUT=2m "$2" "${@:4}"
}
"""


def install():
    install_debian(*podman.PACKAGES, "dnsmasq-base", "openssl", "curl")
    install_conda("helm", HELM)
    run(ROOT / "compat/suites/build", "programs", env=os.environ | {"CARGO_TARGET_DIR": str(TARGET)})
    if not shutil.which("weed") and not (TARGET / "seaweedfs").exists():
        install_conda("seaweedfs", "seaweedfs=4.18")


def start(*command, **options):
    """Starts a background server, which is killed when the check exits."""
    log = (FOLDER / f"{command[0]}.log").open("w")
    subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=FOLDER, **options)


def get(*what):
    """Returns the parsed result of `kubectl get`, or None if the object does not exist."""
    found = run("kubectl", "get", "--ignore-not-found", "--output", "json", *what)
    return json.loads(found) if found.strip() else None


def items(kind):
    return (get(kind) or {"items": []})["items"]


def address(pod):
    ordinal = re.fullmatch(r"raft-(\d)", pod)
    return f"198.18.0.{10 + int(ordinal[1]) if ordinal else 9}"


def start_control_plane(store):
    run("openssl", "genrsa", "-out", FOLDER / "accounts.key")
    (FOLDER / "tokens").write_text("token,admin,admin,system:masters\n")
    start(
        "kube-apiserver",
        f"--etcd-servers={store.urls[0]}",
        "--cert-dir=.",
        "--token-auth-file=tokens",
        f"--advertise-address={GATEWAY}",
        "--service-cluster-ip-range=198.19.0.0/24",
        "--service-account-issuer=raft",
        "--service-account-key-file=accounts.key",
        "--service-account-signing-key-file=accounts.key",
    )
    os.environ["KUBECONFIG"] = str(FOLDER / "kubeconfig")
    for setting in (
        "set-cluster c --server https://127.0.0.1:6443 --insecure-skip-tls-verify",
        "set-credentials u --token token",
        "set-context c --cluster c --user u",
        "use-context c",
    ):
        run("kubectl", "config", *setting.split())
    until_success("kubectl", "get", "namespace", "default")
    start("kube-controller-manager", "--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0")
    run("kubectl", "label", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
    wait_for("the controller manager", lambda: get("serviceaccount", "default"))


def start_network():
    """Starts the pod network, S3 and DNS. Only fully qualified names resolve, so pods must use their search domain."""
    run("podman", "network", "create", "--disable-dns", "--subnet", SUBNET, "pods")
    run("ip", "address", "add", f"{GATEWAY}/32", "dev", "lo")
    records = [f"--host-record=raft-{pod}.raft.{DOMAIN},{address(f'raft-{pod}')}" for pod in range(5)]
    start(
        "dnsmasq",
        "--no-daemon",
        "--no-resolv",
        "--no-hosts",
        "--conf-file=",
        "--local=/#/",
        *records,
        f"--host-record=raft-client.{DOMAIN},{address('raft-1')}",
    )
    (FOLDER / "s3").mkdir()
    start(
        "weed",
        "server",
        "-s3",
        f"-ip={GATEWAY}",
        "-master.telemetry=false",
        "-volume.max=100",
        "-dir=s3",
        env=os.environ | S3,
    )
    bucket = (
        "--aws-sigv4",
        "aws:amz:us-east-1:s3",
        "--user",
        "raft:beer",
        "-X",
        "PUT",
        f"{S3['AWS_ENDPOINT_URL']}/backups",
    )
    until_success("curl", "--fail", *bucket)


def secret(name):
    return {key: base64.b64decode(value).decode() for key, value in get("secret", name)["data"].items()}


class Kubelet(threading.Thread):
    """A minimal kubelet that runs a container for each pod, and reports its status. It never restarts a container."""

    def __init__(self):
        super().__init__(daemon=True)
        self.started, self.alive, self.reported = {}, set(), {}

    def run(self):
        while True:
            pods = {pod["metadata"]["uid"]: pod for pod in items("pods")}
            for uid in self.started.keys() - pods.keys():
                run("podman", "rm", "--force", "--time", "30", self.started[uid])
                del self.started[uid]
            for uid, pod in pods.items():
                if uid in self.started:
                    self.report(uid, pod)
                elif mounts := self.mounts(pod):
                    self.start_container(pod, mounts)
                    self.started[uid] = pod["metadata"]["name"]
            time.sleep(0.5)

    def has_settled(self):
        """Returns whether exactly the desired pods exist, and each has passed its startup probe or completed."""
        assert self.is_alive(), "the kubelet has failed"
        pods, wanted = items("pods"), sum(members["spec"]["replicas"] for members in items("statefulsets"))
        uids = {pod["metadata"]["uid"] for pod in pods}
        members = [pod for pod in pods if "hostname" in pod["spec"]]
        return len(members) == wanted and uids == set(self.started) and uids <= self.alive

    def mounts(self, pod):
        """Returns a host directory for each of the pod's volumes, or None while a volume claim is missing."""
        folders, group = {}, pod["spec"]["securityContext"]["fsGroup"]
        for volume in pod["spec"]["volumes"]:
            owner = pod
            if "persistentVolumeClaim" in volume:
                owner = get("pvc", volume["persistentVolumeClaim"]["claimName"])
                if not owner or "deletionTimestamp" in owner["metadata"]:
                    return None
            folder = folders[volume["name"]] = FOLDER / "volumes" / owner["metadata"]["uid"] / volume["name"]
            folder.mkdir(parents=True, exist_ok=True)
            for source in volume.get("projected", {}).get("sources", []):
                for key, text in secret(source["secret"]["name"]).items():
                    (folder / key).write_text(text)
                    (folder / key).chmod(volume["projected"]["defaultMode"])
            run("chgrp", "-R", str(group), folder)
            folder.chmod(0o2775)
        return folders

    def start_container(self, pod, folders):
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        variables = {
            key: value
            for source in container.get("envFrom", [])
            for key, value in secret(source["secretRef"]["name"]).items()
        }
        variables |= {variable["name"]: variable.get("value", name) for variable in container["env"]}
        user, limits = pod["spec"]["securityContext"], container["securityContext"]
        assert limits["readOnlyRootFilesystem"] and limits["capabilities"] == {"drop": ["ALL"]}
        options = [
            "--name",
            name,
            "--hostname",
            name,
            "--network",
            "pods",
            "--ip",
            address(name),
            "--dns",
            GATEWAY,
            "--dns-search",
            DOMAIN,
            "--dns-option",
            "ndots:5",
            "--user",
            f"{user['runAsUser']}:{user['runAsGroup']}",
            "--read-only",
            "--read-only-tmpfs=false",
            "--cap-drop",
            "ALL",
            "--security-opt",
            "no-new-privileges",
        ]
        options += [f"--env={key}={value}" for key, value in variables.items()]
        options += [
            f"--volume={folders[mount['name']]}:{mount['mountPath']}:{'ro' if mount.get('readOnly') else 'rw'}"
            for mount in container["volumeMounts"]
        ]
        words = [
            re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], word)
            for word in container["command"] + container["args"]
        ]
        run("podman", "run", "--detach", *options, container["image"], *words)

    def report(self, uid, pod):
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        (state,) = [found["State"] for found in json.loads(run("podman", "inspect", name))]
        if state["ExitCode"] != 0:
            subprocess.run(["podman", "logs", name], check=False)
            raise RuntimeError(f"{name} has ended with code {state['ExitCode']}")

        def passes(probe):
            if probe not in container:
                return False
            request = container[probe]["httpGet"]
            (port,) = [port["containerPort"] for port in container["ports"] if port["name"] == request["port"]]
            try:
                return (
                    urllib.request.urlopen(f"http://{address(name)}:{port}{request['path']}", timeout=5).status == 200
                )
            except OSError:
                return False

        if not state["Running"] or passes("startupProbe") and passes("livenessProbe"):
            self.alive.add(uid)
        status = {
            "phase": "Running" if state["Running"] else "Succeeded",
            "conditions": [{"type": "Ready", "status": str(passes("readinessProbe"))}],
        }
        # Include the UID, so that the patch fails if the pod has been deleted in the meantime.
        patch = json.dumps({"metadata": {"uid": uid}, "status": status})
        if self.reported.get(uid) != status and succeeds(
            "kubectl", "patch", "pod", name, "--subresource=status", "-p", patch
        ):
            self.reported[uid] = status


def follow(heading, kubelet, image):
    """Runs the commands under a heading, then checks that all members are ready and serve an authenticated client."""
    for command, output in podman.commands(PAGE, heading):
        podman.shell(command, output, KUBECTL, cwd=FOLDER)
        wait_for("the pods", kubelet.has_settled, interval=0.5)
    wanted = get("statefulset", "raft")["spec"]["replicas"]
    wait_for("ready pods", lambda: get("statefulset", "raft")["status"].get("readyReplicas") == wanted, interval=0.5)
    (FOLDER / "ca.crt").write_text(secret("raft-tls")["ca.crt"])
    client = (
        f"podman run --rm --network pods --dns {GATEWAY} --dns-search {DOMAIN} "
        f"--volume {FOLDER}/ca.crt:/ca.crt {image} "
        "etcdctl --endpoints https://raft-client:2379 --cacert /ca.crt --dial-timeout 1m --command-timeout 1m"
    ).split()
    assert not succeeds(*client, "get", "beer"), "a client needs no login"
    assert run(*client, "--user", "admin:PASSWORD", "get", "beer").split() == ["beer", "cold"]
    voters = [
        row for row in run(*client, "--user", "admin:PASSWORD", "member", "list").splitlines() if row.endswith("false")
    ]
    assert len(voters) == wanted, voters


def main():
    Parser(__doc__).parse_args()
    isolate(install)
    folders = WORK / "helm/env", WORK / "kubernetes-programs", TARGET / "seaweedfs", WORK / "seaweedfs/env"
    os.environ["PATH"] = ":".join([os.environ["PATH"], *(f"{folder}/bin" for folder in folders)])
    image = podman.prepare(FOLDER)
    os.environ |= {f"HELM_{kind}_HOME": str(FOLDER / "helm") for kind in ("CACHE", "CONFIG", "DATA")}
    (FOLDER / "packaging").symlink_to(ROOT / "packaging")
    (FOLDER / "s3.env").write_text("".join(f"{key}={value}\n" for key, value in S3.items()))
    everything = (
        "monitoring.enabled=true,restore.enabled=true,backup.target=s3://a/b,backup.keySecretName=key,secretName=own,"
        "tls.secretName=own,tls.clientCertificates=true,storage.className=fast,env.RAFT_QUOTA=1GiB"
    )
    run("helm", "lint", "--strict", ROOT / "packaging/chart")
    run("helm", "lint", "--strict", ROOT / "packaging/chart", "--set", everything)

    start_network()
    with Cluster("raft", FOLDER / "store.log", size=1) as store:
        start_control_plane(store)
        rendered = run(
            "helm",
            "template",
            "other",
            ROOT / "packaging/chart",
            "--set",
            everything,
            "--set",
            "monitoring.enabled=false",
        )
        run(
            "kubectl",
            "apply",
            "--dry-run=server",
            "--validate=strict",
            "--warnings-as-errors",
            "-f",
            "-",
            input=rendered,
        )
        kubelet = Kubelet()
        kubelet.start()
        follow("Install", kubelet, image)
        generated = secret("raft"), secret("raft-tls")
        restores = "Restore an earlier point in time", "Recover from the loss of all volumes"
        for heading in "Add members", "Remove members", "Replace a lost volume", *restores:
            follow(heading, kubelet, image)
        assert generated == (secret("raft"), secret("raft-tls")), "an upgrade has replaced a secret"
    print("ok")


if __name__ == "__main__":
    main()
