#!/usr/bin/env python3
"""Checks that clients in Java, Python, Node and Rust keep their watches, leases and locks through failures.

The clients log in with a password, and the check waits for longer than a token's lifetime before each event. Whatever
survives an event with etcd must also survive it with Raftwright. Both clusters start as etcd. In the first event,
Raftwright replaces etcd on the same data directories, and the control restarts etcd. Everything runs twice: with
built-in tokens and with JWTs.

Needs Debian, Python 3.15, Go, cargo, and a kernel that supports `ss --kill`. Installs everything else.
"""

# Each language has a program in compat/languages, whose arguments are the client URLs. It reads commands of the form
# `ID USER VERB KEY`, creates one client for each user, and prints answers of the form `ID ANSWER`:
#
#   put    writes the key, and answers `done`
#   watch  watches the key from revision 1, and answers with the key's version for each event
#   lease  attaches the key to a new lease, and answers `held`, and `renewed` for each renewal
#   lock   waits for the lock with that name, and then answers like `lease`
#
# Any command may also answer `error TEXT`, which is only logged.

import http.client
import itertools
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime

from harness.servers import (
    RAFT,
    ROOT,
    WORK,
    Cluster,
    Parser,
    encode,
    install_debian,
    install_once,
    isolate,
    run,
    wait_for,
)

HOME = WORK / "languages"
SOURCES = ROOT / "compat/languages"

# In seconds. The programs renew their leases every 10 s, which is often enough to keep a built-in token in use.
TOKEN_TTL = 12
# How long the clients have to recover after an event, in seconds.
RECOVERY_TIME = 25
# How long a member may take to stop, in seconds. etcd waits 7 s for open streams.
STOP_TIME = 10

TOKENS = {
    "built-in": f"--auth-token-ttl={TOKEN_TTL}",
    "jwt": f"--auth-token=jwt,sign-method=HS256,priv-key={HOME / 'jwt.key'},ttl={TOKEN_TTL}s",
}
PROGRAMS = {
    "java": ["java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{HOME}/java:{HOME}/java/*", "Holder"],
    "python": [HOME / "python/bin/python", SOURCES / "python/holder.py"],
    "node": ["env", f"NODE_PATH={HOME / 'node/node_modules'}", "node", SOURCES / "node/holder.js"],
    "rust": [HOME / "rust/debug/holder"],
}
COUNTER = "app/counter"


def install():
    packages = {"javac": "default-jdk-headless", "mvn": "maven", "npm": "npm"}
    missing = [package for command, package in packages.items() if not shutil.which(command)]
    install_debian("protobuf-compiler", "libprotobuf-dev", *missing)

    def install_java(folder):
        run("mvn", "--batch-mode", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={folder}")

    def install_python(folder):
        run(sys.executable, "-m", "venv", folder)
        run(folder / "bin/pip", "install", python)

    def install_node(folder):
        run("npm", "install", "--ignore-scripts", node, "--prefix", folder)

    pom, python, node = SOURCES / "java/pom.xml", "aetcd==1.0.0", "etcd3@1.1.2"
    jars = " ".join(map("-".join, re.findall(r"<artifactId>(.*)<.*\s*<version>(.*)<", pom.read_text())))
    install_once("languages/java", jars, install_java)
    install_once("languages/python", python, install_python)
    install_once("languages/node", node, install_node)
    run("javac", "-proc:none", "-cp", HOME / "java/*", "-d", HOME / "java", SOURCES / "java/Holder.java")
    run("cargo", "build", "--locked", "--target-dir", HOME / "rust", cwd=SOURCES / "rust")
    (HOME / "jwt.key").write_text(os.urandom(32).hex())


class Servers(Cluster):
    """Three members with authentication. They start as etcd, and `migrate` replaces them with `successor`."""

    def __init__(self, successor, tokens, log, port):
        self.successor, self.tokens, self.token = successor, tokens, None
        super().__init__("etcd", log, port=port)

    def start(self, member):
        server = self.server(member)
        flags = {
            "name": server["Name"],
            "data-dir": server["DataDir"],
            "listen-client-urls": server["ClientURL"],
            "advertise-client-urls": server["ClientURL"],
            "listen-peer-urls": server["PeerURL"],
            "initial-advertise-peer-urls": server["PeerURL"],
            "initial-cluster": ",".join(server["InitialCluster"]),
            "bcrypt-cost": 4,
        }
        program = ["etcd"] if self.kind == "etcd" else [RAFT, "etcd"]
        command = [*program, TOKENS[self.tokens], *(f"--{name}={value}" for name, value in flags.items())]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log)

    def post(self, member, path, request, token=None):
        headers = {"Authorization": token} if token else {}
        message = urllib.request.Request(f"{self.urls[member]}/v3/{path}", json.dumps(request).encode(), headers)
        with urllib.request.urlopen(message, timeout=3) as response:
            return json.load(response)

    def log_in(self, member, user="root"):
        return self.post(member, "auth/authenticate", {"name": user, "password": "pw"})["token"]

    def attempt(self, path, **request):
        """Sends a request as root to any member that answers. Returns None if it fails."""
        for member in self.running():
            try:
                self.token = token = self.token or self.log_in(member)
                return self.post(member, path, request, token)
            except OSError, http.client.HTTPException:
                self.token = None
        return None

    def call(self, path, **request):
        return wait_for(f"{path}, see {self.log.name}", lambda: self.attempt(path, **request))

    def enable_authentication(self):
        keys = {"permType": "READWRITE", "key": encode("app/"), "range_end": encode("app0")}
        for role in ("root", "app"):
            self.post(0, "auth/role/add", {"name": role})
        for user in ["root", "probe", *itertools.chain(*map(users_of, PROGRAMS))]:
            self.post(0, "auth/user/add", {"name": user, "password": "pw"})
            self.post(0, "auth/user/grant", {"user": user, "role": "root" if user == "root" else "app"})
        self.post(0, "auth/role/grant", {"name": "app", "perm": keys})
        self.post(0, "auth/enable", {})

    def oldest_key(self, prefix):
        """Returns the oldest key with this prefix, or None. The oldest key of a lock belongs to its holder."""
        keys = self.call("kv/range", key=encode(prefix), range_end=encode(prefix + "~")).get("kvs", [])
        return min(keys, key=lambda kv: int(kv["create_revision"]), default=None)

    def stop(self, *members):
        for member in members:
            self.processes[member].terminate()
        for member in members:
            try:
                self.processes[member].wait(STOP_TIME)
            except subprocess.TimeoutExpired:
                # etcd sometimes hangs while it stops. A service manager would kill it too.
                if self.kind != "etcd":
                    raise
                self.kill(member)

    def let_tokens_expire(self):
        token = self.log_in(0, "probe")
        # Polling would keep a built-in token alive.
        time.sleep(TOKEN_TTL + 3)
        try:
            self.post(0, "kv/range", {"key": encode(COUNTER)}, token)
        except urllib.error.HTTPError as error:
            if error.code == 401:
                return
        raise AssertionError(f"a token has not expired, see {self.log.name}")

    def migrate(self):
        self.stop(0, 1, 2)
        self.kind = self.successor
        self.start_missing()

    def cut_connections(self):
        sockets = ["--tcp", "--no-header", "state", "established", " or ".join(f"sport = :{it}" for it in self.ports)]
        assert run("ss", "--kill", *sockets), "ss --kill has closed no connection; it needs CONFIG_INET_DIAG_DESTROY"

    def kill_leader(self):
        # Make the first member the leader, because the Java clients have just reconnected to it.
        first = self.post(0, "maintenance/status", {}, self.log_in(0))["header"]["member_id"]

        def leads():
            self.attempt("maintenance/transfer-leadership", targetID=first)
            return self.call("maintenance/status").get("leader") == first

        wait_for(f"the first member to lead, see {self.log.name}", leads)
        self.kill(0)
        self.call("kv/put", key=encode("elected"))
        self.start_missing()

    def restart_each(self):
        for member in range(3):
            self.stop(member)
            self.start_missing()


EVENTS = {
    "migration": Servers.migrate,
    "token expiry": lambda servers: None,
    "cut connections": Servers.cut_connections,
    "leader kill": Servers.kill_leader,
    "rolling restart": Servers.restart_each,
}


def users_of(language):
    """Returns enough users for all clients of a language. Clients with the same user could share a token."""
    return [f"{language}-{number}" for number in range(1 + 2 * (len(EVENTS) + 1))]


class Program:
    """The program of one language, and the things that its clients hold.

    The busy client holds a watch, a lease and a lock, and writes a key every second, which gives its library a chance
    to log in again. The idle watch and the idle lease each have a client that makes no other call.
    """

    def __init__(self, language, servers, log):
        self.language, self.servers, self.log = language, servers, log.open("w", buffering=1)
        self.numbers, self.answers, self.writing = itertools.count(), defaultdict(list), threading.Lock()
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": self.log}
        self.process = subprocess.Popen([*PROGRAMS[language], *servers.urls], text=True, bufsize=1, **pipes)
        self.things, self.puts = {}, []
        self.busy, *self.unused = users_of(language)
        threading.Thread(target=self.read, daemon=True).start()

    def note(self, text):
        with self.writing:
            self.log.write(f"{datetime.now():%T.%f} {text}\n")

    def read(self):
        for line in self.process.stdout:
            id, _, answer = line.strip().partition(" ")
            if not answer.isdigit():
                self.note(line.strip())
            if not answer.startswith("error"):
                self.answers[id].append(answer)

    def new_name(self, kind):
        return f"{kind}-{next(self.numbers):04}"

    def send(self, client, verb, key):
        """Sends a command, and returns the list to which its answers will be appended."""
        id = self.new_name(verb)
        answers = self.answers[id]
        self.note(f"> {id} {client} {verb} {key}")
        with self.writing:
            self.process.stdin.write(f"{id} {client} {verb} {key}\n")
        return answers

    def put(self):
        self.puts.append(self.send(self.busy, "put", f"app/{self.language}/put"))

    def acquire(self):
        """Acquires everything at the start. After an event, replaces what was lost, so that it hides no later loss."""
        makers = {
            "watch": lambda: Watch(self, self.busy),
            "idle watch": lambda: Watch(self, self.unused.pop()),
            "lease": lambda: Lease(self, self.busy, "lease"),
            "idle lease": lambda: Lease(self, self.unused.pop(), "lease"),
            "lock": lambda: Lock(self),
        }
        # A JWT expires even while it is in use, and neither jetcd nor etcd3 logs in again to renew a lease.
        if self.servers.tokens == "jwt":
            del makers["idle lease"]
        for name, make in makers.items():
            if name not in self.things:
                self.things[name] = make()

    def conditions(self):
        """Returns a function for each thing. It returns True if the thing works, False if it is lost, or else None."""
        conditions = {name: thing.condition() for name, thing in self.things.items()}
        # The idle client must have resumed its first watcher by itself, before a second one can make it log in.
        idle, first, second = self.things["idle watch"], conditions["idle watch"], []

        def second_watch():
            if not second and first():
                second.append(Watch(self, idle.client).condition())
            return second[0]() if second else first()

        count = len(self.puts)
        return conditions | {"second watch": second_watch, "calls": lambda: any(self.puts[count:]) or None}

    def close(self):
        self.process.kill()
        self.process.wait()


class Watch:
    """A watcher, which must receive every version of the counter once and in order."""

    def __init__(self, program, client):
        self.program, self.client = program, client
        self.versions = program.send(client, "watch", COUNTER)

    def condition(self):
        target = int(self.program.servers.oldest_key(COUNTER)["version"]) + 1

        def works():
            versions = list(map(int, self.versions))
            for expected, version in enumerate(versions, 1):
                if version != expected:
                    self.program.note(f"== a watcher of {self.client} got version {version} instead of {expected}")
                    return False
            return len(versions) >= target or None

        return works


class Lease:
    """A key with a lease. The key must remain, and the client must keep renewing the lease."""

    def __init__(self, program, client, verb):
        self.servers, self.key = program.servers, f"app/{program.language}/{program.new_name(verb)}"
        self.answers = program.send(client, verb, self.key)
        wait_for(f"a {verb}, see {program.log.name}", lambda: "held" in self.answers)
        self.original = self.servers.oldest_key(self.key)

    def exists(self):
        return self.servers.oldest_key(self.key) == self.original

    def condition(self):
        count = len(self.answers)
        return lambda: self.exists() and ("renewed" in self.answers[count:] or None)


class Lock(Lease):
    """A lock, and a rival that waits for it."""

    def __init__(self, program):
        super().__init__(program, program.busy, "lock")
        self.rival = program.send(program.busy, "lock", self.key)

    def exists(self):
        """Also checks that the rival does not hold the lock at the same time."""
        has_rival_won = "held" in self.rival
        exists = super().exists()
        assert not (exists and has_rival_won), f"the lock {self.key} has two holders, see {self.servers.log.name}"
        return exists

    def hand_over(self):
        """Ends the holder's lease. Returns the condition that the rival gets the lock."""
        if self.exists():
            self.servers.attempt("lease/revoke", ID=self.original["lease"])
        return lambda: "held" in self.rival or None


def find_losses(conditions):
    """Waits until all conditions are decided, or the time is up. Returns each language's list of lost things."""
    results = {(language, name): None for language in conditions for name in conditions[language]}
    until = time.monotonic() + RECOVERY_TIME
    while None in results.values() and time.monotonic() < until:
        time.sleep(0.5)
        results = {it: conditions[it[0]][it[1]]() if result is None else result for it, result in results.items()}
    return {language: [it for it in names if not results[language, it]] for language, names in conditions.items()}


def keep_writing(servers, programs, is_stopped):
    for step in itertools.count():
        servers.attempt("kv/put", key=encode(COUNTER))
        if is_stopped.wait(0.2):
            return
        if step % 5 == 0:
            for program in programs:
                program.put()


def play(tokens, kind, port):
    """Runs all events on one cluster. Returns what each language has lost in each event."""
    logs, losses, is_stopped = HOME / f"logs/{tokens}-{kind}", {}, threading.Event()
    with Servers(kind, tokens, logs / "servers.log", port) as servers:
        servers.enable_authentication()
        servers.call("kv/put", key=encode(COUNTER))
        programs = [Program(language, servers, logs / f"{language}.log") for language in PROGRAMS]
        writer = threading.Thread(target=keep_writing, args=(servers, programs, is_stopped))
        writer.start()
        try:
            for event, cause in EVENTS.items():
                for program in programs:
                    program.acquire()
                servers.let_tokens_expire()
                for program in programs:
                    program.note(f"== {event}")
                cause(servers)
                losses[event] = find_losses({program.language: program.conditions() for program in programs})
                for program in programs:
                    lost = losses[event][program.language]
                    program.note(f"== lost: {lost}")
                    program.things = {name: thing for name, thing in program.things.items() if name not in lost}
                print(f"{tokens} tokens, {kind}: {event}", flush=True)
            for program in programs:
                program.acquire()
            losses["lock handover"] = find_losses(
                {program.language: {"lock": program.things["lock"].hand_over()} for program in programs}
            )
        finally:
            is_stopped.set()
            writer.join()
            for program in programs:
                program.close()
    return losses


def report(tokens, etcd, raft):
    """Prints the table for one kind of token. Returns the unexpected results."""
    rows, unexpected = [[f"{tokens} tokens", "", *PROGRAMS]], []
    for event in etcd:
        for label, kind, losses in [(event, "etcd", etcd), ("", "raft", raft)]:
            rows.append([label, kind, *(", ".join(losses[event][language]) or "ok" for language in PROGRAMS)])
        for language in PROGRAMS:
            where, control = f"{tokens} tokens, {event}, {language}", etcd[event][language]
            unexpected += [f"{where}: only raft loses: {it}" for it in raft[event][language] if it not in control]
            if "calls" in control:
                unexpected.append(f"{where}: calls fail with etcd, so the check itself is broken")
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    print()
    for row in rows:
        print("   ".join(map(str.ljust, row, widths, strict=True)).rstrip())
    return unexpected


def main():
    parser = Parser(__doc__)
    parser.add_argument("--tokens", choices=TOKENS, help="runs with only one kind of token")
    options = parser.parse_args()
    isolate(install)
    chosen = [options.tokens] if options.tokens else list(TOKENS)
    # A run mostly waits, so all of them run at once.
    with ThreadPoolExecutor(4) as pool:
        plan = enumerate(itertools.product(chosen, ["etcd", "raft"]))
        runs = {it: pool.submit(play, *it, port=2379 + 10 * number) for number, it in plan}
    print(f"\nEach cell lists what the clients have lost. Logs: {HOME / 'logs'}")
    unexpected = []
    for tokens in chosen:
        unexpected += report(tokens, runs[tokens, "etcd"].result(), runs[tokens, "raft"].result())
    for line in unexpected:
        print(f"UNEXPECTED: {line}")
    sys.exit(bool(unexpected))


if __name__ == "__main__":
    main()
