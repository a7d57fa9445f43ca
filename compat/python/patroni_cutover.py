#!/usr/bin/python3
"""Cuts over from etcd to Raftwright while Patroni manages two PostgreSQL servers, and checks that neither is affected.

After each cutover, the data is moved back to a new etcd cluster for the next one. Needs root. Ten cutovers take about
two minutes.
"""

import base64
import json
import os
import random
import shutil
import subprocess
import sys
import time

from harness.databases import LOOP_WAIT, Database, create_directory, install, start_both, wait_for_standby
from harness.servers import RAFT, TIMEOUT, WORK, Cluster, Parser, install_debian, install_once, isolate, run, wait_for

PREFIX, PASSWORD = "/service/demo/", "pw"

# Debian's Patroni cannot authenticate to etcd 3.7, so install a newer one. Debian's package still provides its
# dependencies.
PATRONI = "patroni==4.1.5"


class Standby(Cluster):
    """A Raftwright cluster that replicates etcd. It has etcd's flags and client URLs, but different peer URLs."""

    def peer_urls(self):
        return [f"http://127.0.0.1:{port + 101}" for port in self.ports]

    def command(self, *words):
        return [RAFT, *words, "--endpoints", ",".join(url.removeprefix("http://") for url in self.peer_urls())]

    def is_following(self):
        # The command fails until there is a leader. Exit code 3 only means that it has findings, such as warnings.
        status = subprocess.run(self.command("status", "-o", "json"), capture_output=True, check=False)
        return status.returncode in (0, 3) and json.loads(status.stdout).get("standby", {}).get("phase") == "following"


class RestoredEtcd(Cluster):
    """An etcd cluster that is restored from a snapshot."""

    def __init__(self, log, snapshot):
        self.snapshot = snapshot
        super().__init__("etcd", log)

    def start(self, member):
        server = self.server(member)
        # Use a new token to get a new cluster ID. Patroni rejects a cluster with a known ID if its term has decreased.
        run(
            "etcdutl",
            "snapshot",
            "restore",
            self.snapshot,
            "--name",
            server["Name"],
            "--data-dir",
            server["DataDir"],
            "--initial-cluster",
            ",".join(server["InitialCluster"]),
            "--initial-advertise-peer-urls",
            server["PeerURL"],
            "--initial-cluster-token",
            self.snapshot.name,
        )
        return super().start(member)


def install_patroni():
    install()
    install_debian("python3-pip")
    pip = [sys.executable, "-m", "pip", "install", "--no-deps", PATRONI]
    install_once("patroni", PATRONI, lambda folder: run(*pip, "--target", folder))


def etcdctl(*words):
    return run(
        "etcdctl", "--user", f"root:{PASSWORD}", f"--dial-timeout={TIMEOUT}s", f"--command-timeout={TIMEOUT}s", *words
    )


def read_keys():
    """Returns the revision of the store, and Patroni's keys."""
    response = json.loads(etcdctl("get", "--prefix", PREFIX, "-w", "json"))
    keys = {base64.b64decode(kv["key"]).decode().removeprefix(PREFIX): kv for kv in response.get("kvs", [])}
    return response["header"]["revision"], keys


def require_passwords():
    for command in [
        f"user add root:{PASSWORD}",
        "user grant-role root root",
        "role add patroni",
        "role grant-permission patroni readwrite /service/ --prefix=true",
        f"user add patroni:{PASSWORD}",
        "user grant-role patroni patroni",
        "auth enable",
    ]:
        run("etcdctl", f"--command-timeout={TIMEOUT}s", *command.split())


def set_variables(etcd, directory):
    """Sets the environment variables for the standby's servers and for the client commands."""
    (directory / "password").touch(0o600)
    (directory / "password").write_text(PASSWORD)
    os.environ.update(
        RAFT_SOURCE=",".join(etcd.urls),
        RAFT_SOURCE_USER="root",
        RAFT_SOURCE_PASSWORD_FILE=str(directory / "password"),
        RAFT_SECRET_FILE=str(directory / "secret"),
    )
    run(RAFT, "auth", "secret")


class Observer:
    """Records all state that a failover, a demotion, a restart or a lost lease would change."""

    def __init__(self, primary, standby):
        self.primary, self.standby = primary, standby
        wait_for_standby(primary, standby)
        wait_for("Patroni's keys", lambda: {"status", f"members/{standby.name}"} <= read_keys()[1].keys())
        self.expected = self.observe(read_keys()[1])

    def observe(self, keys):
        facts = {"the leader key": keys.get("leader"), "the configuration": keys.get("config")}
        for database in self.primary, self.standby:
            member = keys.get(f"members/{database.name}", {})
            facts |= {
                f"the key of {database.name}": (member.get("create_revision"), member.get("lease")),
                f"the exit code of Patroni {database.name}": database.patroni.poll(),
                f"the start and role of PostgreSQL {database.name}": database.query(
                    "select pg_postmaster_start_time() || ', standby: ' || pg_is_in_recovery()"
                ),
            }
        return facts

    def wait_for_both(self):
        """Waits until each Patroni has written to the store, and exits if any recorded state has changed.

        The primary writes the `status` key only after it has renewed its lease.
        """

        def have_written():
            keys = read_keys()[1]
            if self.standby.writes:
                sys.exit(f"error: {self.standby.name} accepted a write as the standby")
            for name, fact in self.observe(keys).items():
                if fact != self.expected[name]:
                    sys.exit(f"error: {name} has changed\nbefore: {self.expected[name]}\nnow:    {fact}")
            return all(keys[name]["mod_revision"] > revision for name in ["status", f"members/{self.standby.name}"])

        revision = read_keys()[0]
        wait_for("a write of each Patroni", have_written)


def cutover(etcd, log):
    """Runs a cutover. Returns the new cluster, and the seconds from fencing etcd to promoting the standby."""
    raft = Standby("raft", log)
    wait_for("the import", raft.is_following)
    # Wait a random time, so that the cutovers happen at different points in Patroni's loop.
    time.sleep(random.uniform(0, LOOP_WAIT))
    # Use SIGKILL, because after SIGTERM etcd can take longer than Patroni's retry_timeout to exit.
    stop = "kill -KILL " + " ".join(str(process.pid) for process in etcd.processes)
    result = json.loads(run(*raft.command("standby", "cutover", "--stop", stop, "-o", "json"), timeout=TIMEOUT))
    etcd.close()
    return raft, result["fenced_ms"] / 1000


def go_back(raft, log, snapshot):
    run(*raft.command("standby", "fence"))
    etcdctl("snapshot", "save", snapshot)
    raft.close()
    etcd = RestoredEtcd(log, snapshot)
    etcd.start_missing()
    return etcd


def main():
    parser = Parser(__doc__)
    parser.add_argument("--rounds", type=int, default=10, metavar="N", help="number of cutovers (default 10)")
    count = parser.parse_args().rounds
    isolate(install_patroni)
    directory = create_directory()
    shutil.copytree(WORK / "patroni", directory / "packages")
    etcd = Cluster("etcd", directory / "etcd-1.log")
    etcd.start_missing()
    require_passwords()
    set_variables(etcd, directory)
    access = {"hosts": [f"127.0.0.1:{port}" for port in etcd.ports], "username": "patroni", "password": PASSWORD}
    primary, standby = Database("first", 5410, directory, access), Database("second", 5420, directory, access)
    start_both(primary, standby)
    observer = Observer(primary, standby)
    for number in range(1, count + 1):
        observer.wait_for_both()
        raft, seconds = cutover(etcd, directory / f"raft-{number}.log")
        observer.wait_for_both()
        print(f"{number:3} taken over {seconds:.1f} s after the fence", flush=True)
        if number < count:
            etcd = go_back(raft, directory / f"etcd-{number + 1}.log", directory / f"{number + 1}.db")
    # Check that a failover still works. The checks above would also pass if the leader key's lease never expired.
    primary.kill()
    wait_for("a failover after the primary was killed", lambda: standby.writes)
    standby.kill()
    raft.close()
    print(f"\n{count} cutovers without a failover or a restart; a killed primary was then replaced")
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
