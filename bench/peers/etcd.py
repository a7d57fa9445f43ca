"""Servers with etcd's API: etcd with its default settings, and ours."""

import base64
import json
import os
import queue
import threading
import time
import urllib.request

import machine
from peers.cluster import Cluster
from peers.ours import Ours

USER = "load"


def build():
    """Builds the etcd that compat/go.mod pins. Returns the path of the program."""
    environment = {**os.environ, "CARGO_TARGET_DIR": str(machine.TARGET)}
    machine.run([machine.ROOT / "compat/build"], 1800, env=environment)
    return machine.TARGET / "compat/bin/etcd"


def certificates():
    """Makes an issuer, and a certificate for servers and client. Returns the files by their flags."""
    home = machine.directory()
    new = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]
    machine.run([*new, "-subj", "/CN=issuer", "-out", "ca.pem", "-keyout", "ca.key"], cwd=home)
    machine.run([
        *new, "-subj", f"/CN={USER}", "-out", "cert.pem", "-keyout", "cert.key",
        "-CA", "ca.pem", "-CAkey", "ca.key", "-addext", "basicConstraints=CA:FALSE",
        "-addext", f"subjectAltName=DNS:{USER},IP:127.0.0.1",
    ], cwd=home)
    return {"cacert": home / "ca.pem", "cert": home / "cert.pem", "key": home / "cert.key"}


class Api(Cluster):
    """Members talk to each other at `endpoints`, and serve the API at `addresses`."""

    def __init__(self, programs, tls):
        super().__init__(programs)
        self.tls = tls
        self.addresses = [f"127.0.0.1:{port}" for port in self.ports[self.size:2 * self.size]]

    def generate(self, work, at, flags):
        """Runs the load generator against one member."""
        processes = ",".join(str(server.pid) for server in self.servers)
        command = [self.programs.load, work, self.addresses[at], "--processes", processes]
        for name, value in {**flags, **self.tls}.items():
            command += [f"--{name}", value]
        return machine.run_json(command, 120 + flags.get("seconds", 0))

    def pause_after_kill(self, leader):
        """Returns the seconds from the kill to the next write. Asks both survivors every 20 ms: a
        write that one of them sent to the old leader waits for long, a later one does not."""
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


class Raft(Api, Ours):
    """Three of ours."""

    def command(self, at):
        command = [*super().command(at), "--http", self.addresses[at]]
        if self.tls:
            command += ["--cert", self.tls["cert"], "--key", self.tls["key"], "--client-ca", self.tls["cacert"]]
        return command

    def prepare(self):
        if self.tls:
            machine.run([self.programs.raft, "user", "set", f"cert:{USER}", "--role", "root",
                         "--endpoints", ",".join(self.endpoints)])


class Etcd(Api):
    """Three of etcd."""

    name = "etcd"

    def command(self, at):
        peers = [f"http://{endpoint}" for endpoint in self.endpoints]
        client = f"{'https' if self.tls else 'http'}://{self.addresses[at]}"
        command = [
            self.programs.etcd, "--name", f"n{at}", "--data-dir", self.home / str(at),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peers[at], "--initial-advertise-peer-urls", peers[at],
            "--initial-cluster", ",".join(f"n{n}={url}" for n, url in enumerate(peers)),
        ]
        if self.tls:
            command += [
                "--cert-file", self.tls["cert"], "--key-file", self.tls["key"],
                "--client-cert-auth", "--trusted-ca-file", self.tls["cacert"],
                # Otherwise etcd serves gRPC with TLS through Go's slower HTTP server.
                "--listen-client-http-urls", f"https://127.0.0.1:{self.ports[2 * self.size + at]}",
            ]
        return command

    def leader(self):
        for at in range(self.size):
            try:
                if self.generate("leader", at, {}):
                    return at
            except machine.Failed:
                continue
        return None
