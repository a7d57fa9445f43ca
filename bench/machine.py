"""Starts, monitors and stops the processes of a benchmark, and manages their data directories."""

import atexit
import contextlib
import itertools
import json
import os
import platform
import re
import resource
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")).resolve()
TICKS = os.sysconf("SC_CLK_TCK")

_running = []
_directories = []
_cgroups = []
_ports = itertools.cycle(range(24000, 32000))


class Failed(Exception):
    """A benchmark step failed. The message says why."""


def start(command, log, cgroup=None, **options):
    """Starts a process that is killed when this script exits, even if the script itself is killed."""
    if not shutil.which(command[0]):
        raise Failed(f"{command[0]} does not exist, or is not executable")
    # Each wrapper execs the next command, so `command` runs with the process ID that Popen returns.
    wrappers = ["setpriv", "--pdeathsig", "KILL", "--"]
    if cgroup:
        wrappers += ["sh", "-c", 'echo $$ >"$0" && exec "$@"', cgroup / "cgroup.procs"]
    with open(log, "ab") as out:
        process = subprocess.Popen(
            [str(word) for word in (*wrappers, *command)], stdin=subprocess.DEVNULL, stdout=out, stderr=out, **options
        )
    _running.append(process)
    return process


def stop(processes, number=signal.SIGKILL):
    """Sends a signal to processes that `start` returned, and waits for them to exit."""
    for process in processes:
        if process.poll() is None:
            process.send_signal(number)
    for process in processes:
        process.wait()
        if process in _running:
            _running.remove(process)


def run(command, seconds=120, **options):
    """Runs a command to completion, and returns its standard output. Raises `Failed` if the command fails."""
    command = [str(word) for word in command]
    done = subprocess.run(command, capture_output=True, text=True, timeout=seconds, check=False, **options)
    if done.returncode != 0:
        raise Failed(f"{Path(command[0]).name}: {(done.stderr or done.stdout).strip()[-2000:]}")
    return done.stdout


def run_json(command, seconds=120):
    """Runs a command like `run`, and parses the last line of its output as JSON."""
    return json.loads(run(command, seconds).strip().splitlines()[-1])


def directory():
    """Creates a temporary directory under the target directory, which must be on a real disk."""
    home = TARGET / "bench"
    home.mkdir(parents=True, exist_ok=True)
    if filesystem(home) in ("tmpfs", "ramfs"):
        raise Failed(f"{home} is in memory, where a sync costs nothing: set CARGO_TARGET_DIR")
    path = Path(tempfile.mkdtemp(prefix="data-", dir=home))
    _directories.append(path)
    return path


def remove(path):
    """Deletes a directory that `directory` created."""
    shutil.rmtree(path, ignore_errors=True)
    if path in _directories:
        _directories.remove(path)


def cgroup(limit):
    """Creates a cgroup with a memory limit of `limit` bytes, including the page cache. Requires root."""
    first_version = re.search(r"^\d+:memory:(.*)", Path("/proc/self/cgroup").read_text(), re.M)
    parent, file = "/sys/fs/cgroup", "memory.max"
    if first_version:
        parent, file = f"/sys/fs/cgroup/memory{first_version[1]}", "memory.limit_in_bytes"
    try:
        path = Path(tempfile.mkdtemp(prefix="raft-bench-", dir=parent))
        _cgroups.append(path)
        (path / file).write_text(str(int(limit)))
    except OSError as error:
        raise Failed(f"cannot limit the memory: {error}; run this as root, or with --memory 0") from error
    return path


def disk_bytes(folder):
    """Returns the disk usage of a directory in bytes. Ignores files that are deleted during the scan."""
    total = 0
    for parent, _, names in os.walk(folder):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.stat(os.path.join(parent, name)).st_blocks * 512
    return total


def loopback_bytes():
    """Returns the total number of bytes that have been sent over the loopback interface."""
    return int(re.search(r"lo:\s*(\d+)", Path("/proc/net/dev").read_text())[1])


def filesystem(path):
    """Returns the type of the file system that contains a path."""
    mounts = [line.split() for line in Path("/proc/self/mounts").read_text().splitlines()]
    inside = [mount for mount in mounts if str(path).startswith(mount[1])]
    return max(inside, key=lambda mount: len(mount[1]))[2]


def free_ports(count):
    """Returns `count` unused ports below the ephemeral port range. Concurrent callers get different ports."""
    found = []
    while len(found) < count:
        port = next(_ports)
        with socket.socket() as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                probe.bind(("127.0.0.1", port))
                found.append(port)
            except OSError:
                pass
    return found


def _seconds(task):
    fields = (task / "stat").read_text().rsplit(")", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / TICKS


def worked(processes):
    """Returns the total CPU time of these processes, in seconds."""
    return sum(_seconds(Path(f"/proc/{process.pid}")) for process in processes)


def thread_worked(process, name):
    """Returns the CPU time of the process's threads that have this name, in seconds."""
    total = 0
    for task in Path(f"/proc/{process.pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            total += _seconds(task) if (task / "comm").read_text().strip() == name else 0
    return total


def memory(process):
    """Returns the resident, anonymous and peak resident memory of a process, in MiB."""
    status = Path(f"/proc/{process.pid}/status").read_text()

    def mib(name):
        return int(re.search(rf"^{name}:\s+(\d+) kB", status, re.M).group(1)) / 1024

    return {"rss_mib": mib("VmRSS"), "anonymous_mib": mib("RssAnon"), "peak_mib": mib("VmHWM")}


def cached_mib(folder):
    """Returns how much of a directory's files is in the page cache, in MiB. Hard links count once."""
    entries = (entry for parent, _, _ in os.walk(folder) for entry in os.scandir(parent) if entry.is_file())
    files = {entry.inode(): entry.path for entry in entries}
    # A file that is deleted meanwhile makes fincore fail, but it still prints the others.
    command = ["fincore", "--bytes", "--noheadings", "--output", "RES", *files.values()]
    return sum(map(int, subprocess.run(command, capture_output=True, text=True, check=False).stdout.split())) / 2**20


@contextlib.contextmanager
def idleness(seconds):
    """Yields a dictionary, which afterward says how idle the machine was in the last `seconds` of a `with` block."""
    samples, found, ended = [], {}, threading.Event()

    def sample():
        while True:
            ticks = [int(word) for word in Path("/proc/stat").read_text().split()[1:9]]
            samples.append((time.monotonic(), ticks[3] + ticks[4], sum(ticks)))
            if ended.wait(0.2):
                return

    thread = threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield found
    finally:
        ended.set()
        thread.join()
    end, idle, total = samples[-1]
    _, idle_before, total_before = next(it for it in samples if it[0] >= end - seconds)
    found["idle_percent"] = 100 * (idle - idle_before) / max(1, total - total_before)


def description():
    """Returns the machine's specification and today's date, which are stored with the results."""
    cpu = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    memory = re.search(r"MemTotal:\s*(\d+)", Path("/proc/meminfo").read_text())
    return {
        "cores": os.cpu_count(),
        "processor": cpu[1] if cpu else platform.machine(),
        "gib": round(int(memory[1]) / (1 << 20)),
        "system": f"Linux {platform.release()}",
        "filesystem": filesystem(TARGET),
        "date": time.strftime("%Y-%m-%d"),
    }


def wait(ready, seconds, what):
    """Polls until `ready` returns true. Raises `Failed` after `seconds`."""
    deadline = time.monotonic() + seconds
    while not ready():
        if time.monotonic() > deadline:
            raise Failed(f"{what} was not ready after {seconds} s")
        time.sleep(0.02)


@atexit.register
def clean_up():
    """Stops all remaining processes, and deletes all temporary directories and cgroups."""
    stop(list(_running))
    for path in list(_directories):
        remove(path)
    for path in _cgroups:
        path.rmdir()


def prepare():
    """Turns signals into a normal exit, so that `clean_up` runs, and raises the open file limit to its maximum."""

    def end(number, _frame):
        sys.exit(128 + number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, end)
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
