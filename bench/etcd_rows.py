"""The workloads of bench/etcd. Each one is a `Row` of the result tables."""

from dataclasses import dataclass, field

LONE = {"connections": 1, "calls": 1}
LARGE = {"value-size": 10 << 10, "keys": 2000}
LIGHT = {"light": 50}
MIX = {**LIGHT, "value-size": 10 << 10, "watchers": 3}
STEADY = {"value-size": 4 << 10, "watchers": 3, "rate": 500}
WORKS = {
    "get": "linearizable gets",
    "list": "lists of 500 keys",
    "put": "puts",
    "cas": "compare-and-swaps",
    "watch": "puts with 3 watchers",
}


@dataclass
class Row:
    title: str
    # Rows in the same group share a cluster, because starting one takes as long as running a workload.
    group: str
    # The load generator: "go" (etcd's Go client), "lean" (bench/load) or "own" (`raft bench`).
    client: str
    work: str
    flags: dict = field(default_factory=dict)
    seconds: float = 3
    # The metrics to report, as keys of `FIGURES` in etcd_page.py.
    figures: tuple = ("per_second",)
    has_busy_cores: bool = False

    def needs_equal_load(self):
        """Returns whether latency needs separate runs at a fixed rate, because the faster system gets more requests."""
        return self.client != "own" and self.work != "kill" and "rate" not in self.flags


def go_rows():
    yield "go-list", Row("lists with a probe client", "go", "go", "list", {**LIGHT, "callers": 64, "keys": 512})
    yield "go-put", Row("puts", "go", "go", "put")
    for group, how in (("go", ""), ("syncs", ", 5 ms fsync"), ("far", ", 20 ms RTT")):
        yield f"{group}-put-light", Row(f"puts with a probe client{how}", group, "go", "put", LIGHT)
        yield f"{group}-mix", Row(f"Kubernetes-like mix with a probe client{how}", group, "go", "mix", MIX)
    title = "Kubernetes-like mix at 500 requests/s"
    yield "steady-idle", Row(title, "steady", "go", "mix", STEADY, 4, ("server_us",))
    yield (
        "steady-busy",
        Row(f"{title}, all cores busy", "steady", "go", "mix", STEADY, 4, ("p50_us",), has_busy_cores=True),
    )
    yield "bytes", Row(f"{title}, long run", "bytes", "go", "mix", STEADY, 600, ("disk_bytes",))


def lean_rows():
    figures = ("per_second", "server_us")
    for work in ("get", "put"):
        yield f"lone-{work}", Row(f"{work}s from a single caller", "plain", "lean", work, LONE, 1, ("p50_us", "p99_us"))
    for work, what in WORKS.items():
        yield work, Row(what, "plain", "lean", work, {}, 1, figures)
    yield (
        "watchers",
        Row("puts with 1,000 watchers", "plain", "lean", "watch", {**LONE, "watchers": 1000}, 1, figures),
    )
    yield "kill", Row("`kill -9` of the leader", "plain", "lean", "kill", figures=("pause_us",))
    for group, how, flags in (("tls", "TLS", {}), ("10k", "10 KiB values", LARGE), ("follower", "via a follower", {})):
        for work, what in WORKS.items():
            yield f"{work}-{group}", Row(f"{what}, {how}", group, "lean", work, flags, 1, figures)
    for work in ("get", "put"):
        yield f"own-{work}", Row(f"{WORKS[work]}, native protocol", "own", "own", work, {}, 1, figures)


# Rows run in this order. Reads come first, because writes leave background work that would disturb later rows.
ROWS = dict([*go_rows(), *lean_rows()])
# With 256 of these lists in flight, the responses would exceed 1 GiB.
ROWS["list-10k"].flags = {**LARGE, "calls": 3}
# A shorter run could finish before the log has to allocate more space.
ROWS["put-10k"].seconds = 3
GROUPS = list(dict.fromkeys(row.group for row in ROWS.values()))
