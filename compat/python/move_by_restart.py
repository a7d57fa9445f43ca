#!/usr/bin/env python3
"""Stops a three-member etcd cluster under load, and starts Raftwright on its data directories with the same flags.

In each round, the migration must complete and preserve exactly etcd's data. If Raftwright refuses to start, the check
follows the remedy in the error message, after which the migration must succeed.
"""

import filecmp
import http.client
import itertools
import json
import random
import shutil
import signal
import sys
import threading
from pathlib import Path

from harness.servers import TIMEOUT, WORK, Cluster, Parser, encode, isolate, run, wait_for

HOME = WORK / "move-by-restart"
MEMBERS, WRITERS = range(3), 6
REMEDY = "start etcd"


def expect(is_true, failure):
    if not is_true:
        sys.exit(f"error: {failure}\nlogs and data: {HOME}")


class Moving(Cluster):
    """A cluster that can switch between etcd and Raftwright. Each start of a member writes a separate log file."""

    def __init__(self):
        shutil.rmtree(HOME, ignore_errors=True)
        self.starts = 0
        super().__init__("etcd", HOME / "0-etcd-0.log")

    def server(self, member):
        return super().server(member) | {"DataDir": str(HOME / f"data/{member}")}

    def log_of(self, member):
        return HOME / f"{self.starts}-{self.kind}-{member}.log"

    def start(self, member):
        self.log.close()
        self.log = self.log_of(member).open("w")
        return super().start(member)

    def stop(self, how):
        for process in self.processes:
            process.send_signal(how)
        wait_for(f"the end of {self.kind}", lambda: not self.running())

    def serves_as(self, kind):
        """Starts all members as `kind`. Returns True once all of them serve requests, or False once all have exited."""

        def outcome():
            running = self.running()
            healthy = [member for member in running if self.is_healthy(member)]
            expect(len(running) == len(MEMBERS) or not healthy, f"{kind} serves, although one of its members has ended")
            return "ended" if not running else "serves" if len(healthy) == len(MEMBERS) else None

        self.kind, self.starts = kind, self.starts + 1
        self.processes = [self.start(member) for member in MEMBERS]
        is_serving = wait_for(f"all members of {kind} to serve or to end, see {HOME}", outcome) == "serves"
        expect(is_serving or all(process.returncode != 0 for process in self.processes), f"{kind} ended with code 0")
        return is_serving

    def contents(self):
        """Returns the revision, and all keys with their values and revisions. All members must agree."""
        answers = [
            self.ask(member, "/v3/kv/range", {"key": encode("\0"), "range_end": encode("\0")}) for member in MEMBERS
        ]
        contents = [
            (int(answer["header"]["revision"]), {kv["key"]: kv for kv in answer.get("kvs", [])}) for answer in answers
        ]
        expect(all(other == contents[0] for other in contents), f"the members of {self.kind} differ")
        return contents[0]


def write(port, writer, acknowledged):
    """Puts new keys until the first failure, and records the revision of each acknowledged put."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=TIMEOUT)
    try:
        for number in itertools.count():
            key = encode(f"{writer}/{number}")
            connection.request("POST", "/v3/kv/put", json.dumps({"key": key, "value": key}))
            response = connection.getresponse()
            if response.status != 200:
                return
            acknowledged[key] = json.load(response)["header"]["revision"]
    except (OSError, http.client.HTTPException):
        return
    finally:
        connection.close()


def stop_under_load(cluster, how):
    """Stops the cluster with the signal `how` while clients are writing, and returns the acknowledged writes."""
    acknowledged, count = {}, random.randrange(200, 1000)
    writers = [
        threading.Thread(target=write, args=(cluster.ports[writer % len(MEMBERS)], writer, acknowledged))
        for writer in range(WRITERS)
    ]
    for writer in writers:
        writer.start()
    wait_for(f"{count} writes", lambda: len(acknowledged) >= count, interval=0.01)
    expect(any(writer.is_alive() for writer in writers), "the load has ended before etcd")
    cluster.stop(how)
    for writer in writers:
        writer.join()
    return acknowledged


def apply_remedy(cluster):
    """Checks that the failed start left etcd's files unchanged, and applies the remedy. Returns etcd's contents."""
    for member in MEMBERS:
        log = cluster.log_of(member)
        expect(REMEDY in log.read_text().lower(), f'raft has ended without the words "{REMEDY}" in {log.name}')
    for copy in filter(Path.is_file, (HOME / "copy").rglob("*")):
        file = HOME / "data" / copy.relative_to(HOME / "copy")
        expect(file.is_file() and filecmp.cmp(file, copy, shallow=False), f"raft has refused, but changed {file}")
    expect(cluster.serves_as("etcd"), "etcd does not start after the refusal")
    contents = cluster.contents()
    cluster.stop(signal.SIGTERM)
    expect(cluster.serves_as("raft"), "raft does not start after the remedy")
    return contents


def contents_of_copy(cluster):
    """Starts etcd on the copy of its data directories from before the migration, and returns its contents."""
    (HOME / "data").rename(HOME / "moved")
    (HOME / "copy").rename(HOME / "data")
    expect(cluster.serves_as("etcd"), "etcd does not start on the copy of its directories")
    return cluster.contents()


def move(cluster, how):
    """Runs one migration, and returns a description of the result."""
    acknowledged = stop_under_load(cluster, how)
    run("cp", "-a", "--sparse=always", HOME / "data", HOME / "copy")
    from_remedy = None if cluster.serves_as("raft") else apply_remedy(cluster)
    revision, keys = moved = cluster.contents()
    for key, written in acknowledged.items():
        found = keys.get(key, {})
        expect(
            (found.get("value"), found.get("mod_revision")) == (key, written),
            f"the write of {key} at revision {written} was acknowledged, but raft has {found}",
        )
    put = cluster.ask(0, "/v3/kv/put", {"key": encode("moved")})
    expect(int(put["header"]["revision"]) == revision + 1, f"a write after revision {revision} got {put}")
    latest = cluster.contents()

    cluster.stop(how)
    expect(not cluster.serves_as("etcd"), "etcd starts on the directories of raft")
    expect(cluster.serves_as("raft"), "raft does not start after etcd's attempt")
    expect(cluster.contents() == latest, "raft has other data after etcd's attempt")
    cluster.stop(signal.SIGKILL)

    of_etcd = from_remedy or contents_of_copy(cluster)
    expect(moved == of_etcd, f"raft's data at revision {revision} differ from etcd's at revision {of_etcd[0]}")
    return f"{len(acknowledged):5} writes, moved {'after the remedy' if from_remedy else 'at once'}"


def main():
    parser = Parser(__doc__)
    parser.add_argument("--rounds", type=int, default=20, metavar="N", help="number of migrations (default 20)")
    options = parser.parse_args()
    isolate()
    for number, how in zip(range(1, options.rounds + 1), itertools.cycle([signal.SIGTERM, signal.SIGKILL])):
        with Moving() as cluster:
            print(f"ok     round {number:2}, {how.name}: {move(cluster, how)}", flush=True)
    shutil.rmtree(HOME, ignore_errors=True)


if __name__ == "__main__":
    main()
