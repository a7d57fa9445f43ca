"""A cluster with kubeadm's settings for etcd, and a real kube-apiserver in front of it."""

import contextlib
import json
import os
import secrets
import signal
import ssl
import time
import urllib.error
import urllib.request

import machine
import programs
from peers import etcd


def install():
    """Installs the Kubernetes release that the compatibility checks pin, and returns the path of its API server."""
    environment = {**os.environ, "CARGO_TARGET_DIR": str(machine.TARGET)}
    machine.run([machine.ROOT / "compat/suites/build", "programs"], 1800, env=environment)
    return machine.TARGET / "compat/kubernetes-programs/bin/kube-apiserver"


def tools():
    return {"api_server": install(), "kubeload": programs.of_compat("kubeload")}


class Kubeadm(etcd.Etcd):
    """Uses mutual TLS for clients and between members, and serves gRPC and HTTP on one port."""

    quota = 8 << 30
    peer_scheme = "https"

    def __init__(self, programs, setup, tls):
        super().__init__(programs, setup, tls)
        self.http_addresses, self.front, self.token = self.addresses, [], secrets.token_hex(16)
        self.api_port = machine.free_ports(1)[0]

    def tls_flags(self, _):
        files = {"cert-file": "cert", "key-file": "key", "trusted-ca-file": "cacert"}
        flags = [f"--{side}{flag}={self.tls[file]}" for side in ("", "peer-") for flag, file in files.items()]
        return [*flags, "--client-cert-auth", "--peer-client-cert-auth"]

    def command(self, at):
        return [*super().command(at), "--snapshot-count=10000", "--watch-progress-notify-interval=5s"]

    def __exit__(self, *_):
        machine.stop(self.front)
        super().__exit__()

    def start_api_server(self, *flags):
        """Replaces the API server, and returns the seconds until its cache of pods is filled."""
        machine.stop(self.front)
        key, tokens = self.tls["key"], self.home / "tokens.csv"
        tokens.write_text(f"{self.token},admin,1,system:masters\n")
        settings = {
            "etcd-servers": ",".join(f"https://{address}" for address in self.addresses),
            "etcd-cafile": self.tls["cacert"],
            "etcd-certfile": self.tls["cert"],
            "etcd-keyfile": key,
            "bind-address": "127.0.0.1",
            "advertise-address": "127.0.0.1",
            "secure-port": self.api_port,
            "cert-dir": self.home / "api-server",
            "token-auth-file": tokens,
            "service-account-issuer": "bench",
            "service-account-key-file": self.tls["cert"],
            "service-account-signing-key-file": key,
            "service-cluster-ip-range": "10.96.0.0/16",
            # No controller runs that could create the service account of a pod.
            "disable-admission-plugins": "ServiceAccount",
            # It would refuse to advertise a loopback address.
            "endpoint-reconciler-type": "none",
        }
        words = [f"--{name}={value}" for name, value in settings.items()]
        begun = time.monotonic()
        self.front = [machine.start([self.programs.api_server, *words, *flags], self.home / "api-server.log")]
        for path in ("/readyz", "/api/v1/namespaces/default", "/api/v1/pods?resourceVersion=0&labelSelector=none"):
            machine.wait(lambda path=path: self.responds(path), 300, "the API server")
        return time.monotonic() - begun

    def responds(self, path):
        url, headers = f"https://127.0.0.1:{self.api_port}{path}", {"Authorization": f"Bearer {self.token}"}
        # The API server has made up its own certificate.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        try:
            with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=10, context=context):
                return True
        except OSError:
            return False

    def load_command(self, work, flags):
        server = f"https://127.0.0.1:{self.api_port}"
        flags = {"work": work, "server": server, "token": self.token, **flags}
        return [self.programs.kubeload, *(f"--{name}={value}" for name, value in flags.items())]

    def load(self, work, flags):
        """Runs a workload through the API server. Fails at any error, unless it is the steady load."""
        found = machine.run_json(self.load_command(work, flags), etcd.TIMEOUT)
        if "errors" in found and work != "steady":
            raise machine.Failed(f"{found['errors']} requests failed: {found['first_error']}")
        return found

    @contextlib.contextmanager
    def steady_load(self, flags):
        """Runs the steady load during a `with` block. Yields a dictionary, which has the results afterward."""
        log, found = self.home / "steady.log", {}
        log.unlink(missing_ok=True)
        process = machine.start(self.load_command("steady", {**flags, "seconds": etcd.TIMEOUT}), log)
        try:
            yield found
        finally:
            machine.stop([process], signal.SIGTERM)
        if process.returncode != 0:
            raise machine.Failed(f"the steady load: {log.read_text().strip()}")
        found.update(json.loads(log.read_text()))

    def measure(self, flags):
        """Creates nodes and pods, restarts the API server, and measures the steady load."""
        self.start_api_server()
        self.load("create", flags)
        # The first round of compaction only notes the revision, so exactly one compaction falls into the run.
        self.start_api_server(f"--etcd-compaction-interval={0.4 * flags['seconds']:g}s")
        before = machine.worked(self.servers)
        found = self.load("steady", flags)
        if self.is_readable(2):
            raise machine.Failed("Kubernetes has not compacted the history; use a longer run")
        own = [machine.memory(server)["anonymous_mib"] for server in self.servers]
        return {
            **found,
            "server_us": (machine.worked(self.servers) - before) * 1e6 / found["requests"],
            "anonymous_mib": max(own),
            "total_mib": max(mib + machine.cached_mib(self.home / str(at)) for at, mib in enumerate(own)),
        }

    def is_readable(self, revision):
        try:
            self.ask(0, "kv/range", {"key": "eA==", "revision": revision})
        except urllib.error.HTTPError as error:
            if b"compacted" in error.read():
                return False
            raise
        return True
