"""The workloads of bench/etcd. Each one is a `Row` of the result tables."""

from dataclasses import dataclass, field

from peers.cluster import SIZE, Setup

LONE = {"connections": 1, "calls": 1}
LARGE = {"value-size": 10 << 10, "keys": 2000}
LIGHT = {"light": 50}
MIX = {**LIGHT, "value-size": 10 << 10, "watchers": 3}
OBJECTS = {"value-size": 4 << 10}
STEADY = {**OBJECTS, "watchers": 3, "rate": 500}
RARE = {"callers": 8, "keys": 8, "rate": 200}
BULK = {"value-size": 100_000, "callers": 64, "keys": 512, "light": 10, "light-work": "put"}
WORKS = {
    "get": "linearizable gets",
    "list": "lists of 500 keys",
    "put": "puts",
    "cas": "compare-and-swaps",
    "watch": "puts with 3 watchers",
}


@dataclass
class Row:
    # May refer to the sizes that were used: {keys}, {megabytes} and {seconds}.
    title: str
    # Rows in the same group share a cluster, because starting one takes as long as running a workload.
    group: str
    # The load generator: "go" (etcd's Go client), "lean" (bench/load), "store" (etcd_store.py), or "kubernetes".
    client: str
    work: str
    flags: dict = field(default_factory=dict)
    seconds: float = 3
    # The metrics to report, as keys of `FIGURES` in etcd_page.py.
    figures: tuple = ("per_second",)
    members: int = SIZE
    # Whether Raftwright's cache is limited to a quarter of the values, so that most reads miss it.
    exceeds_cache: bool = False
    # A memory limit for Raftwright's members in bytes, beside an etcd without a limit. 0 gives both the usual limit.
    small_memory: int = 0

    def writes(self):
        return self.work in ("put", "cas", "watch", "mix", "renew")

    def has_watchers(self):
        return self.work in ("watch", "kubelets") or (self.work in ("mix", "first-minute") and "watchers" in self.flags)

    def sized(self, scale, memory, cache):
        """Returns the flags and the cluster's setup. Only the rows of the store are scaled."""
        flags = dict(self.flags)
        if self.client == "store" and "keys" in flags:
            flags["keys"] = round(flags["keys"] * scale)
        if self.exceeds_cache and not cache:
            # Never exceed the default, which is a fifth of the memory.
            cache = min(flags["keys"] * flags["value-size"] // 4, memory // 5 or 1 << 30)
        return flags, Setup(self.members, self.small_memory or memory, cache)

    def needs_equal_load(self):
        """Returns whether latency needs separate runs at a fixed rate, because the faster system gets more requests."""
        return (
            self.client in ("go", "lean") and self.work != "kill" and self.group != "bulk" and "rate" not in self.flags
        )


def go_rows():
    yield "go-list", Row("lists with a probe client", "go", "go", "list", {**LIGHT, "callers": 64, "keys": 512})
    yield (
        "go-renew",
        Row("lease renewals from 256 callers", "go", "go", "renew", {"keys": 256}, 2, ("per_second", "server_us")),
    )
    for work, title in (("new-watcher", "new watchers"), ("status", "`Status` calls")):
        yield f"go-{work}", Row(f"{title} at 200 requests/s", "go", "go", work, RARE, 3, ("server_us",))
    yield "go-put", Row("puts", "go", "go", "put")
    for group, how in (("go", ""), ("syncs", ", 5 ms fsync"), ("far", ", 20 ms RTT")):
        yield f"{group}-put-light", Row(f"puts with a probe client{how}", group, "go", "put", LIGHT)
        yield f"{group}-mix", Row(f"Kubernetes-like mix with a probe client{how}", group, "go", "mix", MIX)
    for rate in (500, 2000, 5000):
        title, flags = f"Kubernetes-like mix at {rate:,} requests/s", {**STEADY, "rate": rate}
        # At a low rate, a run must span more than one flush. Otherwise, the bytes written depend mostly on whether the
        # keys that were put before the run are flushed during it.
        yield f"steady-{rate}", Row(title, "steady", "go", "mix", flags, 12 if rate == 500 else 6, ("server_us",))
    title = "a bulk load of 100 KB values, 30 ms fsync"
    yield "bulk", Row(title, "bulk", "go", "put", BULK, 6, ("per_second", "light_max_us"))


def kubernetes_rows():
    # Kubernetes' interval between compactions is scaled to the run, so that each run has one compaction.
    title, flags, seconds = "Kubernetes with 5,000 nodes", {"nodes": 5000, "pods": 30_000}, 120
    figures = ("server_us", "p50_us", "p99_us", "p999_us", "api_restart_us", "anonymous_mib")
    yield "kubernetes", Row(title, "kubernetes", "kubernetes", "kubelets", flags, seconds, figures)
    title, name = f"{title}, 256 MiB per member against an unlimited etcd", "kubernetes-small"
    yield name, Row(title, name, "kubernetes", "kubelets", flags, seconds, ("p99_us",), small_memory=256 << 20)


def store_rows():
    """Each of these rows has its own cluster, and therefore its own group."""

    def row(name, title, work, flags, seconds, figures, members=1, **more):
        return name, Row(title, name, "store", work, flags, seconds, figures, members=members, **more)

    title = "500 watchers resume over {megabytes} MB of history"
    flags = {**OBJECTS, "keys": 76_800, "watchers": 500}
    yield row("resume", title, "resume", flags, 3, ("total_us",), exceeds_cache=True)
    title, flags = "first key of a drained queue of {keys} keys", {"keys": 600_000, "value-size": 512}
    yield row("first-job", title, "first-job", flags, 2, ("p50_us", "server_us"), exceeds_cache=True)
    title = "directory with {megabytes} MB of objects"
    yield row("directory", title, "directory", {**OBJECTS, "keys": 52_500}, 5, ("directory_bytes",))
    title = "first {seconds} s of a new cluster at 500 requests/s"
    yield row("first-minute", title, "first-minute", STEADY, 60, ("total_bytes",), SIZE)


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


# Rows run in this order. Reads come first, because writes leave background work that would disturb later rows.
ROWS = dict([*kubernetes_rows(), *go_rows(), *lean_rows(), *store_rows()])
# With 256 of these lists in flight, the responses would exceed 1 GiB.
ROWS["list-10k"].flags = {**LARGE, "calls": 3}
# A shorter run could finish before the log has to allocate more space.
ROWS["put-10k"].seconds = 3
# A run of 1 s would not show whether the delay of the events keeps growing.
for name in ("watch", "watch-tls", "watch-10k", "watch-follower"):
    ROWS[name].seconds = 4
# Like the steady rows, this one has a low rate and must span more than one flush.
ROWS["lone-put"].seconds = 8
# In a run of 1 s at a fixed rate, a single stall of 10 ms would determine the p99 latency.
ROWS["lone-get"].seconds = 8
GROUPS = list(dict.fromkeys(row.group for row in ROWS.values()))
