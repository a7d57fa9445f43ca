#!/usr/bin/env python3
"""Runs every etcdctl command and option against three-member etcd and Raftwright clusters, and compares the results.

The output and exit code must be the same, except for IDs, addresses, times and sizes. The commands are listed in
sessions/etcdctl.txt. Afterwards, the check kills the holder of a lock and the leader of an election, and runs
make-mirror from an etcd that is receiving writes. Needs Debian, Python 3.15 and Go.
"""

import base64
import json
import re
import shlex
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import repeat

from harness.servers import ROOT, TIMEOUT, WORK, Cluster, Parser, Steps, isolate, run, wait_for

LOGS = WORK / "etcdctl/logs"

# Commands and options that are not run: a pattern for "command --option", and the reason.
LEFT_OUT = {
    r"(completion|help|options)( --.*)?": "it does not connect to a server",
    r"--(discovery-srv|discovery-srv-name|insecure-discovery)": "it finds servers in the DNS",
    r"--(cacert|cert|key|insecure-skip-tls-verify)": "the servers of this check have no certificates",
    r"make-mirror --dest-(cacert|cert|key)": "the servers of this check have no certificates",
    r"downgrade \w+": "there is no older version of etcd to go back to",
    r"--auth-jwt-token": "neither server is set up for JSON Web Tokens",
    r"make-mirror --dest-(user|password)": "the servers have no users at that time",
    r"--debug": "it prints the log of the client",
}

# Patterns for the parts of the output that differ between any two clusters, and their replacements.
VARIABLE = [
    (r'(?m)^\{"level":"warn".*"error":(".*")\}$', r"\1"),
    (r'(?m)^(\{"level":"info"|\d{4}-\d\d-\d\d ).*\n', ""),
    (r'(?i)("(cluster_?id|member_?id|id|leader|raft_?term|raft\w*index|db\w*|hash|total\w+)" ?: ?)\d+', r"\1N"),
    (r"\b[0-9a-f]{12,16}\b", "ID"),
    (r"127\.0\.0\.1:\d+", "ADDRESS"),
    (r"\b[\d.]+[µm]?s\b", "TIME"),
    (r"-?\b[\d.]+ [kMG]?B\b", "SIZE"),
    (r"\b3\.[67]\.\d+", "VERSION"),
]

# Additional replacements that apply only to specific commands.
VARIABLE_IN = {
    "endpoint status": [
        (r"(true|false), false, \d+, \d+, \d+", "LEADER, false, TERM, INDEX, INDEX"),
        (r", \d, VERSION", ", ID, VERSION"),
        (r"\d+%", "UNUSED"),
    ],
    "get a --max-recv-bytes": [(r"\(\d+ vs", "(SIZE vs")],
    "auth status": [(r"Revision: \d+", "Revision: N")],
    "endpoint hashkv": [(r", \d+", ", HASH")],
    "lease timetolive": [(r'(?i)("ttl" ?: ?)\d+', r"\1N")],
    # Members are listed in the order of their IDs, which differs between clusters.
    "member": [
        (r"pifpaf\d|fourth(?==)|(?<![\w.]):\d+", "NAME"),
        (r"(?m)^\d,", "ID,"),
        (r"Member +\w+", "Member ID"),
        (r"cluster +ID", "cluster ID"),
    ],
    "move-leader": [(r"\b\d\b", "ID")],
    # The progress bar does not end its line, so any message can follow it.
    "check": [(r"\d+ / \d+ \[[-_>]*\] [\d.]+% \S+ p/s *", ""), (r"(?m)^\s*\n", "")],
    # The verdict and the number of writes depend on the machine. Error lines are still compared.
    "check perf": [
        (r"(?m)^(PASS|FAIL|.*(Throughput|Slowest|Stddev).*|exit [01])\n", ""),
        (r"revision \d+", "revision N"),
    ],
}


def options_in(text):
    return set(re.findall(r"(?m)^\s+(?:-\w, )?(--\w[\w-]*)", text))


def help_of(command=""):
    """Yields the name and help text of each etcdctl command that has no subcommands."""
    text = run("etcdctl", *command.split(), "--help")
    lists = "".join(re.findall(r"(?m)^[A-Z].* [Cc]ommands:?\n((?:  .*\n)+)", text))
    for name in re.findall(r"(?m)^  ([a-z-]+) ", lists):
        yield from help_of(f"{command} {name}".strip())
    if not lists:
        yield command, text


def find_missing(cases):
    """Returns all commands and options in etcdctl's help, and the subset that no test case uses."""
    common = options_in(run("etcdctl", "options"))
    wanted, used = set(common), {"--endpoints"}
    for command, text in help_of():
        own = options_in(text) - common - {"--help"}
        wanted |= {command, *(f"{command} {option}" for option in own)}
        for line in (line for line, _ in cases if f"{line} ".startswith(f"{command} ")):
            options = re.findall(r"--[\w-]+", line)
            used |= {command, *options, *(f"{command} {option}" for option in options)}
    return wanted, wanted - used


def read_cases():
    """Returns each command of the session with its settings."""
    cases = []
    for line in (ROOT / "compat/python/sessions/etcdctl.txt").read_text().splitlines():
        if line.startswith(" "):
            name, value = line.strip().split(": ", 1)
            cases[-1][1][name] = value.replace("\\n", "\n")
        elif line and not line.startswith("#"):
            cases.append((line, {}))
    return cases


def start(cluster, line, endpoint=None, **options):
    """Starts etcdctl, with a timer that kills it if it runs too long."""
    command = ["etcdctl", f"--endpoints={endpoint or cluster.urls[0]}", *shlex.split(line)]
    process = subprocess.Popen(
        command,
        cwd=cluster.data.name,
        text=True,
        errors="replace",
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        **options,
    )
    timer = threading.Timer(3 * TIMEOUT, process.kill)
    timer.daemon = True
    timer.start()
    return process


def ids_of(cluster):
    """Returns the values of the placeholders in sessions/etcdctl.txt, such as {leader}."""

    def id_of(member):
        return f"{int(cluster.ask(member, '/v3/maintenance/status', {})['header']['member_id']):x}"

    leader = cluster.leader()
    follower = (leader + 1) % 3
    return {
        "leader": id_of(leader),
        "follower": id_of(follower),
        "leader_url": cluster.urls[leader],
        "follower_url": cluster.urls[follower],
        "follower_peer": f"http://127.0.0.1:{cluster.ports[follower] + 1}",
    }


def answer(cluster, line, settings):
    """Runs a test case, and returns its output and exit code with the variable parts replaced."""
    names = ids_of(cluster) if "{" in line + settings.get("endpoint", "") else {}
    process = start(cluster, line.format(**names), settings.get("endpoint", "").format(**names))
    if "lines" in settings:
        process.stdin.write(settings.get("input", ""))
        process.stdin.flush()
        text = "".join(process.stdout.readline() for _ in range(int(settings["lines"])))
        process.terminate()
        process.communicate()
    else:
        text = process.communicate(settings.get("input", ""))[0] + f"exit {process.returncode}\n"
    for command, rules in {"": VARIABLE, **VARIABLE_IN}.items():
        for pattern, replacement in rules if line.startswith(command) else []:
            text = re.sub(pattern, replacement, text)
    return "".join(sorted(text.splitlines(keepends=True))) if settings.get("order") == "any" else text


def compare(clusters, cases):
    """Runs all cases. Returns the numbers of expected and of unexpected differences."""
    expected = unexpected = 0
    for cluster in clusters:
        # Grant the lease through the API, because etcdctl cannot choose a lease ID.
        cluster.ask(0, "/v3/lease/grant", {"ID": 0xBEE5, "TTL": 3000})
    with (LOGS / "answers.log").open("w") as log, ThreadPoolExecutor() as pool:
        for line, settings in cases:
            theirs, ours = pool.map(answer, clusters, repeat(line), repeat(settings))
            report = f"{line}\n--- etcd\n{theirs}--- raft\n{ours}"
            print(f"$ {report}", file=log, flush=True)
            if theirs != ours and "differs" in settings:
                print(f"expected: {line}: {settings['differs']}", flush=True)
                expected += 1
            elif theirs != ours or "differs" in settings:
                print(f"UNEXPECTED {'agreement' if theirs == ours else 'difference'}: {report}", flush=True)
                unexpected += 1
    return expected, unexpected


def kill_the_holder(cluster, name, first, second, ttl, expect):
    """Kills the holder of a lock or an election's leader. A waiting client must take over when the lease expires."""
    holder = start(cluster, first)
    key = holder.stdout.readline().strip()
    waiter = start(cluster, second, cluster.urls[1])
    queue = ["etcdctl", "--endpoints", cluster.urls[2], "get", "--prefix", "--keys-only", f"{name}/"]
    wait_for("the second client", lambda: len(run(*queue).split()) == 2)
    holder.kill()
    killed = time.monotonic()
    next_key = waiter.stdout.readline().strip()
    waited = time.monotonic() - killed
    # The holder renewed its lease every third of the TTL, so more than half of the TTL must pass after the kill.
    expect(
        f"{cluster.kind}: `{second}` follows a killed holder after {waited:.1f} s, with a lease of {ttl} s",
        (run(*queue).split(), next_key != key, ttl / 2 < waited < ttl + 5),
        ([next_key], True, True),
    )
    waiter.terminate()


def mirror(source, destination, options, prefixes, expect):
    """Runs make-mirror while the source's keys change. The destination must end up with the same keys and values."""

    def encode(text):
        return base64.b64encode(text.encode()).decode()

    def put(number, value):
        return {"request_put": {"key": encode(f"{prefixes[0]}{number:04}"), "value": encode(value)}}

    def content(cluster, prefix):
        found = json.loads(run("etcdctl", "--endpoints", cluster.urls[1], "get", "--prefix", prefix, "-w", "json"))
        return [(base64.b64decode(kv["key"])[len(prefix) :], kv["value"]) for kv in found.get("kvs", [])]

    def change():
        """Updates two keys and deletes a third. Returns `True` once the initial copy is complete."""
        nonlocal changes
        if process.poll() is not None:
            sys.exit(f"error: make-mirror has ended: {process.stdout.read()}")
        changes += 1
        deletion = {"request_delete_range": {"key": encode(f"{prefixes[0]}{(changes * 7 + 1) % 1200:04}")}}
        puts = [put(changes * 7 % 1200, f"change {changes}"), put(1200, str(changes))]
        source.ask(0, "/v3/kv/txn", {"success": [*puts, deletion]})
        return "kvs" in destination.ask(0, "/v3/kv/range", {"key": encode(f"{prefixes[1]}1200")})

    changes = 0
    for cluster in (source, destination):
        run("etcdctl", "--endpoints", cluster.urls[0], "del", "--from-key", "")
    # Write more keys than make-mirror reads in one request.
    for first in range(0, 1200, 100):
        source.ask(0, "/v3/kv/txn", {"success": [put(number, "old") for number in range(first, first + 100)]})
    process = start(source, f"{options} {destination.urls[0]}")
    wait_for("the first copy", change)
    for _ in range(100):
        change()
    wanted = content(source, prefixes[0])
    wait_for("the last change", lambda: content(destination, prefixes[1])[-1] == wanted[-1])
    expect(
        f"`{options}` from {source.kind} to {destination.kind}: {len(wanted)} keys, {changes} writes meanwhile",
        content(destination, prefixes[1]),
        wanted,
    )
    process.kill()


# The make-mirror commands to test, each with the key prefixes in the source and in the destination.
MIRRORS = {
    "make-mirror --dest-insecure-transport": ("", ""),
    "make-mirror --prefix a/ --dest-prefix b/ --max-txn-ops 64 --rev 0": ("a/", "b/"),
    "make-mirror --prefix a/ --no-dest-prefix": ("a/", ""),
}


def main():
    Parser(__doc__).parse_args()
    isolate()
    cases, expect = read_cases(), Steps(LOGS).expect
    wanted, missing = find_missing(cases + list(MIRRORS.items()))
    forgotten = [name for name in missing if not any(re.fullmatch(pattern, name) for pattern in LEFT_OUT)]
    expect(
        f"{len(wanted) - len(missing)} of {len(wanted)} commands and options are run; LEFT_OUT has the others",
        sorted(forgotten),
        [],
    )
    with Cluster("etcd", LOGS / "etcd.log") as etcd, Cluster("raft", LOGS / "raft.log", port=3379) as raft:
        expected, unexpected = compare([etcd, raft], cases)
        turns = [("work", "lock work --ttl 12", "lock work", 12), ("vote", "elect vote one", "elect vote two", 60)]
        with ThreadPoolExecutor(4) as pool:
            checks = [
                pool.submit(kill_the_holder, cluster, *turn, expect) for cluster in (etcd, raft) for turn in turns
            ]
            for check in checks:
                check.result()
        for options, prefixes in MIRRORS.items():
            mirror(etcd, raft, options, prefixes, expect)
        mirror(raft, etcd, "make-mirror", ("", ""), expect)
    print(f"\n{'commands':>10}{'same':>10}{'expected':>10}{'unexpected':>12}    Logs: {LOGS}")
    print(f"{len(cases):10}{len(cases) - expected - unexpected:10}{expected:10}{unexpected:12}")
    sys.exit(unexpected > 0)


if __name__ == "__main__":
    main()
