"""A Raftwright cluster that is started with `raft server`, as in the README."""

import machine
from peers.cluster import Cluster


class Ours(Cluster):
    """Three `raft server` processes, which are benchmarked over the native protocol."""

    name = "raft"

    def command(self, at):
        return [
            self.programs.raft,
            "server",
            "--cluster",
            ",".join(self.endpoints),
            "--listen",
            self.endpoints[at],
            "--data-dir",
            self.home / str(at),
        ]

    def load(self, work, warm_up, seconds):
        """Returns the `raft bench` command that generates the load."""
        return [
            self.programs.raft,
            "bench",
            work,
            "-o",
            "json",
            "--endpoints",
            ",".join(self.endpoints),
            "--timeout",
            "20s",
            "--warm-up",
            f"{int(warm_up * 1000)}ms",
            "--duration",
            f"{int(seconds * 1000)}ms",
        ]

    def leader(self):
        try:
            found = machine.run_json(
                [self.programs.raft, "member", "list", "-o", "json", "--endpoints", ",".join(self.endpoints)]
            )
        except (machine.Failed, ValueError):
            return None
        for row in found.get("members", []):
            if found.get("leader") and row["id"] == found["leader"]:
                return self.endpoints.index(row["address"])
        return None
