#!/usr/bin/env python3
"""Tests the Helm chart on real kubelets, by running the commands in docs/operate/kubernetes.md.

A client writes a ledger and holds a lease throughout. Pods get new IP addresses, and DNS answers are up to 30 s stale.
"""

import base64
import contextlib
import http.client
import json
import os
import shutil
import ssl
import subprocess
import threading
import time
from ipaddress import ip_address
from urllib.parse import urlsplit

from harness import kubernetes, podman
from harness.kubernetes import GATEWAY
from harness.podman import until_success
from harness.servers import ROOT, TARGET, WORK, encode, install_conda, install_debian, run, succeeds, wait_for

PAGE, CHART = "docs/operate/kubernetes.md", ROOT / "packaging/chart"
S3 = {"AWS_ACCESS_KEY_ID": "raft", "AWS_SECRET_ACCESS_KEY": "beer", "AWS_ENDPOINT_URL": f"http://{GATEWAY}:8333"}
# The commit of chart 0.6.0, whose members have names in the headless Service.
HEADLESS_CHART = "a29cf25b"
PAUSE_MAX = 2.0
# Some commands of the guide repeat until they succeed.
COMMAND_TIMEOUT = 600

# Five members have to fit on three nodes that share this machine's processors.
SMALL = "spreading.nodeLabel=,resources.requests.cpu=50m,resources.requests.memory=128Mi"
HELM = f"""helm() {{
    [[ $1 != install ]] || set -- "$@" --set {SMALL}
    command helm "$@"
}}
"""
UPGRADE = "helm upgrade raft packaging/chart --reuse-values --wait"


def install():
    install_debian("curl")
    if not shutil.which("weed") and not (TARGET / "seaweedfs").exists():
        install_conda("seaweedfs", "seaweedfs=4.18")


def start_s3(cluster):
    folders = TARGET / "seaweedfs", WORK / "seaweedfs/env"
    os.environ["PATH"] = ":".join([os.environ["PATH"], *(f"{folder}/bin" for folder in folders)])
    data = cluster.folder / "s3"
    shutil.rmtree(data, ignore_errors=True)
    data.mkdir()
    options = f"-ip={GATEWAY}", "-master.telemetry=false", "-volume.max=100", "-dir=."
    # SeaweedFS has sockets with fixed names in /tmp, through which it would find the servers of another check.
    private = "unshare", "--mount", "sh", "-ec", 'mount -t tmpfs tmp /tmp; exec weed "$@"', "weed"
    cluster.start(*private, "server", "-s3", *options, env=os.environ | S3, cwd=data)
    login = "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "raft:beer"
    until_success("curl", "--fail", *login, "-X", "PUT", f"{S3['AWS_ENDPOINT_URL']}/backups")
    (cluster.folder / "s3.env").write_text("".join(f"{key}={value}\n" for key, value in S3.items()))


class Client:
    """Sends requests to the chart's Service for clients. Like etcd's client, it reconnects after a failure."""

    def __init__(self, release):
        context = ssl.create_default_context(cadata=release.secret("raft-tls")["ca.crt"])
        context.check_hostname = False
        address = release.cluster.get("service", "raft-client")["spec"]["clusterIP"]
        self.connection = http.client.HTTPSConnection(address, 2379, timeout=1, context=context)
        self.passwords, self.token = [release.secret("raft-root")["password"], "PASSWORD"], None

    def post(self, path, request):
        try:
            headers = {"Authorization": self.token} if self.token else {}
            self.connection.request("POST", "/v3/" + path, json.dumps(request), headers)
            response = self.connection.getresponse()
            body = response.read()
        except OSError, http.client.HTTPException:
            self.connection.close()
            return None
        if response.status == 200:
            return json.loads(body)
        if response.status >= 500:
            self.connection.close()
        else:
            self.token = None
        return None

    def call(self, path, **request):
        """Returns the response, or None if the request has failed or its outcome is unknown."""
        for password in self.passwords:
            login = {"name": "root", "password": password}
            self.token = self.token or (self.post("auth/authenticate", login) or {}).get("token")
        return self.token and self.post(path, request)

    def must(self, path, **request):
        return wait_for(path, lambda: self.call(path, **request))


class Writer(threading.Thread):
    """Writes new keys, keeps a lease of 10 s alive, and measures the longest time without a successful write."""

    def __init__(self, release):
        super().__init__(daemon=True)
        self.client, self.ledger = Client(release), release.ledger
        self.lease = self.client.must("lease/grant", TTL=10)["ID"]
        self.is_stopped, self.pause = threading.Event(), 0

    def run(self):
        written = renewed = time.monotonic()
        while not self.is_stopped.wait(0.05):
            key = encode(f"ledger/{time.time_ns()}")
            answer = self.client.call("kv/put", key=key)
            self.pause = max(self.pause, time.monotonic() - written)
            if answer:
                self.ledger[key], written = answer["header"]["revision"], time.monotonic()
            if written > renewed + 2 and self.client.call("lease/keepalive", ID=self.lease):
                renewed = written


class Release:
    """The release "raft", and the writes that it has acknowledged."""

    def __init__(self, cluster):
        self.cluster, self.ledger = cluster, {}

    def secret(self, name):
        data = self.cluster.get("secret", name)["data"]
        return {key: base64.b64decode(value).decode() for key, value in data.items()}

    def shell(self, command, output=""):
        return podman.shell(command, output, HELM, cwd=self.cluster.folder, timeout=COMMAND_TIMEOUT)

    def follow(self, heading):
        for command, output in podman.commands(PAGE, heading):
            self.shell(command, output)

    def pods(self):
        found = self.cluster.get("pods", "--selector", "app.kubernetes.io/component=member") or {"items": []}
        return {pod["metadata"]["name"]: pod for pod in found["items"]}

    def hosts(self):
        """Returns the host names that the cluster has recorded for its members."""
        members = Client(self).must("cluster/member/list")["members"]
        return sorted(urlsplit(url).hostname for member in members for url in member["peerURLs"])

    def wait_until_ready(self, count):
        def is_ready(pod):
            statuses = pod["status"].get("containerStatuses", [{}])
            return statuses[0].get("ready") and "deletionTimestamp" not in pod["metadata"]

        wait_for(f"{count} ready pods", lambda: list(map(is_ready, self.pods().values())) == [True] * count, 0.5)

    def check(self, count):
        """Checks that exactly `count` pods are healthy voters, and that no acknowledged write is missing."""
        self.wait_until_ready(count)
        client = Client(self)
        assert not client.post("kv/range", {"key": encode("beer")}), "a client needs no login"
        members = client.must("cluster/member/list")["members"]
        assert sorted(it["name"] for it in members if not it.get("isLearner")) == sorted(self.pods()), members
        assert len(members) == count, members
        found = client.must("kv/range", key=encode("ledger/"), range_end=encode("ledger0")).get("kvs", [])
        lost = self.ledger.items() - {(kv["key"], kv["mod_revision"]) for kv in found}
        assert not lost, f"{len(lost)} of {len(self.ledger)} acknowledged writes are lost"
        for name, pod in self.pods().items():
            assert pod["status"]["containerStatuses"][0]["restartCount"] == 0, f"{name} has crashed"
            # A busy machine causes warnings about pauses, so this only requires a response from every member.
            status = subprocess.run(["kubectl", "exec", name, "--", "raft", "status"], capture_output=True, check=False)
            assert b"leader" in status.stdout and b"no response" not in status.stdout, status

    @contextlib.contextmanager
    def under_load(self, what, count):
        """Runs a writer during the block, after which the cluster must have `count` members."""
        writer = Writer(self)
        writer.start()
        yield
        self.wait_until_ready(count)
        writer.is_stopped.set()
        writer.join()
        assert int(writer.client.must("lease/timetolive", ID=writer.lease).get("TTL", 0)) > 0, f"{what} lost a lease"
        self.check(count)
        assert writer.pause <= PAUSE_MAX, f"{what} paused the writes for {writer.pause:.1f} s"
        print(f"ok     {what}: longest pause {writer.pause:.2f} s, {len(self.ledger)} writes so far", flush=True)

    def uninstall(self):
        self.shell("helm uninstall raft --wait --ignore-not-found; kubectl delete job,pvc,secret --all")
        self.shell("kubectl delete configmap raft --ignore-not-found")
        self.ledger.clear()


def check_templates():
    everything = (
        "restore.enabled=true,backup.target=s3://a/b,backup.keySecretName=key,secretName=own,tls.secretName=own,"
        "auth.rootPasswordSecretName=own,tls.clientCertificates=true,storage.className=fast,env.RAFT_QUOTA=1GiB"
    )
    run("helm", "lint", "--strict", CHART)
    run("helm", "lint", "--strict", CHART, "--set", everything, "--set", "monitoring.enabled=true")
    monitoring = run("helm", "template", "events", CHART, "--namespace=shop", "--set", "monitoring.enabled=true")
    alerts, scope = monitoring.count("- alert: "), 'up{namespace="shop", job="raft-events"}'
    assert 0 < alerts == " ".join(monitoring.split()).count(scope), "an alert covers other releases"
    policy = "helm", "template", CHART, "--show-only", "templates/network.yaml"
    assert run(*policy).count("from:") == 1, "by default, only the peer port is restricted"
    sources = "networkPolicy.clientsFrom[0].ipBlock.cidr=10.0.0.0/8,networkPolicy.metricsFrom[0].ipBlock.cidr=::/0"
    assert run(*policy, "--set", sources).count("from:") == 3, "a list of sources is ignored"
    assert not succeeds("helm", "template", CHART, "--set", "replicas=2"), "two members are accepted"
    unknown_action = "--set", "backup.target=s3://a/b,backup.ifExists=restore"
    assert not succeeds("helm", "template", CHART, *unknown_action), "a value that the server rejects is accepted"
    for forced in "env.RAFT_FORCE_NEW_CLUSTER=true", "recoverFrom=raft-0", "replicas=0,recoverFrom=all":
        assert not succeeds("helm", "template", "raft", CHART, "--set", forced), f"{forced} is accepted"
    rendered = run("helm", "template", "other", CHART, "--set", everything)
    run("kubectl", "apply", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", input=rendered)


def check_sizes(release):
    release.shell("helm install raft packaging/chart --wait --set replicas=5")
    release.check(5)
    with release.under_load("scaling from 5 to 1", 1):
        release.shell(f"{UPGRADE} --set replicas=1")
    with release.under_load("scaling from 1 to 3 with old volumes", 3):
        release.shell(f"{UPGRADE} --set replicas=3")
    with release.under_load("rolling back from 3 to 5", 5):
        release.shell("helm rollback raft 1 --wait")
    release.shell(f"{UPGRADE} --set replicas=0")
    release.shell(f"{UPGRADE} --set replicas=1 2>&1 | grep 'with Helm: replicas=5'")
    release.shell("helm rollback raft 1 --wait")
    release.check(5)
    release.shell("helm uninstall raft --wait")
    release.shell("helm install raft packaging/chart --set replicas=1 2>&1 | grep 'install with replicas=5'")
    release.uninstall()

    release.shell("helm install raft packaging/chart --wait --set replicas=1")
    release.check(1)
    with release.under_load("scaling from 1 to 3", 3):
        release.shell(f"{UPGRADE} --set replicas=3")
    release.follow("Recover from the loss of most volumes")
    release.check(3)
    release.uninstall()


def check_stable_addresses(release):
    """No cached DNS answer can delay a restarted pod, because the members' names keep their IP addresses."""

    def addresses():
        return [ip_address(release.cluster.get("service", host)["spec"]["clusterIP"]) for host in release.hosts()]

    before = addresses()
    with release.under_load("Upgrade", 3):
        release.follow("Upgrade")
    assert addresses() == before, "the IP address of a member has changed"


def check_headless_release(release):
    """A release of chart 0.6.0 keeps the addresses that its members have recorded."""
    release.shell(f"mkdir -p old; git -C {ROOT} archive {HEADLESS_CHART} packaging | tar -x -C old")
    release.shell("helm install raft old/packaging/chart --wait --set image.tag=next")
    with release.under_load("upgrading from chart 0.6.0", 3):
        # Like Argo CD, `helm template` has no `lookup`.
        render = "helm template raft packaging/chart --show-only templates/rollout.yaml --set image.tag=next"
        assert "-peer" not in release.shell(f"{render},headlessAddresses=true")
        [hook] = [job for job in release.shell(render).split("---\n") if "helm.sh/hook:" in job]
        release.cluster.kubectl("create", "-f", "-", input=hook)
        release.shell("kubectl wait --for=condition=Failed --timeout=5m job/raft-rollout")
        release.shell("kubectl logs job/raft-rollout | grep 'none of the listed servers is a voter'")

        release.shell(UPGRADE)
        release.shell(f"helm upgrade raft packaging/chart --reset-values --wait --set {SMALL}")
        release.shell("helm rollback raft 1 --wait")
    release.shell("helm uninstall raft --wait")
    release.shell("helm install raft packaging/chart --wait")
    release.check(3)
    assert release.hosts() == [f"raft-{pod}.raft" for pod in range(3)]
    release.uninstall()


def check_drains(release):
    for node in sorted({pod["spec"]["nodeName"] for pod in release.pods().values()}):
        with release.under_load(f"draining {node}", 3):
            members = "--pod-selector app.kubernetes.io/name=raft"
            release.shell(f"kubectl drain {node} --delete-emptydir-data {members} && kubectl uncordon {node}")


def check_unsafe_changes(release):
    """With the first member down, neither Helm nor an eviction may stop another one."""
    with release.under_load("refusing unsafe changes", 3):
        release.shell("kubectl cordon node1 node2 node3 && kubectl delete pod raft-0")
        # Let the Job run, although no member can be scheduled.
        tolerant = """--set-json 'tolerations=[{"operator": "Exists"}]'"""
        for change in "replicas=1", "env.RAFT_QUOTA=1GiB":
            command = f"{UPGRADE} {tolerant} --set {change}"
            done = subprocess.run(command, shell=True, capture_output=True, text=True, cwd=ROOT, check=False)
            assert done.returncode != 0 and "raft-0-peer:9990 is down" in done.stderr, done
        release.shell(f"{UPGRADE} --set replicas=1,storage.size=30Gi 2>&1 | grep 'cannot change the storage'")
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "raft-1"}}
        (release.cluster.folder / "eviction.json").write_text(json.dumps(eviction))
        evict = "kubectl create --raw /api/v1/namespaces/default/pods/raft-1/eviction -f eviction.json"
        release.shell(f"{evict} 2>&1 | grep 'disruption budget'")
        release.shell("kubectl uncordon node1 node2 node3")


def check_restores(release):
    def wait_for_backup():
        revision = Client(release).must("kv/put", key=encode("last"))["header"]["revision"]
        restore = "raft", "backup", "restore", "s3://backups/shop", f"--to-revision={revision}", "--listen=:1"
        until_success("kubectl", "exec", "raft-0", "--", *restore, f"--data-dir=/var/tmp/{revision}")
        return revision

    wait_for_backup()
    release.shell("kubectl delete --wait=false pvc --selector app.kubernetes.io/instance=raft")
    release.shell("kubectl delete pod raft-0 raft-1 raft-2")
    until_success("sh", "-c", "kubectl logs raft-0 | grep 'raft backup restore s3://backups/shop'")
    release.follow("Recover from the loss of all volumes")
    release.check(3)

    os.environ["REVISION"] = wait_for_backup()
    release.shell("kubectl exec raft-0 -- raft put beer warm")
    *restore, _delete_old_volumes, scale_up = podman.commands(PAGE, "Restore an earlier point in time")
    for command, output in restore:
        release.shell(command, output)
    release.shell(scale_up[0].replace(" --wait", ""))
    for pod in "raft-1", "raft-2":
        until_success("sh", "-c", f"kubectl logs {pod} | grep 'its cluster was replaced'")
        assert not succeeds("kubectl", "exec", pod, "--", "etcdctl", "get", "beer"), f"{pod} serves its old volume"
    release.shell("kubectl delete --wait=false pvc data-raft-1 data-raft-2 && kubectl delete pod raft-1 raft-2")
    release.check(3)


def main():
    options = kubernetes.Parser(__doc__).parse_args()
    with kubernetes.cluster("chart", options, install) as cluster:
        (cluster.folder / "packaging").unlink(missing_ok=True)
        (cluster.folder / "packaging").symlink_to(ROOT / "packaging")
        cluster.kubectl("label", "--overwrite", "namespace", "default", "pod-security.kubernetes.io/enforce=restricted")
        cluster.add_volumes(26)
        cluster.tag_image("raft:next")
        start_s3(cluster)
        release = Release(cluster)
        release.uninstall()
        check_templates()

        release.follow("Install")
        release.check(3)
        generated = [release.secret(name) for name in ("raft", "raft-tls", "raft-root")]
        for heading in "Use your own Secrets", "Scale", "Replace a lost volume":
            with release.under_load(heading, 3):
                release.follow(heading)
        check_stable_addresses(release)
        check_drains(release)
        check_unsafe_changes(release)
        check_restores(release)
        assert generated == [release.secret(name) for name in ("raft", "raft-tls", "raft-root")], "a Secret changed"
        release.uninstall()
        check_sizes(release)
        check_headless_release(release)
    print("ok")


if __name__ == "__main__":
    main()
