"""etcd with its default settings."""

import base64
import json
import os
import queue
import threading
import time
import urllib.request

import machine
from peers.cluster import SIZE, Cluster


def build():
    """Builds the etcd that compat/go.mod pins. Returns the path of the program."""
    environment = {**os.environ, "CARGO_TARGET_DIR": str(machine.TARGET)}
    machine.run([machine.ROOT / "compat/build"], 1800, env=environment)
    return machine.TARGET / "compat/bin/etcd"


class Etcd(Cluster):
    """Three of them."""

    name = "etcd"
    durable = "log synced on a majority"
    at_once = "linearizable; a client that lost an answer may write twice"
    program = None

    def command(self, at):
        peers = [f"http://127.0.0.1:{port}" for port in self.ports[SIZE:]]
        client = f"http://{self.endpoints[at]}"
        return [
            self.program, "--name", f"n{at}", "--data-dir", self.home / str(at),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peers[at], "--initial-advertise-peer-urls", peers[at],
            "--initial-cluster", ",".join(f"n{n}={url}" for n, url in enumerate(peers)),
            "--heartbeat-interval", "100", "--election-timeout", "1000",
        ]

    def load(self, work, warm_up, seconds):
        """The command that asks the leader."""
        leader = self.leader()
        if leader is None:
            raise machine.Failed(f"{self.name} has no leader")
        return [
            self.programs.driver("etcd"), "--server", self.endpoints[leader], "--work", work,
            "--warm-up", warm_up, "--seconds", seconds,
        ]

    def leader(self):
        for at in range(SIZE):
            try:
                status = self.call(at, "/v3/maintenance/status", {}, 1)
            except OSError:
                continue
            if status.get("leader") and status["leader"] == status["header"]["member_id"]:
                return at
        return None

    def call(self, at, path, message, seconds):
        """One request in JSON."""
        request = urllib.request.Request(
            f"http://{self.endpoints[at]}{path}", json.dumps(message).encode()
        )
        with urllib.request.urlopen(request, timeout=seconds) as answer:
            return json.load(answer)

    def put_after_loss(self, dead):
        """Asks both survivors every 20 ms: a write that one of them sent to the old leader waits
        for long, the first one after the election does not."""
        text = lambda word: base64.b64encode(word.encode()).decode()
        answered = queue.Queue()

        def put(at):
            try:
                self.call(at, "/v3/kv/put", {"key": text("gap"), "value": text("1")}, 20)
                answered.put(at)
            except OSError:
                pass

        begun = time.monotonic()
        while time.monotonic() < begun + 20:
            for at in set(range(SIZE)) - {dead}:
                threading.Thread(target=put, args=(at,), daemon=True).start()
            try:
                return answered.get(timeout=0.02)
            except queue.Empty:
                continue
        raise machine.Failed("etcd wrote nothing for 20 s")


def system(program):
    """Returns the class for the servers of this program."""
    version = machine.run([program, "--version"]).splitlines()[0].split()[-1]
    return type("Etcd", (Etcd,), {"name": f"etcd {version}", "key": f"etcd-{version}", "program": program})
