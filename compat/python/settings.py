#!/usr/bin/env python3
"""Generates command lines, environment variables and configuration files, and gives each to etcd and to raft.

Whenever etcd starts, raft must start too, and must show the same name, directory, URLs, limits and log file.
"""

import json
import os
import random
import shutil
import subprocess
import sys
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field

from harness.servers import RAFT, WORK, Parser, encode, isolate, wait_for

TOP = WORK / "settings"

BOOLEANS = ["true", "false", "True", "FALSE", "1", "0", "t", "yes", "no", "on", "off"]
DURATIONS = ["0", "0s", "5s", "1m30s", "1.5h", "48h", "500us", "-1s", "5000000000", "172800000000000", "6e10"]
COUNTS = ["0", "1", "5000", "10_000", "0x1000", "010", "1e4", "1.0e+05", "+7", "18446744073709551615"]

# The optional settings, with the values to try. etcd rejects some of them, at least in some of the sources.
OPTIONAL = {
    "quota-backend-bytes": ["0", "8589934592", "8.589934592e+09", "8_589_934_592", "0x10000000", "2e9", "0100000000"],
    "max-txn-ops": ["2", "10", "010", "0x10", "1_6", "2e1", "128", "100000"],
    "max-request-bytes": ["10000", "1572864", "0x8000", "3e4", "33554432", "1e8"],
    "auto-compaction-mode": ["periodic", "revision", ""],
    "auto-compaction-retention": ["0", "1", "1000", "5m", "1h30m", "0.5h", "0s", ""],
    "log-level": ["debug", "info", "warn", "warning", "WARN", "error", "dpanic", "panic", "fatal", ""],
    "log-format": ["json", "console", ""],
    "log-outputs": ["default", "stderr", "stdout", "server.log", "stderr,server.log", "/dev/null"],
    "enable-log-rotation": BOOLEANS,
    "log-rotation-config-json": ["{}", '{"maxsize":1,"maxbackups":2,"compress":true}', '{"MaxAge": 3, "other": 1}'],
    "logger": ["zap"],
    "metrics": ["basic", "extensive", "other"],
    "cors": ["*", "http://a.example", "http://a.example,https://b.example:8443", ""],
    "host-whitelist": ["*", "127.0.0.1,localhost"],
    "election-timeout": ["500", "1000", "0x400", "1_500"],
    "heartbeat-interval": ["10", "50", "100"],
    "initial-cluster-state": ["new"],
    "initial-cluster-token": ["etcd-cluster", "a b", "123", "ü"],
    "auth-token": ["simple", ""],
    "auth-token-ttl": ["0", "1", "300", "86400", "3e2", "4294967296"],
    "bcrypt-cost": ["0", "4", "10", "31", "99"],
    "tls-min-version": ["", "TLS1.2", "TLS1.3"],
    "self-signed-cert-validity": ["1", "10", "100"],
    "corrupt-check-time": DURATIONS,
    "watch-progress-notify-interval": DURATIONS,
    "grpc-keepalive-interval": DURATIONS,
    "warning-apply-duration": DURATIONS,
    "snapshot-count": COUNTS,
    "max-wals": COUNTS,
    "max-learners": COUNTS,
    "pre-vote": BOOLEANS,
    "enable-pprof": BOOLEANS,
    "force-new-cluster": ["false", "0", "no"],
    "strict-reconfig-check": BOOLEANS,
}

# Lines that only a file can have.
FILE_LINES = [
    "proxy: 'off'",
    "proxy: false",
    "enable-v2: true",
    "wal-dir:",
    "wal-dir: ~",
    "discovery: ''",
    "cipher-suites: []",
    "unknown: {a: [1, 2]}",
    "cert-file: /missing.pem",
    "client-transport-security:\n  cert-file:\n  client-cert-auth: false\n  auto-tls: no",
    "peer-transport-security: {}",
    "peer-transport-security:",
    "base: &base\n  max-txn-ops: 5\n<<: *base",
    "# a comment",
]

NAMES = ["a", "node-1.example.com", "a b", "ü", "007", "1e3", "true", "x" * 100]


@dataclass
class Case:
    """The input for one start."""

    port: int
    arguments: list = field(default_factory=list)
    variables: dict = field(default_factory=dict)
    file: str = ""

    def __str__(self):
        return f"  arguments: {self.arguments}\n  variables: {self.variables}\n  file: {self.file!r}"


def generate(seed):
    chance = random.Random(seed)
    case = Case(port=10000 + 2 * (seed % 10000))
    host = chance.choice(["127.0.0.1", "localhost"])
    client, peer = f"http://{host}:{case.port}", f"http://{host}:{case.port + 1}"
    name = chance.choice(NAMES)
    settings = {
        "name": name,
        "listen-client-urls": chance.choice([client, f"http://0.0.0.0:{case.port}", f" {client}"]),
        "advertise-client-urls": chance.choice([client, f"{client},http://a.example:1", f"{client}, http://b:1"]),
        "listen-peer-urls": chance.choice([peer, f"http://0.0.0.0:{case.port + 1}"]),
        "initial-advertise-peer-urls": peer,
        "initial-cluster": f"{name}={peer}" + chance.choice(["", ","]),
        "data-dir": chance.choice(["data", "./a/../data/", "my data", "a/b", ""]),
    }
    for optional in chance.sample(sorted(OPTIONAL), chance.randint(1, 5)):
        settings[optional] = chance.choice(OPTIONAL[optional])
    pairs = chance.sample(sorted(settings.items()), len(settings))
    if chance.random() < 0.5:
        write_file(case, pairs, chance)
    else:
        write_flags_and_variables(case, pairs, chance)
    return case


def write_flags_and_variables(case, pairs, chance):
    share_of_variables = chance.choice([0, 0.5, 1])
    for name, value in pairs:
        flag = chance.choice(["--", "-"]) + name
        if chance.random() < share_of_variables:
            case.variables["ETCD_" + name.upper().replace("-", "_")] = value
        elif value in BOOLEANS or chance.random() < 0.5:
            case.arguments += [f"{flag}={value}"] * chance.choice([1, 1, 2])
        else:
            case.arguments += [flag, value]


def write_file(case, pairs, chance):
    lines = []
    for name, value in pairs:
        key = chance.choice([name] * 6 + [name.upper(), f'"{name}"'])
        if name == "log-outputs":
            text = chance.choice([f" [{value}]", "".join(f"\n- {item}" for item in value.split(","))])
        elif value == "*" or value.startswith("{") or (not value[:1].isdigit() and value not in BOOLEANS):
            text = " " + chance.choice([f"'{value}'", json.dumps(value)])
        else:
            text = chance.choice([" ", " ", "\t"]) + chance.choice([value] * 5 + [f"'{value}'"])
        lines += [f"{key}:{text}" + chance.choice(["", "", "  # why"])] * chance.choice([1] * 9 + [2])
    lines += chance.sample(FILE_LINES, chance.randint(0, 2))
    text = chance.choice(["", "", "\ufeff", "---\n"]) + "\n".join(lines) + chance.choice(["", "\n", "\n---\nname: b"])
    case.file = text.replace("\n", chance.choice(["\n", "\n", "\r\n"]))
    if chance.random() < 0.5:
        case.variables["ETCD_CONFIG_FILE"] = "etcd.yml"
    else:
        case.arguments += ["--config-file", "etcd.yml"]


def fetch(case, path, request=None):
    """Returns the body of the response, or None if the server does not respond."""
    body = None if request is None else json.dumps(request).encode()
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{case.port}{path}", body, 20) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        return error.read().decode()
    except OSError:
        return None


def observe(case, directory):
    """Returns the effects of the settings on a running server."""

    def succeeds(path, request):
        return '"header"' in (fetch(case, path, request) or "")

    member = json.loads(fetch(case, "/v3/cluster/member/list", {}))["members"][0]
    read = {"request_range": {"key": encode("k")}}
    return {
        "name": member["name"],
        "client URLs": sorted(member["clientURLs"]),
        "peer URLs": member["peerURLs"],
        "data directory": [str(path.parent.relative_to(directory)) for path in directory.glob("**/member")],
        "quota": json.loads(fetch(case, "/v3/maintenance/status", {})).get("dbSizeQuota"),
        "transactions": [succeeds("/v3/kv/txn", {"success": [read] * count}) for count in (3, 6, 9, 11, 17, 21, 129)],
        "values": [succeeds("/v3/kv/put", {"key": "AA==", "value": encode("v" * size)}) for size in (20000, 2 << 20)],
        "log file": (directory / "server.log").exists(),
        "histogram": "grpc_server_handling_seconds" in fetch(case, "/metrics"),
    }


def start(case, command, directory):
    """Starts a server, and returns its observations. Returns the end of its output instead if it exits."""
    directory.mkdir(parents=True)
    (directory / "etcd.yml").write_bytes(case.file.encode())
    with (directory / "output").open("w") as output:
        server = subprocess.Popen(
            [*command, *case.arguments], cwd=directory, env=os.environ | case.variables, stdout=output, stderr=output
        )
    try:
        wait_for(directory, lambda: server.poll() is not None or '"true"' in (fetch(case, "/health") or ""), 0.02)
        return observe(case, directory) if server.poll() is None else (directory / "output").read_text()[-500:]
    finally:
        server.kill()
        server.wait()


def compare(seed):
    """Returns "same", "rejected by etcd" or "different"."""
    case, directory = generate(seed), TOP / str(seed)
    theirs = start(case, ["etcd"], directory / "etcd")
    ours = theirs if isinstance(theirs, str) else start(case, [RAFT, "etcd"], directory / "raft")
    if ours != theirs:
        if isinstance(ours, dict):
            names = [name for name in ours if ours[name] != theirs[name]]
            theirs, ours = ({name: observed[name] for name in names} for observed in (theirs, ours))
        print(f"FAILED seed {seed}, in {directory}\n{case}\n  etcd: {theirs}\n  raft: {ours}", flush=True)
        return "different"
    shutil.rmtree(directory)
    return "rejected by etcd" if isinstance(theirs, str) else "same"


def main():
    parser = Parser(__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed (default 0)")
    parser.add_argument("--count", type=int, default=200, help="the number of seeds (default 200)")
    options = parser.parse_args()
    isolate()
    shutil.rmtree(TOP, ignore_errors=True)
    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(compare, range(options.first, options.first + options.count)))
    for result in "same", "rejected by etcd", "different":
        print(f"{results.count(result):5} {result}")
    if "different" in results:
        sys.exit("error: the two servers understand some settings differently")
    if results.count("same") < options.count // 3:
        sys.exit("error: etcd rejected too many of the generated settings for the check to mean anything")


if __name__ == "__main__":
    main()
