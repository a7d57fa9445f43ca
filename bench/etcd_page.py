"""Makes the text of docs/etcd/speed.md from what bench/etcd has measured."""

import statistics

# The main cells: what they do, and how many times less processor time they must and should take.
MAIN = {
    "put": ("put", 4.5, 10),
    "cas": ("compare-and-swap", 4.5, 10),
    "get": ("linearizable get", 4, 10),
    "watch": ("watch event", 4, 10),
    "list": ("list of 500 keys", 3, 6),
}
VARIANTS = {"": "", "-tls": ", TLS", "-10k": ", 10 KiB", "-follower": ", at a follower"}
LOADS = {
    **{cell + variant: what + how for variant, how in VARIANTS.items() for cell, (what, *_) in MAIN.items()},
    "watchers": "watch event, 1,000 watchers",
    "own-put": "put, own protocol",
    "own-get": "linearizable get, own protocol",
}
WAITS = [
    ("put of a lone client, median", "lone-put", "p50_us"),
    ("put of a lone client, p99", "lone-put", "p99_us"),
    ("get of a lone client, median", "lone-get", "p50_us"),
    ("get of a lone client, p99", "lone-get", "p99_us"),
    ("from `kill -9` of the leader to the next write", "kill", "pause_us"),
]


class Results:
    """The figures of all pairs. A cell that failed or did not run has none."""

    def __init__(self, results):
        self.pairs, self.systems = results["pairs"], results["systems"]

    def has(self, cell):
        return any(cell in pair for pair in self.pairs)

    def medians(self, cell, key, scale=1):
        """Returns the text for each system."""
        cells = [pair.get(cell, {}) for pair in self.pairs]
        each = [[found[name][key] * scale for found in cells if name in found] for name in self.systems]
        return [number(statistics.median(values)) if values else "–" for values in each]

    def ratios(self, cell, key):
        """Returns how many times better the first system was, in each pair that has both."""
        better, worse = self.systems if key == "per_second" else self.systems[::-1]
        cells = [pair[cell] for pair in self.pairs if len(pair.get(cell, {})) == 2]
        return [found[better][key] / found[worse][key] for found in cells]

    def times(self, cell, key):
        ratios = self.ratios(cell, key)
        if not ratios:
            return "–"
        spread = f" ({min(ratios):.2f} to {max(ratios):.2f})" if len(ratios) > 1 else ""
        return f"{statistics.median(ratios):.2f}{spread}"


def page(results, has_goals):
    found = Results(results)
    failures = "\n".join(f"- {failure}" for failure in results["failures"])
    sections = {
        "Processor time": goals(found, has_goals), "All loads": loads(found), "Waiting times": waits(found),
        "What failed": failures, "Method": METHOD,
    }
    about = ABOUT.format(**results["machine"], pairs=len(found.pairs), seconds=results["seconds"])
    parts = [HEAD, about, *(f"## {title}\n\n{text}" for title, text in sections.items() if text)]
    return "\n\n".join(parts) + "\n"


def goals(found, has_goals):
    head = ["processor time of all servers, µs", *found.systems, "times better"]
    rows = []
    for cell, (what, must, aim) in MAIN.items():
        if found.has(cell):
            ratio = statistics.median(found.ratios(cell, "server_us") or [0])
            reached = "aim" if ratio >= aim else "must" if ratio >= must else "no"
            row = [what, *found.medians(cell, "server_us"), found.times(cell, "server_us")]
            rows.append(row + [must, aim, reached] * has_goals)
    return table(head + ["must", "aim", "reached"] * has_goals, rows)


def loads(found):
    head = [" / ".join(found.systems), "servers, µs", "times better", "per second", "times better",
            "p99, ms", "client, µs"]

    def row(cell):
        def both(key, scale=1):
            return " / ".join(found.medians(cell, key, scale))
        return [LOADS[cell], both("server_us"), found.times(cell, "server_us"), both("per_second"),
                found.times(cell, "per_second"), both("p99_us", 1e-3), both("load_us")]

    return table(head, [row(cell) for cell in LOADS if found.has(cell)])


def waits(found):
    rows = [[what, *found.medians(cell, key, 1e-3), found.times(cell, key)]
            for what, cell, key in WAITS if found.has(cell)]
    return table(["ms", *found.systems, "times better"], rows)


def table(head, rows):
    lines = [f"| {' | '.join(map(str, row))} |" for row in [head, *rows]]
    return "\n".join([lines[0], "|---|" + "--:|" * (len(head) - 1), *lines[1:]]) if rows else ""


def number(value):
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def line(found):
    """Returns the figures of one measurement, for the progress output."""
    if "pause_us" in found:
        return f"{number(found['pause_us'] / 1000)} ms"
    return (f"servers {number(found['server_us'])} µs, client {number(found['load_us'])} µs, "
            f"{number(found['per_second'])}/s, p50 {number(found['p50_us'] / 1000)} ms, "
            f"p99 {number(found['p99_us'] / 1000)} ms")


HEAD = """# Speed beside etcd

This page is written by `bench/etcd`, which anybody can run: [bench/README.md](../../bench/README.md)."""

ABOUT = """Measured on {date}: {cores} cores ({processor}), {gib} GiB, {filesystem}, {system}. Three durable
members and the client share these cores and one disk. Pairs: {pairs}, with {seconds:g} s for each load."""

METHOD = """In each pair, both systems run in turn, with fresh data and their default settings. All figures are medians. "Times
better" is the median of the ratios within each pair, with the least and the most. Variants, 1,000 watchers, the own
protocol and the kill take part in at most three pairs.

The client keeps 32 calls open on each of 8 connections to the leader. There are 10,000 keys below `/registry/pods/`,
with values of 1 KiB, or 2,000 with 10 KiB. The client checks every answer. It sends its headers as grpc-go does, but without a deadline.
Processor time is that of all threads, in the program and in the kernel. It is read when no call is open, before and
after the load, and divided by the number of calls. Most of the client's own time is spent in the kernel, so it grows
with the number of writes in which a server sends its answers.

- A **compare-and-swap** is the update of Kubernetes: if the key's last change has the known revision then put it, else
  get it. All of them succeed.
- For a **watch event**, puts run as above, and 3 watchers of the prefix receive each change with its previous value. The
  whole processor time, including that of the puts, is divided by the delivered events, which are three for each put.
  The p99 is that of the puts. With 1,000 watchers, a lone client writes.
- A **list** is linearizable, and returns all 500 keys of a prefix with their values. With values of 10 KiB, each
  connection has 3 lists open.
- **TLS** is version 1.3 between the client and the server, with certificates on both sides. etcd then gets another port
  for HTTP, so that it uses its faster server for gRPC.
- The **own protocol** is spoken only by the command `raft` and the Rust library. Its load is `raft bench`;
  [Performance](../internals/performance.md) has more of it.
- After the **kill**, the other members of raft see the connections close. If a machine is lost, they wait for the
  election timeout, as those of etcd do in both cases."""
