"""The workloads of bench/etcd. Each one is a `Row` of the result tables."""

from dataclasses import dataclass, field

LONE = {"connections": 1, "calls": 1}
MIX = {"value-size": 4 << 10, "watchers": 3}
RARE = {"callers": 8, "keys": 8, "rate": 200}
BULK = {"value-size": 100_000, "callers": 64, "keys": 512, "light": 10}
MEMORY = ("anonymous_mib", "total_mib")
OF_MIX = ("server_us", "read_p50_us", "write_p50_us", "p99_us")
# Stands for the highest rate at which etcd leaves enough of the machine idle.
HIGHEST = 0


@dataclass
class Row:
    # May refer to the {rate} that was used.
    title: str
    # The load generator: "go" (etcd's Go client), "lean" (bench/load), or "kubernetes".
    client: str
    work: str
    # The metrics to report, as keys of `FIGURES` in etcd_page.py.
    figures: tuple
    flags: dict = field(default_factory=dict)
    seconds: float = 10
    pairs: int = 5
    has_slow_syncs: bool = False

    def has_equal_load(self):
        return "rate" in self.flags or self.client == "kubernetes"


def kubernetes(nodes, figures, pairs):
    flags = {"nodes": nodes, "pods": 6 * nodes}
    return Row(f"Kubernetes with {nodes:,} nodes", "kubernetes", "kubelets", figures, flags, 60, pairs)


def saturated(title, work):
    return Row(f"{title} at full load", "lean", work, ("server_us",), seconds=3)


def lone(work):
    return Row(f"{work}s from a single caller", "lean", work, ("p50_us",), LONE, 3)


ROWS = {
    "kubernetes": kubernetes(1500, ("server_us", "p99_us", *MEMORY), 3),
    "kubernetes-large": kubernetes(5000, MEMORY, 1),
    "mix-low": Row("mix at {rate:,} requests/s", "go", "mix", OF_MIX, {**MIX, "rate": 200}),
    "mix-high": Row("mix at {rate:,} requests/s", "go", "mix", OF_MIX, {**MIX, "rate": HIGHEST}),
    "mix-full": Row(
        "mix of 10 KiB values at full load",
        "go",
        "mix",
        ("per_second", "event_max_us"),
        {**MIX, "value-size": 10 << 10},
    ),
    "get": saturated("gets", "get"),
    "put": saturated("puts", "put"),
    "cas": saturated("compare-and-swaps", "cas"),
    "lone-get": lone("get"),
    "lone-put": lone("put"),
    "list": Row(
        "lists of 500 values of 10 KiB at {rate:,} requests/s",
        "lean",
        "list",
        ("p99_us",),
        {"value-size": 10 << 10, "keys": 2000, "calls": 3, "rate": HIGHEST},
    ),
    "status": Row("`Status` at {rate:,} requests/s", "go", "status", ("server_us",), RARE),
    "lease-time": Row("`LeaseTimeToLive` at {rate:,} requests/s", "go", "lease-time", ("server_us",), RARE),
    "bulk": Row("a bulk load of 100 KB values, 30 ms fsync", "go", "put", ("light_max_us",), BULK, 6, 3, True),
    "kill": Row("`kill -9` of the leader", "lean", "kill", ("pause_us",), seconds=0),
}
