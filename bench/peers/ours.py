"""This project's servers: `raft server`, as its README starts them."""

import machine
from peers.cluster import Cluster

# So often a log is tried until it goes round.
ROUNDS_MAX = 20


class Ours(Cluster):
    """Three of them."""

    name, key = "raft", "raft"
    durable = "log synced on a majority"
    at_once = "exactly once, linearizable"

    def command(self, at):
        return [
            self.programs.raft, "server", "--cluster", ",".join(self.endpoints),
            "--listen", self.endpoints[at], "--data-dir", self.home / str(at),
        ]

    def load(self, work, warm_up, seconds):
        """The command that asks them."""
        return [
            self.programs.raft, "bench", work, "-o", "json",
            "--endpoints", ",".join(self.endpoints), "--timeout", "20s",
            "--warm-up", f"{int(warm_up * 1000)}ms", "--duration", f"{int(seconds * 1000)}ms",
        ]

    def go_round(self, shape, seconds):
        """Writes until snapshots give back as many segments of the logs as are needed. A segment's first
        use costs its bytes twice: it is filled with zeros before. Tells whether it came to that."""
        for _ in range(ROUNDS_MAX):
            before = self.segments()
            self.bench(shape, 0.001, seconds)
            if self.segments() == before:
                return True
        return False

    def segments(self):
        """How many files each log has."""
        homes = [self.home / str(at) for at in range(len(self.servers))]
        return [len(list(home.glob("wal/*.seg"))) for home in homes]

    def leader(self):
        try:
            found = machine.run_json(
                [self.programs.raft, "member", "list", "-o", "json",
                 "--endpoints", ",".join(self.endpoints)]
            )
        except (machine.Failed, ValueError):
            return None
        for row in found.get("members", []):
            if found.get("leader") and row["id"] == found["leader"]:
                return self.endpoints.index(row["address"])
        return None

    @staticmethod
    def version(raft):
        """What the program says that it is."""
        return machine.run([raft, "--version"]).split()[-1]
