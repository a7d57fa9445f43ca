"""Makes docs/etcd/speed.md and the table in the README from what bench/etcd has measured."""

import re
import statistics

import machine
from etcd_rows import ROWS
from tables import number, table, times_better

PAGE = machine.ROOT / "docs" / "etcd" / "speed.md"
README = machine.ROOT / "README.md"
# The name of each figure, and the divisor that gives its unit.
FIGURES = {
    "per_second": ("per second", 1),
    "p50_us": ("median, ms", 1000),
    "p99_us": ("p99, ms", 1000),
    "light_p99_us": ("light client's p99, ms", 1000),
    "server_us": ("processor time, µs", 1),
    "disk_bytes": ("kB to disk for a call", 1000),
    "pause_us": ("ms to the next write", 1000),
}
# The README's titles for some results, by row and figure.
README_ROWS = {
    ("go-put", "per_second"): "puts from 256 clients (requests/s)",
    ("go-list", "per_second"): "lists (requests/s)",
    ("go-mix", "per_second"): "Kubernetes-like mix (requests/s)",
    ("steady-idle", "server_us"): "CPU time per request at 500 requests/s (µs)",
}


def medians(runs, key):
    """Returns the figure of each system, or None for one that has none."""
    each = [[run[key] for run in its_runs if key in run] for its_runs in runs.values()]
    return [statistics.median(values) / FIGURES[key][1] if values else None for values in each]


class Line:
    """One figure of both systems."""

    def __init__(self, title, runs, key):
        self.title, self.values = f"{title}: {FIGURES[key][0]}", medians(runs, key)
        self.ratio = times_better(key, *self.values) if all(self.values) else None
        self.verdict = "–" if self.ratio is None else f"{self.ratio:.2f}"
        # A median would hide the errors of a single run.
        ours, theirs = (sum(run.get("errors", 0) for run in its_runs) for its_runs in runs.values())
        if ours:
            self.ratio, self.verdict = 0, f"missed (errors: {ours:,})"
        elif theirs:
            self.verdict += f" (errors of the other: {theirs:,})"


def main_lines(results, *clients):
    return [
        Line(ROWS[name].title, result["runs"], key)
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
            lines.append(Line(f"{row.title}, at {result['rate']:,} calls a second", result["equal"], "p99_us"))
    return lines


def sections(results):
    return {
        "etcd's Go client": main_lines(results, "go"),
        "The light client": light_lines(results),
        "A lean client": main_lines(results, "lean", "own"),
        "Latency at equal load": equal_lines(results),
    }


def all_lines(results):
    return [line for lines in sections(results).values() for line in lines]


def comparison(results, lines):
    systems = next(iter(results.values()))["runs"]
    return table(
        ["load", *systems, "times better"], [[line.title, *map(number, line.values), line.verdict] for line in lines]
    )


def summary(results):
    return comparison(results, all_lines(results))


def errors(results):
    return [
        f"- {ROWS[name].title}, {system}: {run['errors']:,}, the first: `{run['first_error']}`"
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
    """Rows may have been measured at different times, and with different options."""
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
    """Returns the rows of README_ROWS, and the worst of all results."""
    lines = []
    for (name, key), title in README_ROWS.items():
        if name in results:
            lines.append(Line(title, results[name]["runs"], key))
            lines[-1].title = title
    rated = [line for line in all_lines(results) if line.ratio is not None]
    if rated:
        worst = min(rated, key=lambda line: line.ratio)
        worst.title = f"**worst**: {worst.title}"
        lines.append(worst)
    return comparison(results, lines)


def write(results):
    texts = {title: comparison(results, lines) for title, lines in sections(results).items()}
    texts |= {"Errors": "\n".join(errors(results)), "Method": METHOD, "Runs": circumstances(results)}
    PAGE.write_text("\n\n".join([HEAD, *(f"## {title}\n\n{text}" for title, text in texts.items() if text)]) + "\n")
    text = README.read_text()
    old = re.search(r"^## Compared with etcd\n(?:[^|#\n].*\n|\n)*((?:\|.*\n)+)", text, re.M)
    if not old:
        raise machine.Failed('the README has no table below "Compared with etcd"')
    if new := readme_table(results):
        README.write_text(text.replace(old[1], new + "\n"))


HEAD = """# Speed beside etcd

This page is written by `bench/etcd`, which anybody can run: [bench/README.md](../../bench/README.md). Three durable
members and their clients share the cores and the disk of [one machine](#runs)."""

ABOUT = """Measured on {date}: {cores} cores ({processor}), {gib} GiB, {filesystem}, {system}."""

METHOD = """`raft etcd` and `etcd` get the same flags: addresses, and a quota of 4 GiB. They run in alternating
pairs, with fresh data for each group of rows. All figures are medians, and "times better" is the ratio of the two
columns. If a call to raft fails in any run, the row counts as missed. Processor time and bytes are those of all
three servers, for one call.

**etcd's Go client** has all three endpoints, and 256 callers that share 2,048 keys with values of 1 KiB. Lists have 64
callers, and return 500 of 512 keys.

- The **light client** is a second one in the same process, with 50 gets a second. In a short run, its p99 is one of
  its few slowest calls.
- **Kubernetes' mix** has gets and compare-and-swaps in equal parts, 3 watchers, and values of 10 KiB. At 500 calls a
  second, they have 4 KiB.
- For **syncs of 5 ms**, each `fsync` and `fdatasync` waits that long before it begins.
- **20 ms between members** is the round trip through a relay, which shares the cores. Clients have no delay.
- With **all cores busy**, one more process for each core runs an endless loop.
- The **long run** counts `write_bytes` in `/proc`. It runs once, with both systems at the same time. The count does
  not need an idle machine, and the stored run had none: its p99 only compares the two under the same contention.

At **equal load**, both systems are offered 70 % of the slower one's rate: at random times by the Go client, and at even
intervals by the lean one. A latency counts from the time at which the call was due.

The **lean client** leaves most of the cores to the servers. It keeps 32 calls open on each of 8 connections to the
leader. There are 10,000 keys below `/registry/pods/`, with values of 1 KiB, or 2,000 with 10 KiB. The client checks
every answer. It sends its headers as grpc-go does, but without a deadline. Processor time is that of all threads, in
the program and in the kernel. It is read when no call is open, before and after the load, and divided by the number
of calls.

- A **compare-and-swap** is the update of Kubernetes: if the key's last change has the known revision then put it, else
  get it. All of them succeed.
- For a **watch event**, puts run as above, and 3 watchers of the prefix receive each change with its previous value.
  The whole processor time, including that of the puts, is divided by the delivered events, which are three for each
  put. The p99 is that of the puts. With 1,000 watchers, a lone client writes.
- A **list** is linearizable, and returns all 500 keys of a prefix with their values. With values of 10 KiB, each
  connection has 3 lists open.
- **TLS** is version 1.3 between the client and the server, with certificates on both sides. HTTP then gets another
  port, so that etcd uses its faster server for gRPC.
- The **own protocol** is spoken only by the command `raft` and the Rust library. Its load is `raft bench`, on
  `raft server`; [Performance](../internals/performance.md) has more of it.
- After the **kill**, the other members of raft see the connections close. If a machine is lost, they wait for the
  election timeout, as those of etcd do in both cases."""
