#!/usr/bin/python3
"""Moves from etcd to Raftwright and back while Patroni manages two PostgreSQL servers, which must not be affected.

Each round imports etcd's data directories. A snapshot then moves the data back to a new etcd cluster for the next
round. Needs root.
"""

import base64
import json
import random
import shutil
import sys
import time

from harness.databases import LOOP_WAIT, Database, create_directory, install, start_both, wait_for_standby
from harness.servers import RAFT, TIMEOUT, WORK, Cluster, Parser, install_debian, install_once, isolate, run, wait_for

PREFIX, PASSWORD = "/service/demo/", "pw"

# Debian's Patroni cannot authenticate to etcd 3.7, so install a newer one. Debian's package still provides its
# dependencies, so it runs with Debian's Python.
PATRONI = "patroni==4.1.6"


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


def restart_as(kind, cluster, while_stopped=lambda member: None):
    """Restarts all members as "etcd" or "raft", and returns the seconds until they are healthy."""
    begun, members = time.monotonic(), range(len(cluster.ports))
    # Use SIGKILL, because after SIGTERM etcd can take longer than Patroni's retry_timeout to exit.
    for member in members:
        cluster.kill(member)
    for member in members:
        while_stopped(member)
    cluster.kind = kind
    cluster.start_missing()
    return time.monotonic() - begun


def restore(snapshot, server):
    """Replaces a member's data directory with one for etcd."""
    shutil.rmtree(server["DataDir"])
    # Use a new token to get a new cluster ID. Patroni rejects a cluster with a known ID if its term has decreased.
    run(
        "etcdutl",
        "snapshot",
        "restore",
        snapshot,
        f"--name={server['Name']}",
        f"--data-dir={server['DataDir']}",
        f"--initial-cluster={','.join(server['InitialCluster'])}",
        f"--initial-advertise-peer-urls={server['PeerURL']}",
        f"--initial-cluster-token={snapshot.name}",
    )


def go_back(cluster, snapshot):
    run(RAFT, "member", "fence", "--endpoints", cluster.urls[0], "--user", f"root:{PASSWORD}")
    etcdctl("snapshot", "save", snapshot)
    restart_as("etcd", cluster, lambda member: restore(snapshot, cluster.server(member)))


def main():
    parser = Parser(__doc__)
    parser.add_argument("--rounds", type=int, default=10, metavar="N", help="number of imports (default 10)")
    count = parser.parse_args().rounds
    isolate(install_patroni)
    directory = create_directory()
    shutil.copytree(WORK / "patroni", directory / "packages")
    cluster = Cluster("etcd", directory / "servers.log")
    cluster.start_missing()
    require_passwords()
    access = {"hosts": [f"127.0.0.1:{port}" for port in cluster.ports], "username": "patroni", "password": PASSWORD}
    primary, standby = Database("first", 5410, directory, access), Database("second", 5420, directory, access)
    start_both(primary, standby)
    observer = Observer(primary, standby)
    for number in range(1, count + 1):
        observer.wait_for_both()
        # Wait a random time, so that the imports happen at different points in Patroni's loop.
        time.sleep(random.uniform(0, LOOP_WAIT))
        seconds = restart_as("raft", cluster)
        observer.wait_for_both()
        print(f"{number:3} imported in {seconds:.1f} s", flush=True)
        if number < count:
            go_back(cluster, directory / f"{number + 1}.db")
    # Check that a failover still works. The checks above would also pass if the leader key's lease never expired.
    primary.kill()
    wait_for("a failover after the primary was killed", lambda: standby.writes)
    standby.kill()
    cluster.close()
    print(f"\n{count} imports without a failover or a restart; a killed primary was then replaced")
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
