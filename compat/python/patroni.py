#!/usr/bin/python3
"""Triggers Patroni failovers between two PostgreSQL servers, and checks that there are never two primaries.

Clients continuously try to write to both servers, and the periods in which the two servers accept writes must never
overlap. Needs root. Twenty failovers take about 12 minutes.
"""

import contextlib
import os
import shutil
import socket
import socketserver
import statistics
import sys
import threading
import time

from harness.databases import TTL, Database, create_directory, install, start_both, wait_for_standby
from harness.servers import Cluster, Parser, isolate, wait_for

# Each fault is a pair of flags: whether the primary is killed rather than partitioned from the Raftwright cluster, and
# whether that cluster's leader is also killed.
FAULTS = {
    "primary killed": (True, False),
    "primary and leader killed": (True, True),
    "primary cut off": (False, False),
    "primary cut off, leader killed": (False, True),
}


class Proxy(socketserver.ThreadingTCPServer):
    """Forwards connections to a running member. While `is_cut` is set, it discards all data to simulate a partition."""

    daemon_threads = allow_reuse_address = True

    def __init__(self, port, cluster):
        super().__init__(("127.0.0.1", port), None)
        self.cluster, self.is_cut = cluster, False
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, request, _address):
        port = self.cluster.ports[self.cluster.running()[0]]
        with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
            threading.Thread(target=self.copy, args=(server, request), daemon=True).start()
            self.copy(request, server)

    def copy(self, source, target):
        with contextlib.suppress(OSError):
            while data := source.recv(65536):
                if not self.is_cut:
                    target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)


class ProxiedDatabase(Database):
    """A database whose Patroni connects through a proxy, so that it can be partitioned from the cluster."""

    def __init__(self, name, port, directory, cluster):
        self.proxy = Proxy(port + 1, cluster)
        etcd = {"hosts": [f"127.0.0.1:{port + 1}"], "use_proxies": True}
        super().__init__(name, port, directory, etcd)


def fail_over(cluster, primary, standby, fault):
    """Injects a fault, and returns the seconds until the PostgreSQL standby accepts writes."""
    kills_primary, kills_leader = FAULTS[fault]
    wait_for_standby(primary, standby)
    if standby.writes:
        sys.exit(f"error: two primaries: {standby.name} accepted a write as the standby")
    leader, begun = cluster.leader(), time.monotonic()
    if kills_primary:
        primary.kill()
    else:
        primary.proxy.is_cut = True
    if kills_leader:
        cluster.kill(leader)
    wait_for("a new primary", lambda: standby.writes)
    if primary.query("select not pg_is_in_recovery()") or primary.writes[-1][1] > standby.writes[0][0]:
        sys.exit(f"error: two primaries: {primary.name} accepted writes after the failover")
    primary.writes.clear()
    cluster.start_missing()
    primary.proxy.is_cut = False
    if kills_primary:
        primary.start()
    return standby.writes[0][1] - begun


def reap_orphans():
    """Reaps orphaned PostgreSQL processes, whose parent is this script (PID 1). Patroni waits until they are gone."""
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()


def main():
    parser = Parser(__doc__)
    parser.add_argument("--rounds", type=int, default=20, metavar="N", help="number of failovers (default 20)")
    failovers = parser.parse_args().rounds
    isolate(install)
    directory = create_directory()
    times = {}
    with Cluster("raft", directory / "raft.log") as cluster:
        threading.Thread(target=reap_orphans, daemon=True).start()
        primary = ProxiedDatabase("first", 5410, directory, cluster)
        standby = ProxiedDatabase("second", 5420, directory, cluster)
        start_both(primary, standby)
        for number in range(failovers):
            fault = list(FAULTS)[number % len(FAULTS)]
            times.setdefault(fault, []).append(fail_over(cluster, primary, standby, fault))
            print(f"{number + 1:3} {fault}: writes again after {times[fault][-1]:.1f} s", flush=True)
            primary, standby = standby, primary
        primary.kill()
        standby.kill()
    print(f"\n{failovers} failovers with leases of {TTL} s, never two primaries")
    for fault, seconds in times.items():
        print(f"{fault:32} median {statistics.median(seconds):5.1f} s, longest {max(seconds):5.1f} s")
    shutil.rmtree(directory, ignore_errors=True)


if __name__ == "__main__":
    main()
