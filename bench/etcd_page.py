"""Generates docs/etcd/speed.md and the table in the README from the results of bench/etcd."""

import re
import statistics
from typing import NamedTuple

import machine
from etcd_rows import ROWS, Row
from tables import number, table, times_better

PAGE = machine.ROOT / "docs" / "etcd" / "speed.md"
README = machine.ROOT / "README.md"


class Figure(NamedTuple):
    label: str
    # Converts the measured value to the unit in the label.
    divisor: float
    # "time" depends on the other load of the machine, "CPU time" much less, and a "count" hardly at all.
    kind: str = "time"


FIGURES = {
    "per_second": Figure("requests/s", 1),
    "p50_us": Figure("median latency, ms", 1000),
    "p99_us": Figure("p99 latency, ms", 1000),
    "p999_us": Figure("p99.9 latency, ms", 1000),
    "max_us": Figure("maximum latency, ms", 1000),
    "light_p99_us": Figure("probe p99 latency, ms", 1000),
    "light_max_us": Figure("maximum latency of a small put, ms", 1000),
    "event_max_us": Figure("maximum delay of an event, ms", 1000),
    "delivered_percent": Figure("% of the events delivered during the run", 1),
    "pause_us": Figure("ms until the next write", 1000),
    "api_restart_us": Figure("s to restart the API server", 1e6),
    "anonymous_mib": Figure("memory of a member without the page cache, MiB", 1, "count"),
    "server_us": Figure("CPU time per request, µs", 1, "CPU time"),
    "total_us": Figure("CPU time, ms", 1000, "CPU time"),
    "disk_bytes": Figure("kB written per request", 1000, "count"),
    "total_bytes": Figure("MB written", 1e6, "count"),
    "directory_bytes": Figure("MB on disk", 1e6, "count"),
}
# A system that has delivered fewer of its events when the writes end has postponed work, so the run has no ratio.
DELIVERED_PERCENT_MIN = 95
# Watch workloads count delivered events instead of requests.
WATCH_LABELS = {"per_second": "events/s", "server_us": "CPU time per event, µs", "disk_bytes": "kB written per event"}
CLIENTS = {"go": "the Go client", "lean": "the load generator", "kubernetes": "the API server"}
# The results that the README shows if they were measured, by row and metric. Some have a shorter title there.
README_ROWS = {
    ("kubernetes", "p99_us"): None,
    ("kubernetes", "server_us"): None,
    ("kubernetes", "anonymous_mib"): None,
    ("bulk", "light_max_us"): None,
    ("go-put", "per_second"): "puts from 256 clients (requests/s)",
    ("directory", "directory_bytes"): None,
}


def medians(runs, key):
    """Returns the median of a metric for each system, or None for a system that has no result."""
    each = [[run[key] for run in its_runs if key in run] for its_runs in runs.values()]
    return [statistics.median(values) / FIGURES[key].divisor if values else None for values in each]


def title_of(name, result):
    """Returns the title of a row, with the sizes and the duration that were really used."""
    keys, value_size = (result["flags"].get(flag, 0) for flag in ("keys", "value-size"))
    megabytes = number(keys * value_size / 1e6)
    return ROWS[name].title.format(keys=f"{keys:,}", megabytes=megabytes, seconds=f"{result['seconds']:g}")


class Line:
    """A table row that compares one metric of both systems."""

    def __init__(self, name, result, key, phase="runs"):
        runs, label = result[phase], WATCH_LABELS.get(key) if ROWS[name].work == "watch" else None
        rate = f", at {result['rate']:,} requests/s" if phase == "equal" else ""
        once = "; one run" if all(len(its_runs) == 1 for its_runs in runs.values()) else ""
        self.name, self.key, self.metric, self.once = name, key, label or FIGURES[key].label, once
        self.title = f"{title_of(name, result)}{rate} ({self.metric}{once})"
        self.kind, values = FIGURES[key].kind, medians(runs, key)
        self.cells = [number(value) for value in values]
        self.ratio = times_better(key, *values) if all(values) else None
        self.verdict = "–" if self.ratio is None else f"{self.ratio:.2f}"
        # A median would hide the errors of a single run.
        ours, theirs = (sum(run.get("errors", 0) for run in its_runs) for its_runs in runs.values())
        if ours:
            self.ratio, self.verdict = 0, f"failed (errors: {ours:,})"
        elif theirs:
            self.ratio, self.verdict = None, f"no ratio (errors in the other system: {theirs:,})"
        elif key == "delivered_percent":
            self.ratio, self.verdict = None, "–"
        elif key != "event_max_us" and (late := late_systems(runs)):
            self.ratio, self.verdict = None, f"no ratio (events in time: {late})"


def late_systems(runs):
    """Lists the systems that delivered too few of their events during a run, each with its share."""
    shares = zip(runs, medians(runs, "delivered_percent"), strict=True)
    late = [(name, share) for name, share in shares if share is not None and share < DELIVERED_PERCENT_MIN]
    return ", ".join(f"{name} {share:.0f}%" for name, share in late)


def figures_of(row):
    """Returns the metrics that are reported for a workload at its own load."""
    probe = ("light_p99_us",) if "light" in row.flags and row.group != "bulk" else ()
    return row.figures + probe + (("event_max_us",) if row.has_watchers() else ())


def main_lines(results, client):
    return [
        Line(name, result, key)
        for name, result in results.items()
        if ROWS[name].client == client
        for key in figures_of(ROWS[name])
    ]


def equal_lines(results, key, is_shown=lambda _: True):
    return [
        Line(name, result, key, "runs" if "rate" in ROWS[name].flags else "equal")
        for name, result in results.items()
        # A single caller cannot keep to a schedule, so it would measure its own backlog.
        if result["rate"] and ROWS[name].client != "store" and not name.startswith("lone-") and is_shown(ROWS[name])
    ]


def sections(results):
    return {
        "A real API server": main_lines(results, "kubernetes"),
        "etcd's Go client": main_lines(results, "go"),
        "The store on disk": main_lines(results, "store"),
        "Lightweight load generator": main_lines(results, "lean"),
        "At equal load": [
            *equal_lines(results, "p99_us"),
            *equal_lines(results, "server_us", lambda row: "rate" not in row.flags),
            *equal_lines(results, "disk_bytes", Row.writes),
        ],
    }


def all_lines(results):
    return [line for lines in sections(results).values() for line in lines]


def comparison(results, lines, has_kinds=True):
    systems = next(iter(results.values()))["runs"]
    head, rows = ["workload", *systems, "times better"], [[line.title, *line.cells, line.verdict] for line in lines]
    if has_kinds:
        head, rows = [*head, "kind"], [[*row, line.kind] for row, line in zip(rows, lines, strict=True)]
    return table(head, rows)


def cell(line):
    """Formats both values and their ratio as one table cell, which is bold if Raftwright did worse."""
    if line is None:
        return ""
    text = " / ".join(line.cells) + ("" if line.verdict == "–" else f" ({line.verdict})")
    return f"**{text}**" if line.ratio is not None and line.ratio < 1 else text


def by_workload(lines):
    """Groups the lines by the name of their workload, and then by their metric."""
    groups = {}
    for line in lines:
        groups.setdefault(line.name, {})[line.metric] = line
    return groups


def workload_title(results, metrics):
    line = next(iter(metrics.values()))
    return title_of(line.name, results[line.name]) + (" (one run)" if line.once else "")


def tables_by_metrics(results, lines):
    """Returns one table for each set of metrics, with a row per workload and a column per metric."""
    groups = {}
    for metrics in by_workload(lines).values():
        groups.setdefault(tuple(metrics), []).append([workload_title(results, metrics), *map(cell, metrics.values())])
    return "\n\n".join(table(["workload", *labels], rows) for labels, rows in groups.items())


def table_by_workloads(results, lines):
    """Returns a table with a row per metric and a column per workload, for a few workloads with many metrics."""
    workloads = by_workload(lines).values()
    labels = dict.fromkeys(line.metric for line in lines)
    rows = [[label, *(cell(metrics.get(label)) for metrics in workloads)] for label in labels]
    return table(["metric", *(workload_title(results, metrics) for metrics in workloads)], rows)


def table_of_lines(_, lines):
    """Returns a table with a row per result, for workloads that have no metric in common."""
    return table(["workload", "result"], [[line.title, cell(line)] for line in lines])


def equal_load_tables(results, lines):
    """Returns a table for each client. A row has the request rate of a workload, and all its results at that rate."""
    keys, clients = ("p99_us", "server_us", "disk_bytes"), {}
    for name, metrics in by_workload(lines).items():
        cells = {line.key: cell(line) for line in metrics.values()}
        row = [workload_title(results, metrics), f"{results[name]['rate']:,}", *(cells.get(key, "") for key in keys)]
        clients.setdefault(CLIENTS[ROWS[name].client], []).append(row)
    labels = ["requests/s", *(FIGURES[key].label for key in keys)]
    return "\n\n".join(table([f"workload of {client}", *labels], rows) for client, rows in clients.items())


def summary(results):
    return comparison(results, all_lines(results))


def errors(results):
    return [
        f"- {title_of(name, result)}, {system}: {run['errors']:,} failed; first error: `{run['first_error']}`"
        for name, result in results.items()
        for phase in ("runs", "equal")
        for system, runs in result[phase].items()
        for run in runs
        if "errors" in run
    ]


def progress(found):
    parts = [f"{what} {number(found[key] / divisor)}" for key, (what, divisor, _) in FIGURES.items() if key in found]
    return "; ".join(parts + [f"{key} {found[key]}" for key in ("errors", "first_error") if key in found])


def conditions(result):
    """Describes the number of runs, their duration, and the resources of the members."""
    pairs, setup = max(map(len, result["runs"].values())), result["setup"]
    parts = [f"{pairs} × {result['seconds']:g} s"]
    parts.append("one member" if setup["members"] == 1 else f"{setup['members']} members")
    parts.append(f"{number(setup['memory'] / 1e9)} GB of memory" if setup["memory"] else "no memory limit")
    return ", ".join(parts + ([f"a cache of {number(setup['cache'] / 1e6)} MB"] if setup["cache"] else []))


def circumstances(results):
    """Lists the build, the machine, and the conditions of each row."""
    newest, rows = max(results.values(), key=lambda result: result["machine"]["date"]), {}
    for name, result in results.items():
        rows.setdefault(conditions(result), []).append(f"`{name}`")
    items = [f"- {text}: {', '.join(names)}" for text, names in rows.items()]
    parts = [ABOUT.format(build=newest["build"], **newest["machine"]), "\n".join(items)]
    if missing := [f"`{name}`" for name in ROWS if name not in results]:
        parts.append(f"Not measured: {', '.join(missing)}.")
    return "\n\n".join(parts)


def readme_table(results):
    """Returns the README's table: the rows in README_ROWS, followed by the worst of all results."""
    lines = []
    for (name, key), title in README_ROWS.items():
        if name in results:
            lines.append(Line(name, results[name], key))
            lines[-1].title = title or lines[-1].title
    rated = [line for line in all_lines(results) if line.ratio is not None]
    if rated:
        worst = min(rated, key=lambda line: line.ratio)
        lines = [*(line for line in lines if line.title != worst.title), worst]
        worst.title = f"**worst result**: {worst.title}"
    return comparison(results, lines or all_lines(results), has_kinds=False)


def write(results):
    _, theirs = next(iter(results.values()))["runs"]
    texts = {"Method": METHOD.format(etcd=theirs)}
    layouts = {
        "A real API server": table_by_workloads,
        "The store on disk": table_of_lines,
        "At equal load": equal_load_tables,
    }
    for title, lines in sections(results).items():
        if lines:
            texts[title] = f"{INTRODUCTIONS[title]}\n\n{layouts.get(title, tables_by_metrics)(results, lines)}"
    texts |= {"Errors": "\n".join(errors(results)), "Runs": f"{RUNS}\n\n{circumstances(results)}"}
    PAGE.write_text("\n\n".join([HEAD, *(f"## {title}\n\n{text}" for title, text in texts.items() if text)]) + "\n")
    text = README.read_text()
    old = re.search(r"^## Compared with etcd\n(?:[^|#\n].*\n|\n)*((?:\|.*\n)+)", text, re.M)
    if not old:
        raise machine.Failed('the README has no table below "Compared with etcd"')
    README.write_text(text.replace(old[1], readme_table(results) + "\n"))


HEAD = """# Performance compared with etcd

This page compares the throughput, latency and CPU usage of Raftwright and etcd. Both systems run with fsync enabled.
Their members and the clients share the cores and the disk of [one machine](#runs).
The page is generated by `bench/etcd`, which [you can run yourself](../../bench/README.md)."""

ABOUT = """Measured on {date}: {cores} cores ({processor}), {gib} GiB, {filesystem}, {system}.
All results are from one build, whose SHA-256 starts with `{build}`."""

RUNS = """"3 × 4 s" means three runs of 4 s per system. The workloads are listed under the names that
`bench/etcd --only` accepts. The memory limit applies to each member, and includes the page cache. Unless a size is
given, Raftwright's cache has its default size, a fifth of that memory."""

METHOD = """`raft etcd` and `etcd` get the same flags, which set only the addresses, a quota of 4 GiB and
10,000 operations per transaction. They also get the same memory limit, unless a title says otherwise. The two systems
run alternately, and each group of workloads starts with fresh data. Values are random bytes, which do not compress.

Each result has the form *Raftwright / {etcd} (times better)*. For example, a latency of "2 / 6 (3.00)" means that
Raftwright did three times better. **Results in which Raftwright did worse are bold.** All values are medians over the
runs, and a result of *one run* can be off by a factor of four. CPU time (user and kernel) and bytes written are totals
over all members.

If any request to Raftwright fails in any run, the result is marked as failed. If a request to etcd fails, the result
has no ratio. The same applies if a system delivered less than 95% of the watch events during the run, because it has
postponed work.

The *delay of an event* is the time from sending a write until a watcher receives its event. The faster system also has
more events to deliver.

Throughput and latency vary with the speed of the disk and with any other load. CPU time varies less but depends on the
request rate, and sizes vary least. Workloads that report only sizes run on both systems at the same time."""

KUBERNETES = """A real kube-apiserver uses the three members, with mutual TLS on all ports and the other settings of
kubeadm. The cluster has 5,000 nodes and 30,000 pods. The load renews the lease of each node every 10 s, watches
these leases, and updates 50 pods per second. Each run includes one of Kubernetes' compactions. Latency is that of the
requests to the API server, which shares the cores. CPU time is that of the members alone. Memory is measured
at the end, without the page cache, which holds the files of both systems.

**The API server saturates this machine, so the latencies are high and vary widely.** The two workloads ran at different
times, and cannot be compared with each other."""

GO_CLIENT = """These workloads use etcd's Go client with all three endpoints. 256 concurrent callers share 2,048 keys
with 1 KiB values. The list workload has 64 callers, and each list returns 500 of 512 keys.

- The **probe client** is a second client in the same process, which sends 50 gets/s. Its latency shows how much the
  workload slows down other clients. A short run has few such requests, so a handful of them determine the p99.
- The **Kubernetes-like mix** consists of equal numbers of gets and compare-and-swaps, with 3 watchers. Values are
  10 KiB, or 4 KiB in the workloads with a fixed rate.
- **Lease renewals** renew 256 leases with `KeepAliveOnce`, which opens a stream for each renewal.
- The **bulk load** has 64 callers. Its probe client sends 10 small puts/s.
- **5 ms fsync** delays each `fsync` and `fdatasync` by 5 ms, and **30 ms fsync** by 30 ms.
- **20 ms RTT** adds a round-trip time of 20 ms between members, using a relay that runs on the same cores. Client
  connections are not delayed."""

STORE = """Each of these workloads starts a new cluster and uses etcd's Go client. The titles give the sizes that were
used. Where reads matter, Raftwright's [cache](#runs) is at most a quarter of the data. Objects have 4 KiB.

- **Watchers resume** from the first revision. Each watches one key, whose only change is at the end of the history.
- The **drained queue** has ten keys left, and its history is compacted. The store also has 512 bytes of other values
  for each key that the queue had.
- The **directory** is that of one member, including its log.
- The **new cluster** runs the Kubernetes-like mix. The result includes all bytes since the servers started."""

LOAD_GENERATOR = """These workloads use a load generator that leaves most of the CPU to the servers. It opens 8
connections to the leader, keeps 32 requests in flight on each, and checks every response. It sends the same headers as
grpc-go, but sets no deadline. The store contains 10,000 keys under `/registry/pods/` with 1 KiB values, or 2,000 keys
with 10 KiB values.

- A **compare-and-swap** is the transaction that Kubernetes uses for updates: put the key if its modification revision
  is the expected one, and otherwise get it. All comparisons succeed.
- In **puts with watchers**, each watcher watches the whole prefix, and receives every change with the previous value.
  With 3 watchers, each put therefore delivers three events. The CPU time per event includes the cost of the puts. With
  1,000 watchers, a single caller sends the puts.
- A **list** is a linearizable read of all 500 keys under a prefix, with their values. With 10 KiB values, each
  connection has only 3 lists in flight.
- **TLS** means mutual TLS 1.3 between client and server. Both systems then serve HTTP and gRPC on
  separate ports, because etcd's gRPC server is faster when it has its own port.
- After **`kill -9` of the leader**, Raftwright's followers notice immediately that its connections have closed, and
  start an election. If the leader's whole machine were lost, they would wait for the election timeout instead. etcd's
  followers wait for the timeout in both cases."""

EQUAL_LOAD = """In most workloads above, the faster system handles more requests, so their latencies are not comparable.
Here both systems receive the same request rate: 70% of the slower system's throughput, unless the workload already has
a fixed rate. The Go client sends requests at random times, and the load generator sends them at even intervals.

- **Latency** is measured from the time at which a request was scheduled to be sent. For puts with watchers, it is the
  latency of the puts, whereas CPU time and bytes written are per delivered event.
- **CPU time** differs much less than at full load, where the faster system also forms larger batches. For workloads
  with a fixed rate, it is listed [above](#etcds-go-client).
- **Bytes written** are taken from `write_bytes` in `/proc`. A short run can miss work that a server postpones, or
  include such work from the previous workload. These workloads never compact, which would cost Raftwright more writes
  than etcd."""

# The text above the tables of each section.
INTRODUCTIONS = {
    "A real API server": KUBERNETES,
    "etcd's Go client": GO_CLIENT,
    "The store on disk": STORE,
    "Lightweight load generator": LOAD_GENERATOR,
    "At equal load": EQUAL_LOAD,
}
