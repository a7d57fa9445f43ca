"""Helpers for all Python checks: installing packages, isolating a check, and running etcd and Raftwright clusters."""

import argparse
import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import urllib.request
from functools import partial
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
WORK = TARGET / "compat"
RAFT = Path(sys.argv[1] if len(sys.argv) > 1 and not sys.argv[1].startswith("-") else TARGET / "debug/raft").resolve()

# The longest that a check waits for any event, in seconds.
TIMEOUT = 120

# Prefer the etcd version that compat/go/go.mod pins over any installed one.
os.environ["PATH"] = f"{WORK / 'bin'}:{os.environ['PATH']}"


class Parser(argparse.ArgumentParser):
    """Parses the command line of a check: `compat/run CHECK [BINARY] [OPTIONS]`."""

    def __init__(self, description, takes_binary=True):
        check = Path(sys.argv[0]).stem.replace("_", "-")
        usage = "%(prog)s [BINARY] [OPTIONS]" if takes_binary else None
        super().__init__(f"compat/run {check}", usage, description, formatter_class=argparse.RawTextHelpFormatter)
        self.set_defaults(binary=None)
        if takes_binary:
            self.add_argument("binary", nargs="?", metavar="BINARY", help="the raft binary (default target/debug/raft)")

    def parse_args(self):
        options = super().parse_args()
        # RAFT is taken from the first argument, so a later path would be ignored.
        if options.binary not in (None, *sys.argv[1:2]):
            self.error(f"the binary {options.binary} must come before the options")
        return options


def run(*command, **options):
    """Runs a command that must succeed. Returns its standard output."""
    done = subprocess.run(command, capture_output=True, text=True, check=False, **options)
    if done.returncode != 0:
        sys.exit(f"error: {' '.join(map(str, command))} failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def succeeds(*command):
    """Runs a command, and returns whether its exit status is 0."""
    return subprocess.run(command, capture_output=True, check=False).returncode == 0


def install_debian(*packages):
    """Installs the Debian packages that are missing."""

    def is_installed(package):
        status = ["dpkg-query", "-W", "-f", "${db:Status-Status}", package]
        return subprocess.run(status, capture_output=True, check=False).stdout == b"installed"

    missing = [package for package in packages if not is_installed(package)]
    if missing and os.geteuid() != 0:
        sys.exit(f"missing: run as root: apt-get install {' '.join(missing)}")
    if missing:
        apt = ["apt-get", "-qy", "-o", "DPkg::Lock::Timeout=600"]
        run(*apt, "update")
        run(
            *apt, "install", "--no-install-recommends", *missing, env=os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
        )


def install_once(name, versions, install):
    """Calls `install` with the empty directory WORK/name, unless `versions` is already installed there."""
    folder = WORK / name
    stamp = folder / "installed-versions"
    if not stamp.exists() or stamp.read_text() != versions:
        print(f"installing {versions}", flush=True)
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        install(folder)
        stamp.write_text(versions)


def install_conda(name, *packages):
    """Installs conda-forge packages. Their binaries are placed in WORK/name/env/bin."""
    if not shutil.which("micromamba"):
        sys.exit("missing: micromamba, which installs packages of conda-forge")
    create = ["micromamba", "create", "-qy", "-c", "conda-forge", *packages]
    install_once(name, " ".join(packages), lambda folder: run(*create, "-p", folder / "env"))


def isolate(install=lambda: None, needs_raft=True):
    """Builds etcd and calls `install`, then re-executes this script in new network and PID namespaces.

    In those namespaces all ports are free, a test cannot signal unrelated processes, and all child processes are killed
    when the script exits.
    """
    if os.environ.get("RAFT_COMPAT_ISOLATED"):
        run("ip", "link", "set", "lo", "up")
        return
    if needs_raft and not RAFT.is_file() and "--etcd" not in sys.argv:
        sys.exit(f"error: {RAFT} does not exist; the first argument is the path of the program raft")
    install_debian("iproute2")
    run(ROOT / "compat/go/build", env=os.environ | {"CARGO_TARGET_DIR": str(TARGET)})
    install()
    os.environ["RAFT_COMPAT_ISOLATED"] = "1"
    user = [] if os.geteuid() == 0 else ["--map-root-user"]
    unshare = ["unshare", *user, "--net", "--pid", "--mount-proc", "--kill-child"]
    os.execvp("unshare", [*unshare, sys.executable, *sys.argv])


def wait_for(what, condition, interval=0.1):
    """Waits until `condition` returns a true value, and returns that value."""
    until = time.monotonic() + TIMEOUT
    while not (value := condition()):
        if time.monotonic() > until:
            raise TimeoutError(f"waited {TIMEOUT} s for {what}")
        time.sleep(interval)
    return value


def encode(text):
    """Encodes text as base64, which the JSON gateway requires for keys and values."""
    return base64.b64encode(text.encode()).decode()


def example(heading):
    """Returns the first code block below a heading of docs/etcd/clients.md."""
    section = (ROOT / "docs/etcd/clients.md").read_text().split(f"\n## {heading}\n")[1]
    return re.search(r"```\w*\n(.*?)```", section, re.S)[1]


class Cluster:
    """A new "etcd" or "raft" cluster. Member N listens for clients on `port` + 2N, and for peers on the next port."""

    def __init__(self, kind, log, size=3, port=2379):
        self.kind = kind
        self.ports = [port + 2 * member for member in range(size)]
        self.urls = [f"http://127.0.0.1:{port}" for port in self.ports]
        self.peer_urls = [f"http://127.0.0.1:{port + 1}" for port in self.ports]
        self.data = tempfile.TemporaryDirectory()
        log.parent.mkdir(parents=True, exist_ok=True)
        self.log = log.open("w")
        self.processes = [self.start(member) for member in range(size)]

    def __enter__(self):
        self.start_missing()
        return self

    def __exit__(self, *_):
        self.close()

    def close(self):
        for process in self.processes:
            process.kill()
            process.wait()
        self.data.cleanup()
        self.log.close()

    def start(self, member):
        return subprocess.Popen(
            ["launch", json.dumps(self.server(member))], stdin=subprocess.DEVNULL, stdout=self.log, stderr=self.log
        )

    def server(self, member):
        """Returns a member's settings, as the `Server` type in compat/go/internal/cluster defines them.

        The test suites of the Python clients expect members to be named pifpafN.
        """
        return {
            "Program": "etcd" if self.kind == "etcd" else str(RAFT),
            "IsEtcd": self.kind == "etcd",
            "Name": f"pifpaf{member}",
            "DataDir": f"{self.data.name}/{member}",
            "ClientURL": self.urls[member],
            "PeerURL": self.peer_urls[member],
            "InitialCluster": [f"pifpaf{other}={url}" for other, url in enumerate(self.peer_urls)],
        }

    def kill(self, member):
        self.processes[member].kill()
        self.processes[member].wait()

    def running(self):
        return [member for member, process in enumerate(self.processes) if process.poll() is None]

    def start_missing(self):
        """Starts any members that are not running, and waits until all members are healthy."""
        for member in set(range(len(self.ports))) - set(self.running()):
            self.processes[member] = self.start(member)
        for member in range(len(self.ports)):
            wait_for(f"{self.kind}, see {self.log.name}", partial(self.is_healthy, member))

    def open(self, member, path, request=None):
        """Sends a GET to a member, or a POST if there is a request. Returns the response as a file."""
        body = None if request is None else json.dumps(request).encode()
        return urllib.request.urlopen(self.urls[member] + path, body, TIMEOUT)

    def ask(self, member, path, request=None):
        """Returns the JSON response of a member."""
        with self.open(member, path, request) as response:
            return json.load(response)

    def is_healthy(self, member):
        try:
            return self.ask(member, "/health")["health"] == "true"
        except OSError:
            return False

    def leader(self):
        """Waits for a leader, and returns its index."""

        def find():
            statuses = {at: self.ask(at, "/v3/maintenance/status", {}) for at in self.running()}
            return [at for at, status in statuses.items() if status.get("leader") == status["header"]["member_id"]]

        return wait_for("a leader", find)[0]


class Steps:
    """Prints the result of each step of a check, and exits at the first unexpected result."""

    def __init__(self, logs):
        self.logs = logs

    def expect(self, step, result, expected):
        print(f"{'ok' if result == expected else 'FAILED':7}{step}", flush=True)
        if result != expected:
            sys.exit(f"expected: {expected!r}\nresult:   {result!r}\nlogs:     {self.logs}")
