#!/usr/bin/env python3
"""Runs the commands in docs/etcd/kubeadm.md on three control-plane nodes with real kubelets.

A client writes through all three API servers during the whole check. After each procedure, every member must have every
acknowledged write, and the control plane must be able to replace pods.
"""

import base64
import contextlib
import gzip
import http.client
import itertools
import json
import platform
import re
import shutil
import socket
import ssl
import threading
import time
import urllib.request

from harness import kubernetes
from harness.podman import until_success
from harness.servers import ROOT, Steps, run, wait_for

PAGE = (ROOT / "docs/etcd/kubeadm.md").read_text()
# The cluster starts with this version, and the guide upgrades it to kubernetes.VERSION.
OLD_VERSION = "1.34.0"
# The longest that a block of commands may run, in seconds.
BLOCK_TIMEOUT = 900

# The nodes have no SSH server, but each node can see the others' directories.
SCP = 'scp() {{ cp "$1" "{folder}/${{2/:\\/var/}}"; }}\n'


def blocks(heading):
    """Returns the blocks of commands between a heading of the guide and the next heading."""
    section = re.split(r"^#+ ", PAGE.split(f"# {heading}\n")[1], flags=re.M)[0]
    return re.findall(r"```sh\n(.*?)```", section, re.S)


class Writer:
    """Creates ConfigMaps through each API server, and keeps a ledger of the acknowledged ones."""

    def __init__(self, cluster):
        self.namespace = f"ledger-{time.time_ns()}"
        cluster.kubectl("create", "namespace", self.namespace)
        (user,) = json.loads(cluster.kubectl("config", "view", "--raw", "-o", "json"))["users"]
        identity = cluster.folder / "admin.pem"
        identity.write_bytes(b"".join(base64.b64decode(part) for part in user["user"].values()))
        self.tls = ssl.create_default_context(cafile=cluster.nodes[0].folder / "etc/kubernetes/pki/ca.crt")
        self.tls.load_cert_chain(identity)
        # The time, the node and the new object's metadata, for each acknowledged write.
        self.ledger = []
        for node in cluster.nodes:
            threading.Thread(target=self.write, args=[node], daemon=True).start()

    def write(self, node):
        path = f"/api/v1/namespaces/{self.namespace}/configmaps"
        for number in itertools.count():
            body = json.dumps({"metadata": {"name": f"{node.name}-{number}"}})
            connection = http.client.HTTPSConnection(node.address, 6443, timeout=2, context=self.tls)
            # A write that fails is not acknowledged, so it may or may not be stored.
            with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
                connection.request("POST", path, body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                if response.status == 201:
                    self.ledger.append((time.monotonic(), node, json.load(response)["metadata"]))
            # Limit the rate, because the machine also runs three control planes.
            time.sleep(0.2)

    def await_writes(self, nodes):
        """Waits until each of the nodes has acknowledged another write."""
        start = len(self.ledger)
        wait_for("writes", lambda: {node for _, node, _ in self.ledger[start:]} >= set(nodes))

    def longest_pause(self, since):
        """Returns the longest time in which no API server acknowledged a write, from entry `since` of the ledger."""
        times = sorted(at for at, _, _ in self.ledger[since:])
        return max(later - earlier for earlier, later in itertools.pairwise(times))


class Check:
    def __init__(self, cluster):
        self.cluster, self.nodes, self.first = cluster, cluster.nodes, cluster.nodes[0]
        self.expect = Steps(cluster.folder).expect
        self.writer = Writer(cluster)
        self.writer.await_writes(self.nodes)

    def follow(self, block, node):
        """Runs a block of the guide on a node, in a shell that is set up as the guide says. Returns the output."""
        (setup,) = blocks("Set up your shell")
        script = SCP.format(folder=self.cluster.folder) + setup + block
        with (self.cluster.folder / "guide.log").open("a") as log:
            print(f"== {time.strftime('%T')} on {node.name}:\n{block}", file=log, flush=True)
            output = node.shell(script, cwd=self.cluster.folder, timeout=BLOCK_TIMEOUT, input="")
            print(output, file=log)
        return output

    def follow_everywhere(self, block):
        return self.cluster.on_all_nodes(lambda node: self.follow(block, node))

    def await_api_server(self, node):
        self.follow(f"until kubectl --server https://{node.address}:6443 get --raw /readyz; do sleep 1; done", node)

    def etcdctl(self, node, *arguments):
        pki = node.folder / "etc/kubernetes/pki/etcd"
        tls = f"--cacert={pki}/ca.crt", f"--cert={pki}/healthcheck-client.crt", f"--key={pki}/healthcheck-client.key"
        options = f"--endpoints=https://{node.address}:2379", "--command-timeout=1m", "--write-out=json"
        return json.loads(run("etcdctl", *tls, *options, *arguments))

    @contextlib.contextmanager
    def procedure(self, name, server):
        """Checks that the cluster works after a procedure, with three voters that run `server`. Prints the pause."""
        print(f"== {name}", flush=True)
        start, since = time.monotonic(), len(self.writer.ledger) - 1
        yield
        self.cluster.on_all_nodes(self.await_api_server)
        # A kubelet that has not synchronized with the API server yet ignores the removal of a manifest.
        self.cluster.kubectl("wait", "--for=condition=Ready", "nodes", "--all", "--timeout=10m")
        self.writer.await_writes(self.nodes)
        self.check_ledger()
        members = self.etcdctl(self.first, "member", "list")["members"]
        voters = sorted(member["name"] for member in members if not member.get("isLearner"))
        self.expect("each node has a voter", (voters, len(members)), ([node.name for node in self.nodes], 3))
        self.expect(f"each member runs {server}", self.cluster.on_all_nodes(running_servers), [[server]] * 3)
        self.cluster.kubectl("rollout", "restart", "deployment/coredns", "-n", "kube-system")
        self.cluster.kubectl("rollout", "status", "deployment/coredns", "-n", "kube-system", "--timeout=10m")
        pause = self.writer.longest_pause(since)
        print(f"{name} took {time.monotonic() - start:.0f} s; the longest write pause was {pause:.1f} s", flush=True)

    def check_ledger(self):
        """Reads the members directly, because an API server's cache could hide a lost write."""
        acknowledged = [metadata for _, _, metadata in self.writer.ledger]
        prefix = f"/registry/configmaps/{self.writer.namespace}/"
        wrong = []
        for node in self.nodes:
            rows = self.etcdctl(node, "get", "--prefix", prefix)["kvs"]
            stored = {base64.b64decode(row["key"]).decode(): row for row in rows}
            for metadata in acknowledged:
                row = stored.get(prefix + metadata["name"])
                has_uid = row and metadata["uid"].encode() in base64.b64decode(row["value"])
                if not has_uid or row["mod_revision"] != int(metadata["resourceVersion"]):
                    wrong.append((node.name, metadata, row))
        self.expect(f"each member has all {len(acknowledged)} writes, with their UIDs and resourceVersions", wrong, [])

    @contextlib.contextmanager
    def preserving_all_keys(self):
        """Checks that each member can still read all keys at the revision at which a move started."""
        before = self.etcdctl(self.first, "get", "--prefix", "/")
        yield
        at_revision = "get", "--prefix", "/", f"--rev={before['header']['revision']}"
        equal = [self.etcdctl(node, *at_revision)["kvs"] == before["kvs"] for node in self.nodes]
        self.expect(f"all {len(before['kvs'])} keys have the same values, revisions and leases", equal, [True] * 3)

    def prepare(self):
        self.follow_everywhere(*blocks("Load the image"))
        self.follow_everywhere(*blocks("Do a dry run"))
        self.follow(*blocks("Take a snapshot"), self.first)

    def start_swap(self, node):
        """Swaps the image on one node, and waits until the new server runs."""
        prepare, swap, _ = blocks("Swap the image")
        self.follow(prepare + swap, node)
        self.follow("until readlink /proc/$(pgrep -x etcd)/exe | grep /raft$; do sleep 0.2; done", node)

    def abandon_swap(self):
        last = self.nodes[-1]
        self.start_swap(last)
        self.writer.await_writes(self.nodes[:-1])
        read_log, restore_manifest = blocks("If the swap does not finish")
        wait_for("the import to wait", lambda: "waiting for" in self.follow(read_log, last), interval=1)
        # Until the startup probe has passed, the kubelet would kill a member that waits or imports for a long time.
        wait_for("the startup probe", lambda: container_status(last, "etcd").get("started"), interval=1)
        status = container_status(last, "etcd")
        self.expect(
            "the waiting member is left running, but is not ready",
            (status["restartCount"], status["ready"]),
            (0, False),
        )
        self.follow(restore_manifest, last)
        self.await_api_server(last)

    def swap_all_at_once(self):
        prepare, swap, wait = blocks("Swap the image")
        self.follow_everywhere(prepare)
        with self.preserving_all_keys():
            self.follow_everywhere(swap)
            self.follow_everywhere(wait)
        self.follow(*blocks("Update kubeadm's configuration"), self.first)

    def swap_one_at_a_time(self):
        first, second, third = self.nodes
        with self.preserving_all_keys():
            self.start_swap(first)
            self.writer.await_writes([second, third])
            self.start_swap(second)
            self.start_swap(third)
            self.follow_everywhere(blocks("Swap the image")[-1])

    @contextlib.contextmanager
    def renewing_certificates(self, nodes):
        """Checks that both certificates of each node's member are replaced, and that it presents the new ones."""
        ports = {"server": 2379, "peer": 2380}
        before = {(node, name): stored_certificate(node, name) for node in nodes for name in ports}
        yield
        unchanged = [(node.name, name) for (node, name), old in before.items() if stored_certificate(node, name) == old]
        self.expect(f"kubeadm has renewed the certificates of {len(nodes)} of the members", unchanged, [])

        def are_in_use():
            return all(
                presented_certificate(node, ports[name]) == stored_certificate(node, name) for node, name in before
            )

        wait_for("the members to present their new certificates", are_in_use, interval=1)

    def upgrade(self):
        on_first, on_others = blocks("Upgrade Kubernetes")
        self.cluster.on_all_nodes(lambda node: node.load(*kubernetes.control_plane_images(kubernetes.VERSION)))
        with self.renewing_certificates(self.nodes):
            self.follow(on_first, self.first)
            for node in self.nodes[1:]:
                self.follow(on_others, node)
        pods = self.cluster.get("pods", "-n", "kube-system", "-l", "component=kube-apiserver")["items"]
        tags = [pod["spec"]["containers"][0]["image"].split(":")[-1] for pod in pods]
        self.expect("all API servers are upgraded", tags, [f"v{kubernetes.VERSION}"] * 3)

    def upgrade_again(self):
        """Imitates all later upgrades, in which the API server's manifest changes but the member's does not."""
        node = self.nodes[1]
        member = node.folder / "etc/kubernetes/manifests/etcd.yaml"
        before = member.read_text()
        node.shell(
            f"""cd /etc/kubernetes
            sed s/:v{kubernetes.VERSION}/:v{OLD_VERSION}/ manifests/kube-apiserver.yaml >older.yaml
            mv older.yaml manifests/kube-apiserver.yaml"""
        )
        has_old_image = (
            f"--for=jsonpath={{.spec.containers[0].image}}={kubernetes.image_names(OLD_VERSION)['kube-apiserver']}"
        )
        until_success("kubectl", "wait", has_old_image, "-n", "kube-system", f"pod/kube-apiserver-{node.name}")
        self.await_api_server(node)
        with self.renewing_certificates([node]):
            self.follow(blocks("Upgrade Kubernetes")[1], node)
        self.expect("the member's manifest is unchanged", member.read_text(), before)

    def renew(self):
        def processes():
            return [node.run("pgrep", "-x", "etcd") for node in self.nodes]

        before = processes()
        with self.renewing_certificates(self.nodes):
            self.follow_everywhere(*blocks("Renew certificates"))
        self.expect("no member has restarted", processes(), before)

    def replace_node(self):
        reset, print_join_command = blocks("Add or replace a control-plane node")
        last = self.nodes[-1]
        self.follow(reset, last)
        self.expect("kubeadm has removed the member", len(self.etcdctl(self.first, "member", "list")["members"]), 2)
        self.cluster.kubectl("delete", "node", last.name)
        self.follow(*blocks("Load the image"), last)
        self.follow(self.follow(print_join_command, self.first), last)

    def go_back(self):
        self.follow_everywhere(*blocks("Go back to etcd"))
        with self.preserving_all_keys():
            self.follow(*blocks("1. Export a snapshot"), self.first)
            for heading in "2. Restore the snapshot", "3. Stop Raftwright", "4. Start etcd":
                self.follow_everywhere(*blocks(heading))
            self.follow(*blocks("5. Reset kubeadm's configuration"), self.first)
        settings = self.cluster.get("configmap", "kubeadm-config", "-n", "kube-system")["data"]["ClusterConfiguration"]
        self.expect("kubeadm's configuration no longer names the image", "imageTag" in settings, False)


def running_servers(node):
    """Returns the name of the binary behind each process named etcd, which shows whose image is running."""
    return node.shell('for pid in $(pgrep -x etcd); do basename "$(readlink /proc/$pid/exe)"; done').split()


def container_status(node, name):
    """Asks the node's kubelet for the status of a static pod's container. Returns {} if there is none yet."""
    with urllib.request.urlopen(f"http://{node.address}:10255/pods", timeout=60) as response:
        (pod,) = [pod for pod in json.load(response)["items"] if pod["metadata"]["name"] == f"{name}-{node.name}"]
    return pod["status"].get("containerStatuses", [{}])[0]


def stored_certificate(node, name):
    return ssl.PEM_cert_to_DER_cert((node.folder / f"etc/kubernetes/pki/etcd/{name}.crt").read_text())


def presented_certificate(node, port):
    pki = node.folder / "etc/kubernetes/pki/etcd"
    tls = ssl.create_default_context(cafile=pki / "ca.crt")
    tls.load_cert_chain(pki / "peer.crt", pki / "peer.key")
    with tls.wrap_socket(socket.create_connection((node.address, port), 60), server_hostname=node.address) as stream:
        return stream.getpeercert(binary_form=True)


def write_release_file(cluster):
    """Writes the image under the file name that it has in a release."""
    name = f"{cluster.image.replace(':', '-')}-{platform.machine()}-image.tar.gz"
    with cluster.archive.open("rb") as image, gzip.open(cluster.folder / name, "wb", compresslevel=1) as file:
        shutil.copyfileobj(image, file)


def main():
    options = kubernetes.Parser(__doc__).parse_args()
    with kubernetes.cluster("kubeadm", options, control_planes=3, version=OLD_VERSION) as cluster:
        write_release_file(cluster)
        check = Check(cluster)
        for name, procedure, server in (
            ("the preparation", check.prepare, "etcd"),
            ("an abandoned swap", check.abandon_swap, "etcd"),
            ("the swap on all nodes at once", check.swap_all_at_once, "raft"),
            ("the upgrade", check.upgrade, "raft"),
            ("a later upgrade of one node", check.upgrade_again, "raft"),
            ("the renewal of certificates", check.renew, "raft"),
            ("the replacement of a node", check.replace_node, "raft"),
            ("the way back", check.go_back, "etcd"),
            ("the swap on one node at a time", check.swap_one_at_a_time, "raft"),
        ):
            with check.procedure(name, server):
                procedure()
    print("ok")


if __name__ == "__main__":
    main()
