"""Clusters that serve etcd's API, using either etcd or Raftwright."""

import base64
import json
import os
import queue
import signal
import ssl
import threading
import time
import urllib.request

import machine
from peers.cluster import Cluster

USER = "load"
# The time limit for filling a store, and for a restart, in seconds.
TIMEOUT = 3600


def build():
    """Builds the etcd version that compat/go/go.mod pins, and returns the path of the binary."""
    environment = {**os.environ, "CARGO_TARGET_DIR": str(machine.TARGET)}
    machine.run([machine.ROOT / "compat/go/build"], 1800, env=environment)
    return machine.TARGET / "compat/bin/etcd"


def certificates():
    """Creates a CA, and one certificate that servers and clients share. Returns the files, keyed by client flag."""
    home = machine.directory()
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    # Python rejects a CA without this extension.
    usage = ["-addext", "keyUsage=critical,keyCertSign"]
    machine.run([*new, *usage, "-subj", "/CN=issuer", "-out", "ca.pem", "-keyout", "ca.key"], cwd=home)
    machine.run(
        [
            *new,
            "-subj",
            f"/CN={USER}",
            "-out",
            "cert.pem",
            "-keyout",
            "cert.key",
            "-CA",
            "ca.pem",
            "-CAkey",
            "ca.key",
            "-addext",
            "basicConstraints=CA:FALSE",
            "-addext",
            f"subjectAltName=DNS:{USER},IP:127.0.0.1",
        ],
        cwd=home,
    )
    return {"cacert": home / "ca.pem", "cert": home / "cert.pem", "key": home / "cert.key"}


class Api(Cluster):
    """A cluster that uses `endpoints` for traffic between members, and serves etcd's API at `addresses`."""

    def __init__(self, programs, setup, tls):
        super().__init__(programs, setup)
        self.tls = tls
        self.addresses = [f"127.0.0.1:{port}" for port in self.ports[self.size : 2 * self.size]]
        self.spare_addresses = [f"127.0.0.1:{port}" for port in self.ports[2 * self.size :]]
        # Where the members serve the JSON gateway.
        self.http_addresses = self.spare_addresses if tls else self.addresses

    def generate(self, work, at, flags):
        """Runs the load generator against one member."""
        return self.run_load([self.programs.load, work, self.addresses[at]], flags)

    def call_all(self, work, flags):
        """Runs etcd's Go client against all members."""
        return self.run_load([self.programs.go_load, "--work", work, "--endpoints", ",".join(self.addresses)], flags)

    def run_load(self, command, flags):
        command += ["--processes", ",".join(str(server.pid) for server in self.servers)]
        for name, value in {**flags, **self.tls}.items():
            command += [f"--{name}", value]
        try:
            return machine.run_json(command, TIMEOUT + flags.get("seconds", 0))
        except machine.Failed as failed:
            if any(server.poll() == -signal.SIGKILL for server in self.servers):
                raise machine.Failed(f"a server ran out of memory; {failed}") from failed
            raise

    def ask(self, at, path, request, seconds=60):
        """Sends a request to the JSON gateway of a member."""
        url, context = f"{'https' if self.tls else 'http'}://{self.http_addresses[at]}/v3/{path}", None
        if self.tls:
            context = ssl.create_default_context(cafile=self.tls["cacert"])
            context.load_cert_chain(self.tls["cert"], self.tls["key"])
        with urllib.request.urlopen(url, json.dumps(request).encode(), seconds, context=context) as answer:
            return json.load(answer)

    def write_mark(self):
        self.mark = {"key": "eA==", "value": base64.b64encode(str(time.time()).encode()).decode()}
        self.ask(self.leader(), "kv/put", self.mark)

    def come_back(self, at, start):
        """Starts a stopped member, and returns the seconds until a linearizable read there returns the last mark."""

        def has_it():
            if self.servers[at].poll() is not None:
                raise machine.Failed(f"a server has ended with {self.servers[at].returncode}")
            try:
                found = self.ask(at, "kv/range", {"key": self.mark["key"]})
            except OSError:
                return False
            if [pair["value"] for pair in found.get("kvs", [])] != [self.mark["value"]]:
                raise machine.Failed("a read did not return the last write")
            return True

        begun = time.monotonic()
        start(at)
        machine.wait(has_it, TIMEOUT, "the member")
        return time.monotonic() - begun

    def kill_and_restart(self, at):
        """Returns the seconds from the start of a killed member until it serves a linearizable read."""
        self.write_mark()
        machine.stop([self.servers[at]])
        return self.come_back(at, self.restart)

    def pause_after_kill(self, leader):
        """Kills the leader, and returns the seconds until the next write succeeds.

        Sends a new write to both survivors every 20 ms. A single write would overstate the pause, because a write that
        was forwarded to the dead leader stays blocked long after a later one succeeds.
        """
        word = base64.b64encode(b"pause").decode()
        message, answered = json.dumps({"key": word, "value": word}).encode(), queue.Queue()

        def put(address):
            try:
                with urllib.request.urlopen(f"http://{address}/v3/kv/put", message, 20):
                    answered.put(time.monotonic())
            except OSError:
                pass

        begun = time.monotonic()
        machine.stop([self.servers[leader]])
        while time.monotonic() < begun + 20:
            for at in set(range(self.size)) - {leader}:
                threading.Thread(target=put, args=(self.addresses[at],), daemon=True).start()
            try:
                return answered.get(timeout=0.02) - begun
            except queue.Empty:
                continue
        raise machine.Failed("nothing was written for 20 s")


class Raft(Api):
    """A cluster of `raft server` processes with etcd's API enabled."""

    name = "raft"

    def command(self, at):
        return [
            self.programs.raft,
            "server",
            "--cluster",
            ",".join(self.endpoints),
            "--listen",
            self.endpoints[at],
            "--data-dir",
            self.home / str(at),
            "--http",
            self.addresses[at],
        ]

    def leader(self):
        try:
            found = machine.run_json(
                [self.programs.raft, "member", "list", "-o", "json", "--endpoints", ",".join(self.endpoints)]
            )
        except machine.Failed, ValueError:
            return None
        for row in found.get("members", []):
            if found.get("leader") and row["id"] == found["leader"]:
                return self.endpoints.index(row["address"])
        return None


class Etcd(Api):
    """A cluster configured with etcd's flags. Uses etcd if `programs.etcd` is set, and otherwise `raft etcd`."""

    name = "the cluster"
    quota = 4 << 30
    peer_scheme = "http"

    def command(self, at):
        program = [self.programs.etcd] if self.programs.etcd else [self.programs.raft, "etcd"]
        peers = [f"{self.peer_scheme}://{address}" for address in self.endpoints]
        client = f"{'https' if self.tls else 'http'}://{self.addresses[at]}"
        return [
            *program,
            "--name",
            f"n{at}",
            "--data-dir",
            self.home / str(at),
            "--quota-backend-bytes",
            self.quota,
            "--max-txn-ops",
            10_000,
            "--listen-client-urls",
            client,
            "--advertise-client-urls",
            client,
            "--listen-peer-urls",
            f"{self.peer_scheme}://{self.endpoints[at]}",
            "--initial-advertise-peer-urls",
            peers[at],
            "--initial-cluster",
            ",".join(f"n{n}={url}" for n, url in enumerate(peers)),
            *(self.tls_flags(at) if self.tls else []),
        ]

    def tls_flags(self, at):
        return [
            "--cert-file",
            self.tls["cert"],
            "--key-file",
            self.tls["key"],
            "--client-cert-auth",
            "--trusted-ca-file",
            self.tls["cacert"],
            # Otherwise etcd serves gRPC with TLS through Go's slower HTTP server.
            "--listen-client-http-urls",
            f"https://{self.http_addresses[at]}",
        ]

    def leader(self):
        for at in range(self.size):
            try:
                status = self.ask(at, "maintenance/status", {}, 10)
            except OSError:
                continue
            if "leader" in status and status["leader"] == status["header"].get("member_id"):
                return at
        return None


class SlowSyncs(Etcd):
    """A cluster whose fsync and fdatasync calls are delayed by 30 ms. Neither system bypasses them with O_DSYNC."""

    def command(self, at):
        return [self.programs.slow, "syncs", "30ms", *super().command(at)]
