"""What is compared: cells, which are measured, and rows, which are ratios of them.

A cell is one kind of work of one system in one pair. A row is one line of the table: what must be
reached and what is aimed at, and how it follows from the cells of a pair.
"""

from dataclasses import dataclass
from typing import Callable

SMALL = {"value-size": 256, "keys": 100_000}
LARGE_BYTES = 64 << 10

# Work for servers. Each group gets servers with fresh data: what one costs grows with what it has.
GROUPS = {
    "puts": {
        "put 1": {"work": "put", "clients": 1},
        "put 16": {"work": "put", "clients": 16},
        "put 64": {"work": "put", "clients": 64, "connections": 16},
        "put 256": {"work": "put", "clients": 256, "connections": 16},
    },
    "crowds": {
        "put 1000": {"work": "put", "clients": 1000, "connections": 16},
        "put 1000 connections": {"work": "put", "clients": 1000, "connections": 1000},
        "put pipelined": {"work": "put", "clients": 16, "connections": 16, "in-flight": 256},
    },
    "gets": {
        "get 64": {"work": "get", "clients": 64, "connections": 16, "keys": 10_000},
        "get 256": {"work": "get", "clients": 256, "connections": 16, "keys": 10_000},
    },
    "large": {
        "large values": {"work": "put", "clients": 16, "value-size": LARGE_BYTES, "keys": 1000},
    },
}
PUTS = [name for group in ("puts", "crowds") for name in GROUPS[group]]
CLIENTS = {"put 1": 1, "put 16": 16, "put 64": 64, "put 256": 256, "put 1000": 1000}

CORE_BATCHES = (1, 64, 1024)
PROCESS_CLIENTS = (1, 64, 1024)
LOG_BATCHES = (1, 16, 64, 256, 1024)


@dataclass(frozen=True)
class Row:
    """One line of the table."""

    what: str
    ours: Callable
    theirs: Callable
    # How the figure follows from what we and they came to.
    figure: Callable
    must: float | None
    aim: float | None
    unit: str = "times"
    # Whether a large figure is a good one.
    more: bool = True
    peer: str = ""
    # How both sides are written.
    shown: Callable = lambda value: f"{value:,.0f}"

    def reached(self, figure):
        """`aim`, `must` or nothing."""
        for name, bound in (("aim", self.aim), ("must", self.must)):
            if bound is not None and (figure >= bound if self.more else figure <= bound):
                return name
        return ""


def of(cell, key, scale=1):
    """What one of our cells came to."""
    return lambda pair: pair.ours(cell)[key] * scale


def library(cell, key, scale=1):
    """What a program without servers came to."""
    return lambda pair: pair.without_servers(cell)[key] * scale


def times(ours, theirs):
    """How many times as much as they."""
    return ours / theirs


def own(ours, _theirs):
    """Our own figure is what counts."""
    return ours


def no_peer(_pair):
    """For a row that has only our own figure."""
    return None


def milliseconds(value):
    """Two digits after the point are enough for any latency."""
    return f"{value:.2f} ms"


def core_row(batch, must, aim):
    """A core's cost of an entry."""
    return Row(
        f"core, propose to commit, three members on one thread, batch {batch:,}, ns an entry",
        library(f"core {batch}", "raft"), library(f"core {batch}", "raft-rs"), own, must, aim,
        unit="ns", more=False, peer="raft-rs",
    )


def process_row(clients, must, aim):
    """Three members in one process."""
    return Row(
        f"three members in one process, no disk, no network, {clients:,} clients",
        library(f"process {clients}", "raft"), library(f"process {clients}", "openraft"), times,
        must, aim, peer="openraft",
    )


def log_row(batch, peer, key, must, aim):
    """Appending and syncing."""
    bare = key == "bare"
    # raft-engine encodes within its time, so ours does too; the bare loop has nothing to encode.
    unit, mine = ("of it", "raft_log_write") if bare else ("times", "raft_log")
    return Row(
        f"log, batches of {batch:,} synced, syncs a second",
        library(f"log {batch}", f"{mine}_syncs_per_second"),
        library(f"log {batch}", f"{key}_syncs_per_second"), times, must, aim, unit=unit, peer=peer,
    )


ROWS = [
    Row("put, 1 client one at a time, p50", of("put 1", "p50_us", 1e-3), library("floor", "p50_us", 1e-3),
        times, 1.25, 1.05, more=False, peer="bare floor", shown=milliseconds),
    Row("p99 / p50 at half of the own peak, open loop",
        lambda pair: pair.ours("open loop")["p99_us"] / pair.ours("open loop")["p50_us"],
        no_peer, own, 3, 2, unit="", more=False, shown=lambda value: f"{value:.2f}"),
    Row("server CPU of a put at 256 clients, all three, us", of("put 256", "server_us"),
        no_peer, own, 12, 6, unit="us", more=False, shown=lambda value: f"{value:.1f}"),
    core_row(1, 1400, 700),
    core_row(64, 400, 150),
    core_row(1024, 200, 80),
    process_row(1, 3, 10),
    process_row(64, 2, 4),
    process_row(1024, 2, 4),
    *(log_row(batch, "bare loop", "bare", 0.9, 0.97) for batch in LOG_BATCHES if batch <= 256),
    *(log_row(batch, "raft-engine", "raft_engine", 1.5, 2) for batch in LOG_BATCHES if batch >= 16),
    Row("64 KiB values, MB/s of a log, of three bare writers with as many bytes a sync",
        lambda pair: pair.ours("large values")["log_megabytes_per_second"],
        library("large bare", "megabytes_per_second"), times, 0.8, 0.9, unit="of it",
        peer="bare writers"),
    Row("memory of the largest node after 75,000 puts, less user data, MiB", of("memory", "rss_mib"),
        no_peer, own, None, 48, unit="MiB", more=False),
]
