#!/usr/bin/env python3
"""Checks that the keys of an expired lease are deleted on time: never early, and at most 4 seconds late.

Twenty leases expire without faults. For twenty more, the leader is killed at a different point in each lease's TTL.
The next leader then restarts the TTL, and adds 2 seconds.
"""

import json
import statistics
import sys
import time

from harness.servers import WORK, Cluster, Parser, encode, isolate

ROUNDS, TTL, GRACE, LATE_MAX = 20, 3, 2, 4


def lateness(cluster, kill_after):
    """Returns the seconds from the end of a lease's TTL until a follower reports the deletion of its key."""
    leader = cluster.leader()
    follower, key = (leader + 1) % len(cluster.ports), encode("holder")
    watch = {"create_request": {"key": key, "filters": ["NOPUT"]}}
    with cluster.open(follower, "/v3/watch", watch) as events:
        assert json.loads(events.readline())["result"]["created"]
        begun = time.monotonic()
        lease = cluster.ask(follower, "/v3/lease/grant", {"TTL": TTL})["ID"]
        cluster.ask(follower, "/v3/kv/put", {"key": key, "lease": lease})
        if kill_after is not None:
            time.sleep(kill_after)
            begun = time.monotonic() + GRACE
            cluster.kill(leader)
        assert json.loads(events.readline())["result"]["events"][0]["type"] == "DELETE"
        late = time.monotonic() - begun - TTL
    cluster.start_missing()
    return late


def main():
    Parser(__doc__).parse_args()
    isolate()
    cases = {
        "undisturbed": [None] * ROUNDS,
        "leader killed": [(TTL - 1) * number / ROUNDS for number in range(ROUNDS)],
    }
    is_good = True
    print(f"{'seconds late':15} {'least':>7} {'median':>7} {'most':>7}")
    with Cluster("raft", WORK / "leases/raft.log") as cluster:
        for case, kills in cases.items():
            late = [lateness(cluster, kill_after) for kill_after in kills]
            print(f"{case:15} {min(late):7.3f} {statistics.median(late):7.3f} {max(late):7.3f}")
            # Allow 1 ms of early expiry, which is the resolution of the cluster's clock.
            is_good &= -0.001 <= min(late) and max(late) <= LATE_MAX
    if not is_good:
        sys.exit(f"error: a lease ended early, or more than {LATE_MAX} s late")


if __name__ == "__main__":
    main()
