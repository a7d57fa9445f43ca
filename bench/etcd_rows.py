"""The loads of bench/etcd."""

from dataclasses import dataclass, field

LONE = {"connections": 1, "calls": 1}
LARGE = {"value-size": 10 << 10, "keys": 2000}
LIGHT = {"light": 50}
MIX = {**LIGHT, "value-size": 10 << 10, "watchers": 3}
STEADY = {"value-size": 4 << 10, "watchers": 3, "rate": 500}
WORKS = {
    "get": "linearizable get",
    "list": "list of 500 keys",
    "put": "put",
    "cas": "compare-and-swap",
    "watch": "watch event",
}


@dataclass
class Row:
    title: str
    # Rows of one group share their servers, because a start takes as long as a load.
    group: str
    # "go", "lean" or "own".
    client: str
    work: str
    flags: dict = field(default_factory=dict)
    seconds: float = 3
    # What the row is about.
    figures: tuple = ("per_second",)
    has_busy_cores: bool = False

    def needs_equal_load(self):
        """Whether the faster system gets more calls, so that the latencies need runs of their own."""
        return self.client != "own" and self.work != "kill" and "rate" not in self.flags


def go_rows():
    yield "go-list", Row("lists beside a light client", "go", "go", "list", {**LIGHT, "callers": 64, "keys": 512})
    yield "go-put", Row("puts of 256 callers", "go", "go", "put")
    for group, how in (("go", ""), ("syncs", ", syncs of 5 ms"), ("far", ", 20 ms between members")):
        yield f"{group}-put-light", Row(f"puts beside a light client{how}", group, "go", "put", LIGHT)
        yield f"{group}-mix", Row(f"Kubernetes' mix beside a light client{how}", group, "go", "mix", MIX)
    title = "the mix at 500 calls a second"
    yield "steady-idle", Row(title, "steady", "go", "mix", STEADY, 4, ("server_us",))
    yield (
        "steady-busy",
        Row(f"{title}, all cores busy", "steady", "go", "mix", STEADY, 4, ("p50_us",), has_busy_cores=True),
    )
    yield "bytes", Row(f"{title}, long run", "bytes", "go", "mix", STEADY, 600, ("disk_bytes",))


def lean_rows():
    figures = ("per_second", "server_us")
    for work in ("get", "put"):
        yield f"lone-{work}", Row(f"{work} of a lone client", "plain", "lean", work, LONE, 1, ("p50_us", "p99_us"))
    for work, what in WORKS.items():
        yield work, Row(what, "plain", "lean", work, {}, 1, figures)
    yield (
        "watchers",
        Row("watch event, 1,000 watchers", "plain", "lean", "watch", {**LONE, "watchers": 1000}, 1, figures),
    )
    yield "kill", Row("`kill -9` of the leader", "plain", "lean", "kill", figures=("pause_us",))
    for group, how, flags in (("tls", "TLS", {}), ("10k", "10 KiB", LARGE), ("follower", "at a follower", {})):
        for work, what in WORKS.items():
            yield f"{work}-{group}", Row(f"{what}, {how}", group, "lean", work, flags, 1, figures)
    for work in ("get", "put"):
        yield f"own-{work}", Row(f"{WORKS[work]}, own protocol", "own", "own", work, {}, 1, figures)


# In the order of measurement: reads come before writes, which leave work for later.
ROWS = dict([*go_rows(), *lean_rows()])
# The answers to 256 of these lists would have more than a GiB.
ROWS["list-10k"].flags = {**LARGE, "calls": 3}
# A shorter run could end before the log needs new room.
ROWS["put-10k"].seconds = 3
GROUPS = list(dict.fromkeys(row.group for row in ROWS.values()))
