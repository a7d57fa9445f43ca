"""Generates docs/etcd/speed.md and the table in the README from the results of bench/etcd."""

import re
import statistics

import machine
from etcd_rows import ROWS
from tables import number, table, times_better

PAGE = machine.ROOT / "docs" / "etcd" / "speed.md"
README = machine.ROOT / "README.md"
# The label of each metric, and the divisor that converts the measured value to the unit in the label.
FIGURES = {
    "per_second": ("requests/s", 1),
    "p50_us": ("median latency, ms", 1000),
    "p99_us": ("p99 latency, ms", 1000),
    "light_p99_us": ("probe p99 latency, ms", 1000),
    "server_us": ("CPU time per request, µs", 1),
    "disk_bytes": ("kB written to disk per request", 1000),
    "pause_us": ("ms until the next write", 1000),
}
# Watch workloads count delivered events instead of requests.
WATCH_LABELS = {"per_second": "events/s", "server_us": "CPU time per event, µs"}
# The README's titles for some results, by row and metric.
README_ROWS = {
    ("go-put", "per_second"): "puts from 256 clients (requests/s)",
    ("go-list", "per_second"): "lists (requests/s)",
    ("go-mix", "per_second"): "Kubernetes-like mix (requests/s)",
    ("steady-idle", "server_us"): "CPU time per request at 500 requests/s (µs)",
}


def medians(runs, key):
    """Returns the median of a metric for each system, or None for a system that has no result."""
    each = [[run[key] for run in its_runs if key in run] for its_runs in runs.values()]
    return [statistics.median(values) / FIGURES[key][1] if values else None for values in each]


class Line:
    """A table row that compares one metric of both systems."""

    def __init__(self, title, runs, key, label=None):
        self.title, self.values = f"{title} ({label or FIGURES[key][0]})", medians(runs, key)
        self.ratio = times_better(key, *self.values) if all(self.values) else None
        self.verdict = "–" if self.ratio is None else f"{self.ratio:.2f}"
        # A median would hide the errors of a single run.
        ours, theirs = (sum(run.get("errors", 0) for run in its_runs) for its_runs in runs.values())
        if ours:
            self.ratio, self.verdict = 0, f"failed (errors: {ours:,})"
        elif theirs:
            self.verdict += f" (errors in the other system: {theirs:,})"


def main_lines(results, *clients):
    return [
        Line(ROWS[name].title, result["runs"], key, WATCH_LABELS[key] if ROWS[name].work == "watch" else None)
        for name, result in results.items()
        if ROWS[name].client in clients
        for key in ROWS[name].figures
    ]


def light_lines(results):
    return [
        Line(ROWS[name].title, result["runs"], "light_p99_us")
        for name, result in results.items()
        if "light" in ROWS[name].flags
    ]


def equal_lines(results):
    lines = []
    for name, result in results.items():
        row = ROWS[name]
        if "rate" in row.flags:
            lines.append(Line(row.title, result["runs"], "p99_us"))
        elif result["rate"]:
            lines.append(Line(f"{row.title}, at {result['rate']:,} requests/s", result["equal"], "p99_us"))
    return lines


def sections(results):
    return {
        "etcd's Go client": main_lines(results, "go"),
        "Latency of the probe client": light_lines(results),
        "Lightweight load generator": main_lines(results, "lean", "own"),
        "Latency at equal load": equal_lines(results),
    }


def all_lines(results):
    return [line for lines in sections(results).values() for line in lines]


def comparison(results, lines):
    systems = next(iter(results.values()))["runs"]
    return table(
        ["workload", *systems, "times better"],
        [[line.title, *map(number, line.values), line.verdict] for line in lines],
    )


def summary(results):
    return comparison(results, all_lines(results))


def errors(results):
    return [
        f"- {ROWS[name].title}, {system}: {run['errors']:,} failed; first error: `{run['first_error']}`"
        for name, result in results.items()
        for phase in ("runs", "equal")
        for system, runs in result[phase].items()
        for run in runs
        if "errors" in run
    ]


def progress(found):
    parts = [f"{what} {number(found[key] / divisor)}" for key, (what, divisor) in FIGURES.items() if key in found]
    return "; ".join(parts + [f"{key} {found[key]}" for key in ("errors", "first_error") if key in found])


def circumstances(results):
    """Lists the date, machine, number of runs and duration for each row, because these can differ between rows."""
    rows = {}
    for name, result in results.items():
        pairs = max(map(len, result["runs"].values()))
        rows.setdefault(ABOUT.format(**result["machine"]), {}).setdefault((pairs, result["seconds"]), []).append(
            f"`{name}`"
        )
    parts = []
    for about, kinds in rows.items():
        items = [f"- {pairs} × {seconds:g} s: {', '.join(names)}" for (pairs, seconds), names in kinds.items()]
        parts += [about, "\n".join(items)]
    if missing := [f"`{name}`" for name in ROWS if name not in results]:
        parts.append(f"Not measured: {', '.join(missing)}.")
    return "\n\n".join(parts)


def readme_table(results):
    """Returns the README's table: the rows in README_ROWS, followed by the worst of all results."""
    lines = []
    for (name, key), title in README_ROWS.items():
        if name in results:
            lines.append(Line(title, results[name]["runs"], key))
            lines[-1].title = title
    rated = [line for line in all_lines(results) if line.ratio is not None]
    if rated:
        worst = min(rated, key=lambda line: line.ratio)
        worst.title = f"**worst result**: {worst.title}"
        lines.append(worst)
    return comparison(results, lines)


def write(results):
    texts = {"Method": METHOD}
    for title, lines in sections(results).items():
        if lines:
            texts[title] = f"{INTRODUCTIONS[title]}\n\n{comparison(results, lines)}"
    texts |= {"Errors": "\n".join(errors(results)), "Runs": f"{RUNS}\n\n{circumstances(results)}"}
    PAGE.write_text("\n\n".join([HEAD, *(f"## {title}\n\n{text}" for title, text in texts.items() if text)]) + "\n")
    text = README.read_text()
    old = re.search(r"^## Compared with etcd\n(?:[^|#\n].*\n|\n)*((?:\|.*\n)+)", text, re.M)
    if not old:
        raise machine.Failed('the README has no table below "Compared with etcd"')
    if new := readme_table(results):
        README.write_text(text.replace(old[1], new + "\n"))


HEAD = """# Performance compared with etcd

This page compares the throughput, latency and CPU usage of Raftwright (`raft` in the tables) and etcd. Each system runs
three members with fsync enabled. The members and their clients share the cores and the disk of [one machine](#runs).
The page is generated by `bench/etcd`, which [you can run yourself](../../bench/README.md)."""

ABOUT = """Measured on {date}: {cores} cores ({processor}), {gib} GiB, {filesystem}, {system}."""

RUNS = """"3 × 4 s" means three runs of 4 s per system. The workloads are listed under the names that
`bench/etcd --only` accepts. The results from 2026-12-30 are from an earlier build, which did not store its keys in an
LSM tree yet."""

METHOD = """`raft etcd` and `etcd` get the same flags, which set only the addresses and a quota of 4 GiB. The two
systems run alternately, and each group of workloads starts with fresh data.

All results are medians over the runs. "Times better" is the ratio between the two systems, and a value above 1 means
that Raftwright did better. If any request to Raftwright fails in any run, the row is marked as failed. CPU time and
bytes written are totals over all three servers, divided by the number of requests."""

GO_CLIENT = """These workloads use etcd's Go client with all three endpoints. 256 concurrent callers share 2,048 keys
with 1 KiB values. The list workload has 64 callers, and each list returns 500 of 512 keys.

- The **probe client** is a second client in the same process, which sends 50 gets/s during the workload.
- The **Kubernetes-like mix** consists of equal numbers of gets and compare-and-swaps, with 3 watchers. Values are
  10 KiB, or 4 KiB in the workloads at 500 requests/s.
- **5 ms fsync** delays each `fsync` and `fdatasync` by 5 ms.
- **20 ms RTT** adds a round-trip time of 20 ms between members, using a relay that runs on the same cores. Client
  connections are not delayed.
- **All cores busy** adds one process per core that runs an endless loop.
- The **long run** measures disk writes using `write_bytes` in `/proc`. It runs once, with both systems at the same
  time. The machine also had other load during the run shown here. That does not affect the bytes written, but the p99
  latencies of this run can be compared only with each other."""

PROBE_CLIENT = """This table shows how much a heavy workload slows down another client: the probe client, which sends
only 50 gets/s. A short run has few such requests, so the p99 is determined by a handful of them."""

LOAD_GENERATOR = """These workloads use a load generator that leaves most of the CPU to the servers. It opens 8
connections to the leader, keeps 32 requests in flight on each, and checks every response. It sends the same headers as
grpc-go, but sets no deadline. The store contains 10,000 keys under `/registry/pods/` with 1 KiB values, or 2,000 keys
with 10 KiB values.

CPU time includes user and kernel time of all server threads. It is sampled before and after the workload, when no
request is in flight.

- A **compare-and-swap** is the transaction that Kubernetes uses for updates: put the key if its modification revision
  is the expected one, and otherwise get it. All comparisons succeed.
- In **puts with watchers**, each watcher watches the whole prefix, and receives every change with the previous value.
  With 3 watchers, each put therefore delivers three events. The CPU time per event includes the cost of the puts. With
  1,000 watchers, a single caller sends the puts.
- A **list** is a linearizable read of all 500 keys under a prefix, with their values. With 10 KiB values, each
  connection has only 3 lists in flight.
- **TLS** means mutual TLS 1.3 between client and server. Both systems then serve HTTP and gRPC on
  separate ports, because etcd's gRPC server is faster when it has its own port.
- The **native protocol** is used only by the `raft` command and the Rust library. These rows run `raft bench` against
  `raft server`. See [Performance](../internals/performance.md) for more results.
- After **`kill -9` of the leader**, Raftwright's followers notice immediately that its connections have closed, and
  start an election. If the leader's whole machine were lost, they would wait for the election timeout instead. etcd's
  followers wait for the timeout in both cases."""

EQUAL_LOAD = """In most workloads above, the faster system handles more requests, so their latencies are not comparable.
Here both systems receive the same request rate: 70% of the slower system's throughput, unless the workload already has
a fixed rate. The Go client sends requests at random times, and the load generator sends them at even intervals.

Latency is measured from the time at which a request was scheduled to be sent. For puts with watchers, it is the
latency of the puts, not of the events."""

# The text above the table of each section.
INTRODUCTIONS = {
    "etcd's Go client": GO_CLIENT,
    "Latency of the probe client": PROBE_CLIENT,
    "Lightweight load generator": LOAD_GENERATOR,
    "Latency at equal load": EQUAL_LOAD,
}
