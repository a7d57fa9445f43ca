"""Generates docs/etcd/speed.md and the table in the README from the results of bench/etcd."""

import re
import statistics
from collections.abc import Callable
from typing import NamedTuple

import machine
from etcd_rows import ROWS
from tables import number, table, times_better

PAGE = machine.ROOT / "docs" / "etcd" / "speed.md"
README = machine.ROOT / "README.md"


class Figure(NamedTuple):
    label: str
    # Converts the measured value to the unit in the label.
    divisor: float
    of_runs: Callable = statistics.median


FIGURES = {
    "per_second": Figure("requests/s", 1),
    "p50_us": Figure("median latency, ms", 1000),
    "read_p50_us": Figure("median of the reads, ms", 1000),
    "write_p50_us": Figure("median of the writes, ms", 1000),
    "p99_us": Figure("p99 latency, ms", 1000),
    "light_max_us": Figure("maximum latency of a small put, ms", 1000),
    "event_max_us": Figure("worst delay of an event in any run, ms", 1000, max),
    "delivered_percent": Figure("% of the events delivered during the run", 1, min),
    "idle_percent": Figure("% of the machine idle", 1),
    "pause_us": Figure("ms until the next write", 1000),
    "anonymous_mib": Figure("memory without the page cache, MiB", 1),
    "total_mib": Figure("memory with the page cache, MiB", 1),
    "server_us": Figure("CPU time per request, µs", 1),
}
# If Raftwright has delivered fewer of its events when the writes end, it has postponed work.
DELIVERED_PERCENT_MIN = 95
# On a fuller machine, etcd waits for a core, and both systems form batches until they have used what is left.
IDLE_PERCENT_MIN = 25
# The results that the README shows if they were measured, by row and metric.
README_ROWS = [
    ("kubernetes", "server_us"),
    ("kubernetes", "anonymous_mib"),
    ("kubernetes", "total_mib"),
    ("mix-high", "p99_us"),
    ("put", "server_us"),
]


def summarize(runs, key):
    """Returns one value of a metric for each system, or None for a system that has no result."""
    each = [[run[key] for run in its_runs if key in run] for its_runs in runs.values()]
    return [FIGURES[key].of_runs(values) / FIGURES[key].divisor if values else None for values in each]


def title_of(name, result):
    return ROWS[name].title.format(rate=result["flags"].get("rate"))


class Line:
    """A table row that compares one metric of both systems."""

    def __init__(self, name, result, key):
        runs = result["runs"]
        once = "; one run" if all(len(its_runs) == 1 for its_runs in runs.values()) else ""
        self.id, self.title = (name, key), f"{title_of(name, result)} ({FIGURES[key].label}{once})"
        values = summarize(runs, key)
        self.cells = [number(value) for value in values]
        self.ratio = times_better(key, *values) if all(values) else None
        self.verdict = "–" if self.ratio is None else f"{self.ratio:.2f}"
        # A median would hide the errors of a single run.
        ours, theirs = (sum(run.get("errors", 0) for run in its_runs) for its_runs in runs.values())
        delivered, idle = summarize(runs, "delivered_percent")[0], summarize(runs, "idle_percent")[1]
        if ours:
            self.ratio, self.verdict = 0, f"failed (errors: {ours:,})"
        elif theirs:
            self.ratio, self.verdict = None, f"no ratio (errors in the other system: {theirs:,})"
        elif key != "event_max_us" and delivered is not None and delivered < DELIVERED_PERCENT_MIN:
            self.ratio, self.verdict = None, f"no ratio (events in time: {delivered:.0f}%)"
        elif key.endswith("_us") and ROWS[name].has_equal_load() and idle is not None and idle < IDLE_PERCENT_MIN:
            self.ratio, self.verdict = None, f"no ratio (machine idle: {idle:.0f}%)"


def all_lines(results):
    return [Line(name, result, key) for name, result in results.items() for key in ROWS[name].figures]


def comparison(results, lines):
    def row(line):
        is_worse = line.ratio is not None and line.ratio < 1
        return [line.title, *line.cells, f"**{line.verdict}**" if is_worse else line.verdict]

    return table(["workload", *next(iter(results.values()))["runs"], "times better"], [row(line) for line in lines])


def summary(results):
    return comparison(results, all_lines(results))


def errors(results):
    return [
        f"- {title_of(name, result)}, {system}: {run['errors']:,} failed; first error: `{run['first_error']}`"
        for name, result in results.items()
        for system, runs in result["runs"].items()
        for run in runs
        if "errors" in run
    ]


def progress(found):
    parts = [f"{what} {number(found[key] / divisor)}" for key, (what, divisor, _) in FIGURES.items() if key in found]
    return "; ".join(parts + [f"{key} {found[key]}" for key in ("errors", "first_error") if key in found])


def conditions(result):
    """Describes the number of runs, their duration, and the resources of the members."""
    pairs, memory = max(map(len, result["runs"].values())), result["memory"]
    runs = f"{pairs} × {result['seconds']:g} s" if result["seconds"] else f"{pairs} runs"
    return f"{runs}, {f'{number(memory / 1e9)} GB of memory per member' if memory else 'no memory limit'}"


def circumstances(results):
    """Lists the build, the machine, and the conditions of each row."""
    newest, rows = max(results.values(), key=lambda result: result["machine"]["date"]), {}
    for name, result in results.items():
        rows.setdefault(conditions(result), []).append(f"`{name}`")
    items = [f"- {text}: {', '.join(names)}" for text, names in rows.items()]
    parts = [RUNS.format(build=newest["build"], **newest["machine"]), "\n".join(items)]
    if missing := [f"`{name}`" for name in ROWS if name not in results]:
        parts.append(f"Not measured: {', '.join(missing)}.")
    return "\n\n".join(parts)


def readme_table(results):
    """Returns the README's table: the rows in README_ROWS, followed by the worst of all results."""
    lines = all_lines(results)
    shown = [line for line in lines if line.id in README_ROWS]
    if rated := [line for line in lines if line.ratio is not None]:
        worst = min(rated, key=lambda line: line.ratio)
        shown = [*(line for line in shown if line is not worst), worst]
        worst.title = f"**worst result**: {worst.title}"
    return comparison(results, shown or lines)


def write(results):
    texts = {"Results": summary(results), "Errors": "\n".join(errors(results))}
    texts |= {"Method": METHOD, "Workloads": WORKLOADS, "Runs": circumstances(results)}
    PAGE.write_text("\n\n".join([HEAD, *(f"## {title}\n\n{text}" for title, text in texts.items() if text)]) + "\n")
    text = README.read_text()
    old = re.search(r"^## Compared with etcd\n(?:[^|#\n].*\n|\n)*((?:\|.*\n)+)", text, re.M)
    if not old:
        raise machine.Failed('the README has no table below "Compared with etcd"')
    README.write_text(text.replace(old[1], readme_table(results) + "\n"))


HEAD = """# Performance compared with etcd

This page compares three members of Raftwright with three of etcd, both with fsync enabled. The members and the clients
share the cores and the disk of [one machine](#runs), so separate hosts will give other ratios. `bench/etcd` generates
the page, and [you can run it yourself](../../bench/README.md). For rarer workloads, see
[where etcd is cheaper](../internals/performance.md#where-etcd-is-cheaper)."""

METHOD = """\
Raftwright is [the binary of the image](../operate/install.md#the-optimized-binary). Both systems get the same flags
and the same memory limit. They run alternately, each time with fresh data. Values are random bytes.
The speed of a virtual machine can vary by a factor of two within an hour, so compare only within a row.

A result is the median of the runs, and is bold if Raftwright did worse. CPU time is the total of all members.
Memory is that of the largest member at the end of a run, without the program's code. The page cache counts with the
pages of that member's data directory.

At a fixed rate, times are compared only if etcd leaves a quarter of the machine idle. The higher rate of the mix
and the rate of the lists are the highest at which it does. The medians of reads and writes count from the time of
sending. The p99 latency counts from the time at which a request was due. At full load, each system runs as fast as
it can, so the faster one also forms larger batches and has more events to deliver."""

WORKLOADS = """\
- **Kubernetes** is a real kube-apiserver with mutual TLS and the other settings of kubeadm, and six pods per node.
  The load renews the lease of each node every 10 s, watches these leases, and updates 50 pods per second. Each run
  includes one compaction. Latency is that of the requests to the API server. With 5,000 nodes, it fills the
  machine.
- The **mix** is half gets and half compare-and-swaps of 2,048 keys with 4 KiB values, from 256 callers of etcd's Go
  client. Three more clients watch all keys, with previous values. The *delay of an event* counts from sending its
  write.
- **Gets, puts, compare-and-swaps and lists** come from a lightweight load generator that connects to the leader. At
  full load, it keeps 256 requests in flight on 8 connections. The store has 10,000 keys with 1 KiB values, or 2,000
  keys for the lists.
- **`Status` and `LeaseTimeToLive`** come from the Go client, which spreads them over all members.
- The **bulk load** has 64 callers, while another client sends 10 small puts per second. Each fsync is delayed by 30
  ms.
- After **`kill -9` of the leader**, Raftwright's followers notice at once that its connections have closed. If its
  whole machine were lost, they would wait for the election timeout, as etcd's followers do in both cases."""

RUNS = """Measured on {date}: {cores} cores ({processor}), {gib} GiB, {filesystem}, {system}. All results are from one
build, whose SHA-256 starts with `{build}`. "5 × 10 s" means five runs of 10 s per system. The names are those that
`bench/etcd --only` accepts."""
