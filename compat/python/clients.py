#!/usr/bin/env python3
"""Runs the tests of etcd client libraries against a three-member cluster, first of etcd and then of Raftwright.

Every test that passes with etcd must also pass with Raftwright. The Python and Rust libraries bring their own tests.
For Go and Node, a scripted session (compat/go/cmd/session and sessions/session.js) must print the same results with
both servers.

Needs Debian, Python 3.15, Go and cargo. Installs everything else.
"""

import json
import os
import re
import shutil
import subprocess
import sys
import xml.etree.ElementTree as xml
from collections import Counter

from harness.servers import ROOT, WORK, Cluster, Parser, install_debian, install_once, isolate, run

HOME = WORK / "clients"
SESSIONS = ROOT / "compat/python/sessions"

# The time limit for running one suite against one server, in seconds.
TIME_LIMIT = 1800


def execute(command, folder, log, **variables):
    """Runs a test command and returns its output, even if it fails."""
    with log.open("w") as output:
        subprocess.run(
            command,
            cwd=folder,
            env=os.environ | variables,
            timeout=TIME_LIMIT,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            check=False,
        )
    return log.read_text(errors="replace")


class Python:
    """The tests in the source package of a Python library."""

    def __init__(self, package, needs, tests, **variables):
        self.name, self.package, self.tests, self.variables = package.split("==")[0], package, tests, variables
        self.needs = ["pytest==9.2.0", "pytest-timeout==2.4.0", *needs.split()]

    def install(self):
        install_debian("etcd-client", "procps")
        install_once("clients/venv", sys.version, lambda folder: run(sys.executable, "-m", "venv", folder))
        install_once(f"clients/{self.name}", " ".join([self.package, *self.needs]), self.download)

    def download(self, folder):
        pip = HOME / "venv/bin/pip"
        run(pip, "install", "--no-compile", "--target", folder / "packages", self.package, *self.needs)
        run(pip, "download", "--no-deps", "--no-binary", self.name, "-d", folder, self.package)
        (folder / "source").mkdir()
        run("tar", "-xf", *folder.glob("*.tar.gz"), "--strip-components=1", "-C", folder / "source")
        for file in folder.glob("source/tests/*.py"):
            # One suite hardcodes the path of etcdctl. Also limit Hypothesis to 10 examples, because each example starts
            # etcdctl, and the default of 100 takes too long.
            text = re.sub(r"'/\S+/etcdctl'", "'etcdctl'", file.read_text())
            # The suites share a fixture between examples, which current releases of Hypothesis reject by default.
            options = "max_examples=10, derandomize=True, suppress_health_check=['function_scoped_fixture']"
            file.write_text(text.replace("deadline=None", f"deadline=None, {options}"))

    def test(self, cluster, log):
        folder, report = HOME / self.name, log.with_suffix(".xml")
        report.unlink(missing_ok=True)
        pytest = [HOME / "venv/bin/python", "-m", "pytest", "-o", "addopts=", "--timeout=120", f"--junitxml={report}"]
        # Use Debian's etcdctl 3.4. The tests parse its output, and use commands that later versions lack.
        execute(
            [*pytest, *self.tests.split()],
            folder / "source",
            log,
            PATH=f"/usr/bin:{os.environ['PATH']}",
            PYTHONPATH=str(folder / "packages"),
            **self.variables,
        )
        results = {}
        for case in xml.parse(report).iter("testcase"):
            tags = {child.tag for child in case}
            result = "failed" if tags & {"failure", "error"} else "skipped" if "skipped" in tags else "passed"
            name = f"{case.get('classname')}.{case.get('name')}"
            # A test is listed twice if its teardown fails.
            results[name] = "failed" if name in results else result
        return results


class Rust:
    """The tests of the etcd-client crate."""

    name, version = "etcd-client", "0.21.1"

    def install(self):
        install_debian("protobuf-compiler", "libprotobuf-dev")
        install_once("clients/etcd-client", f"{self.name} {self.version}", self.build)

    def build(self, folder):
        (folder / "Cargo.toml").write_text(
            '[workspace]\n[package]\nname = "download"\nedition = "2021"\n[lib]\npath = "lib.rs"\n'
            f'[dependencies]\n{self.name} = "={self.version}"\n'
        )
        packages = json.loads(run("cargo", "metadata", "--format-version=1", cwd=folder))["packages"]
        manifest = next(package["manifest_path"] for package in packages if package["name"] == self.name)
        source = shutil.copytree(os.path.dirname(manifest), folder / "source")
        with (source / "Cargo.toml").open("a") as manifest:
            manifest.write("\n[workspace]\n[profile.dev]\ndebug = false\n")
        built = run(
            "cargo",
            "test",
            "--locked",
            "--no-run",
            "--test=client",
            "--test=namespace",
            "--message-format=json",
            "--target-dir",
            folder / "target",
            cwd=source,
        )
        for message in map(json.loads, built.splitlines()):
            if message.get("executable"):
                shutil.copy(message["executable"], folder / message["target"]["name"])

    def test(self, cluster, log):
        # The tests require a root user, and expect the first member to be the leader.
        run("etcdctl", "user", "add", "root:rootpwd")
        run("etcdctl", "user", "grant-role", "root", "root")
        first = int(cluster.ask(0, "/v3/maintenance/status", {})["header"]["member_id"])
        run("etcdctl", "move-leader", f"{first:x}", "--endpoints", cluster.urls[cluster.leader()])
        output = execute(["sh", "-c", "./namespace; ./client --test-threads=1"], HOME / self.name, log)
        words = {"ok": "passed", "FAILED": "failed", "ignored": "skipped"}
        return {name: words[word] for name, word in re.findall(r"^test (\S+) \.\.\. (\w+)", output, re.M)}


def session_results(output):
    """Parses a session's "passed STEP: RESULT" and "failed STEP: ERROR" lines.

    The result becomes part of the test's name, so a step that prints a different result counts as not passed.
    """
    return {step: result for result, step in re.findall(r"^(passed|failed) (.*)", output, re.M)}


class Go:
    """A scripted session with etcd's Go client."""

    name = "go"

    def install(self):
        """Does nothing, because compat/go/build has already built the session binary."""

    def test(self, cluster, log):
        return session_results(execute([WORK / "bin/session"], HOME, log))


class Node:
    """A scripted session with the etcd3 npm package."""

    name, package = "node", "etcd3@1.1.2"

    def install(self):
        if not shutil.which("npm"):
            install_debian("npm")
        install = ["npm", "install", "--ignore-scripts", self.package, "--prefix"]
        install_once("clients/node", self.package, lambda folder: run(*install, folder))

    def test(self, cluster, log):
        modules = str(HOME / "node/node_modules")
        return session_results(execute(["node", SESSIONS / "session.js"], HOME, log, NODE_PATH=modules))


URL = "http://127.0.0.1:2379"

# Each suite, and the minimum number of tests that must pass with etcd. If fewer pass, the suite itself is broken.
SUITES = [
    (
        Python(
            "etcd3==0.12.0",
            "protobuf==3.20.3 tenacity==6.1.0 hypothesis==6.179.0 mock==5.2.0",
            "tests",
            PYTHON_ETCD_HTTP_URL=URL,
        ),
        79,
    ),
    (
        Python(
            "aetcd==1.0.0",
            "pytest-asyncio==1.5.0 pytest-mock==3.17.0",
            "tests/integration --with-cluster",
            TEST_ETCD_HTTP_URL=URL,
        ),
        61,
    ),
    (Python("etcd3gw==2.8.0", "oslotest==6.2.0", "etcd3gw/tests"), 39),
    (
        Python(
            "etcd-sdk-python==0.0.7",
            "protobuf==5.29.5 tenacity==9.3.0 hypothesis==6.179.0 mock==5.2.0",
            "tests",
            ETCDCTL_ENDPOINTS=URL,
        ),
        82,
    ),
    (
        Python(
            "tooz==9.2.0",
            "etcd3gw==2.8.0 testtools==2.9.2 fixtures==4.3.2 sysv-ipc==1.2.0 pymemcache==4.0.0 redis==8.2.1",
            "tooz/tests/test_coordination.py tooz/tests/test_partitioner.py",
            TOOZ_TEST_URL=f"etcd3+{URL}",
        ),
        80,
    ),
    (Rust(), 23),
    (Go(), 17),
    (Node(), 12),
]


def compare(suite, passes_min):
    """Runs a suite with both servers. Returns its row of the summary, and the number of unexpected results."""
    results = {}
    for kind in ("etcd", "raft"):
        print(f"{suite.name} with {kind}", flush=True)
        with Cluster(kind, HOME / f"logs/{suite.name}-{kind}-servers.log") as cluster:
            results[kind] = suite.test(cluster, HOME / f"logs/{suite.name}-{kind}.log")
    passed = [test for test, result in results["etcd"].items() if result == "passed"]
    unexpected = 0
    if len(passed) < passes_min:
        print(f"  UNEXPECTED: {len(passed)} tests pass with etcd, not {passes_min}")
        unexpected += 1
    for test in passed:
        if results["raft"].get(test) != "passed":
            print(f"  UNEXPECTED: only with etcd: {test}")
            unexpected += 1
    counts = ["{0[passed]}/{0[failed]}/{0[skipped]}".format(Counter(tests.values())) for tests in results.values()]
    return (suite.name, *counts, unexpected), unexpected


def main():
    names = ", ".join(suite.name for suite, _ in SUITES)
    parser = Parser(__doc__)
    parser.add_argument("--only", default="", metavar="PATTERN", help=f"regular expression that selects from: {names}")
    pattern = parser.parse_args().only
    chosen = [(suite, passes) for suite, passes in SUITES if re.search(pattern, suite.name)]
    if not chosen:
        parser.error(f"no suite matches {pattern!r}; the suites are {names}")

    def install():
        for suite, _ in chosen:
            suite.install()

    isolate(install)
    rows, unexpected = zip(*(compare(*suite) for suite in chosen), strict=True)
    print(f"\nTests that passed/failed/were skipped. Logs: {HOME / 'logs'}")
    for row in [("suite", "etcd", "raft", "unexpected"), *rows]:
        print("{:16}{:>10}{:>10}{:>12}".format(*row))
    sys.exit(any(unexpected))


if __name__ == "__main__":
    main()
